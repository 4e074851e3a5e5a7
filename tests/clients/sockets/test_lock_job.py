"""The job of `coterie lock`, with real processes and terminals. SIGALRM stands for a lost lock."""

import os
import pty
import re
import select
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest
from click.testing import CliRunner

import coterie
from coterie.clients.cli import locks, supervisor

from support.processes import DEADLINE_S, alive, clean_environment, until

WRAPPER = """
import os, signal, sys
from coterie.clients.cli.child_process import Guard
del os.waitid  # as on macOS
print(f"wrapper={os.getpid()};", flush=True)
guard = Guard(["sh", "job.sh"])
with guard.signals():
    sys.exit(guard.run("job", 1, lambda lose: signal.signal(signal.SIGALRM, lambda *_: lose())))
"""

WITHOUT_PROC = """
import os, sys
from coterie.clients.cli import supervisor
del os.waitid
sys.platform = "darwin"
sys.exit(supervisor.main(0, ["sh", "job.sh"]))
"""

LOGIN = """
import os, signal, sys
os.login_tty(0)
for number in signal.SIGINT, signal.SIGHUP, signal.SIGTSTP:
    signal.signal(number, signal.SIG_DFL)
os.execvp(sys.argv[1], sys.argv[1:])
"""

WORK = """sh -c 'echo "worker=$$;"; exec sleep 100'"""
LOCK = f"{sys.executable} wrapper.py"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="uses setsid and /proc"),
]


class Terminal:
    """An interactive shell on a pseudo-terminal."""

    def __init__(self, folder):
        self._folder = folder
        self._output = ""
        self._processes = []
        self._master, slave = pty.openpty()
        command = [sys.executable, "-S", "-c", LOGIN, "sh", "-i"]
        environment = clean_environment(PS1="code=$?;")
        self._shell = subprocess.Popen(command, stdin=slave, cwd=folder, env=environment)
        os.close(slave)
        self.code()

    def start(self, job, line=LOCK, wrapper=WRAPPER):
        (self._folder / "wrapper.py").write_text(wrapper)
        (self._folder / "job.sh").write_text(f"{job}\nexit $?\n")
        self.type(f"{line}\n")

    def type(self, text):
        os.write(self._master, text.encode())

    def expect(self, pattern):
        while not (match := re.search(pattern, self._output)):
            assert select.select([self._master], [], [], DEADLINE_S)[0], self._output
            self._output += os.read(self._master, 4096).decode()
        self._output = self._output[match.end() :]
        return match

    def pid(self, name):
        pid = int(self.expect(rf"{name}=(\d+);")[1])
        # Not a pidfd, which some builds of Python lack.
        self._processes.append((pid, os.open(f"/proc/{pid}", os.O_RDONLY)))
        return pid

    def code(self):
        return int(self.expect(r"code=(\d+);")[1])

    def close(self):
        for pid, directory in self._processes:
            with suppress(ProcessLookupError, FileNotFoundError):
                os.stat("stat", dir_fd=directory)  # fails once the id is free for another process
                os.kill(pid, signal.SIGKILL)
            os.close(directory)
        self._shell.kill()
        self._shell.wait()
        os.close(self._master)


def is_stopped(pid):
    return "State:\tT" in Path(f"/proc/{pid}/status").read_text()


@pytest.fixture
def terminal(tmp_path):
    opened = Terminal(tmp_path)
    yield opened
    opened.close()


@pytest.mark.parametrize("job", [WORK, f"(setsid {WORK} &); sleep 100"], ids=["child", "orphan"])
@pytest.mark.parametrize(
    ("number", "code"), [(signal.SIGALRM, 76), (signal.SIGTERM, 143), (signal.SIGHUP, 129)]
)
def test_the_whole_job_ends_before_the_wrapper(terminal, job, number, code):
    terminal.start(job)
    wrapper = terminal.pid("wrapper")
    worker = terminal.pid("worker")
    os.kill(wrapper, number)
    assert terminal.code() == code
    assert not alive(worker)


@pytest.mark.parametrize("kill", [os.kill, os.killpg])
def test_the_job_ends_when_the_wrapper_is_killed(terminal, kill):
    terminal.start(f'echo "supervisor=$PPID;"; trap "" TERM; setsid {WORK}')
    wrapper = terminal.pid("wrapper")
    supervisor = terminal.pid("supervisor")
    worker = terminal.pid("worker")
    until(lambda: os.getsid(supervisor) == supervisor, "the supervisor has started")
    kill(wrapper, signal.SIGKILL)
    until(lambda: not alive(worker) and not alive(supervisor), "the job ends")


@pytest.mark.parametrize("victim", ["$PPID", "$$"], ids=["supervisor", "command"])
def test_only_the_job_ends_when_its_parent_is_killed(terminal, victim):
    line = f"""sh -c 'sleep 100 & echo "other=$!;"; exec {LOCK}'"""
    terminal.start(f'echo "victim={victim};"; {WORK}', line)
    other = terminal.pid("other")
    parent = terminal.pid("victim")
    worker = terminal.pid("worker")
    os.kill(parent, signal.SIGKILL)
    assert terminal.code() == 137
    assert not alive(worker)
    assert alive(other)


def test_the_job_ends_when_the_wrapper_fails(terminal):
    terminal.start(WORK, wrapper=WRAPPER.replace("lose()", "1 / 0"))
    wrapper = terminal.pid("wrapper")
    worker = terminal.pid("worker")
    os.kill(wrapper, signal.SIGALRM)
    assert terminal.code() == 1
    assert not alive(worker)


def test_a_child_that_ignores_sigterm_is_killed(terminal):
    terminal.start(f"(trap '' TERM; {WORK})")
    wrapper = terminal.pid("wrapper")
    worker = terminal.pid("worker")
    os.kill(wrapper, signal.SIGALRM)
    assert terminal.code() == 76
    assert not alive(worker)


def test_a_child_may_clean_up(terminal):
    terminal.start(f"(trap 'sleep 0.3 && echo cleaned' TERM; {WORK})")
    wrapper = terminal.pid("wrapper")
    terminal.pid("worker")
    os.kill(wrapper, signal.SIGTERM)
    terminal.expect("cleaned")
    assert terminal.code() == 143


def test_a_reload_and_a_normal_exit_spare_a_daemon(terminal):
    terminal.start(f"trap 'exit 7' HUP; {WORK} & wait")
    wrapper = terminal.pid("wrapper")
    worker = terminal.pid("worker")
    os.kill(wrapper, signal.SIGHUP)
    assert terminal.code() == 7
    assert alive(worker)


def test_ctrl_c_also_ends_background_work(terminal):
    terminal.start(f"{WORK} & wait")
    worker = terminal.pid("worker")
    terminal.type("\x03")
    assert terminal.code() == 130
    assert not alive(worker)


def test_the_job_reads_the_terminal_before_and_after_ctrl_z(terminal):
    script = 'echo "job=$$;"; read a; echo "got $a"; read b </dev/tty; echo "got $b"'
    terminal.start(script, f"{LOCK} | cat")
    terminal.pid("wrapper")
    job = terminal.pid("job")
    terminal.type("one\n")
    terminal.expect("got one")
    terminal.type("\x1a")
    terminal.code()
    # The shell waits only for its own children. A reader that has yet to stop takes typed input.
    until(lambda: is_stopped(job), "the job stops")
    terminal.type("fg\ntwo\n")
    terminal.expect("got two")
    assert terminal.code() == 0


def test_the_job_is_found_without_proc(terminal):
    terminal.start(WORK, f"cat | {LOCK}", WITHOUT_PROC)
    worker = terminal.pid("worker")
    terminal.type("\x04")  # closes the requests
    assert terminal.code() == 137
    until(lambda: not alive(worker), "init reaps the worker")


def test_a_lost_lock_stays_closed_until_its_job_has_been_killed(cluster, name, monkeypatch):
    # pytest would adopt the orphans of all later tests, and leave them as zombies.
    monkeypatch.setattr(supervisor, "_become_subreaper", lambda: False)
    arguments = [name, "--endpoints", cluster.endpoints[0], "--", "true"]
    real = coterie.Client.lock
    with mock.patch.object(coterie.Client, "lock", autospec=True, side_effect=real) as lock:
        assert CliRunner().invoke(locks.lock, arguments).exit_code == 0
    assert lock.call_args.kwargs["lock_delay"] > supervisor.KILL_AFTER_S
