"""Clients and their process: signals, forks, exits, blocked threads, and what is lost."""

from __future__ import annotations

import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import coterie

from support.processes import (
    DEADLINE_S,
    clean_environment,
    command_line,
    ended,
    ended_after,
    line,
    until,
    user_program,
)

pytestmark = pytest.mark.slow


def program(cluster: coterie.LocalCluster, source: str, name: str) -> subprocess.Popen[str]:
    """A user's program; `c` is a client and `lock` one of its locks."""
    begin = f"lock_name = {name!r}\nlock = c.lock(lock_name)\n"
    return user_program(cluster.endpoints, begin + source)


def claims(client: coterie.Client, name: str) -> tuple[int, int]:
    """How many hold the lock, and how many wait for it."""
    found = [lock for lock in client.locks(name) if lock.name == name]
    return (len(found[0].holders), len(found[0].waiters)) if found else (0, 0)


def test_no_ctrl_c_at_any_moment_leaves_the_lock_held(
    cluster: coterie.LocalCluster, watcher: coterie.Client, name: str
) -> None:
    """Signals strike acquire, body and release; what `with` took is given back."""
    source = """
interrupted, struck, armed = 0, False, False
def strike(number, frame):
    global struck, armed
    struck = True
    if armed:
        armed = False
        raise KeyboardInterrupt
signal.signal(signal.SIGINT, strike)
print("ready", flush=True)
while interrupted < 150:
    try:
        armed = True
        while not struck:
            with lock:
                pass
        armed = False
    except KeyboardInterrupt:
        pass
    struck = False
    interrupted += 1
    print(interrupted, flush=True)
signal.signal(signal.SIGINT, signal.SIG_IGN)
print("held", len(lock._impl._held), flush=True)
sys.stdin.readline()
"""
    process = program(cluster, source, name)
    try:
        assert line(process) == "ready"
        pauses = random.Random(1)
        for number in range(1, 151):
            end = time.monotonic() + pauses.random() * 0.004
            while time.monotonic() < end:
                pass
            process.send_signal(signal.SIGINT)
            assert line(process) == str(number)
        assert line(process) == "held 0"
        until(lambda: claims(watcher, name) == (0, 0), "nothing is held")
        code, _, complaints = ended_after(process, "\n")
        assert code == 0, complaints
    finally:
        process.kill()


@pytest.mark.parametrize("by", ["with", "release"])
def test_an_interrupt_at_any_signal_check_leaves_no_lock_held(
    cluster: coterie.LocalCluster, watcher: coterie.Client, name: str, by: str
) -> None:
    """CPython runs a signal's handler at the start of a function and after a call of a C
    function."""
    moment = 0
    left = 0

    def strike(frame: FrameType, event: str, argument: object) -> None:
        nonlocal left
        code = frame.f_code
        ours = "/clients/" in code.co_filename
        if event not in ("call", "c_return") or not (ours or "asyncio" in code.co_filename):
            return
        left -= 1
        if left == 0:
            sys.setprofile(None)
            raise KeyboardInterrupt

    with cluster.client() as client:
        lock = client.lock(name)
        with lock:
            pass
        while left <= 0:
            moment += 1
            left = moment
            if by == "release":
                lock.acquire()
            sys.setprofile(strike)
            try:
                if by == "release":
                    lock.release()
                else:
                    with lock:
                        pass
            except KeyboardInterrupt:
                pass
            finally:
                sys.setprofile(None)
            assert not any(lock._impl._held.values()), moment
            with lock:  # the client is as good as before, and nothing of the name is held
                assert claims(watcher, name)[0] == 1
    assert moment > 15
    assert claims(watcher, name) == (0, 0)


def test_a_blocked_program_thread_loses_nothing(
    cluster: coterie.LocalCluster, watcher: coterie.Client, name: str
) -> None:
    with cluster.client(session_ttl=3.0) as client, client.lock(name) as grant:
        session = client._driver.core.session  # type: ignore[union-attr]
        assert session is not None
        end = session.lost_at + 3.0
        until(lambda: session.lost_at > end, "renewals far beyond the first ttl")
        grant.ensure_held()
        assert claims(watcher, name) == (1, 0)


def test_a_sync_call_on_the_loops_thread_raises(cluster: coterie.LocalCluster) -> None:
    with cluster.client() as client:
        client.locks()
        loop = client._thread._loop
        assert loop is not None
        raised: list[BaseException] = []
        done = threading.Event()

        def call() -> None:
            for use in (client.locks, client.lock("a").acquire, client.close):
                try:
                    use()
                except RuntimeError as error:
                    raised.append(error)
            done.set()

        loop.call_soon_threadsafe(call)
        assert done.wait(DEADLINE_S)
        assert len(raised) == 3


def test_a_generator_that_is_closed_on_the_loops_thread_gives_its_locks_back(
    cluster: coterie.LocalCluster, name: str
) -> None:
    """The collector does so, on whatever thread it runs."""

    def rows() -> Iterator[int]:
        with client.lock(name), client.semaphore(name), client.transaction() as transaction:
            transaction.lock(f"{name}/t")
            yield 1

    with cluster.client() as client, cluster.client() as other:
        generator: Any = rows()
        next(generator)
        assert client._thread._loop is not None
        client._thread._loop.call_soon_threadsafe(generator.close)
        for lock in (name, f"{name}/t"):
            assert other.lock(lock).acquire(timeout=DEADLINE_S)
        assert other.semaphore(name).acquire(timeout=DEADLINE_S)


def cli(
    cluster: coterie.LocalCluster, *arguments: str, cwd: Path, changes: str = ""
) -> subprocess.Popen[str]:
    return subprocess.Popen(
        command_line(*arguments, changes=changes),
        cwd=cwd,
        env=clean_environment(COTERIE_ENDPOINTS=",".join(cluster.endpoints)),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def test_ctrl_c_is_the_terminals_whatever_standard_input_is(tmp_path: Path) -> None:
    """It went to the program, too, and is not passed on."""
    requested = (
        "import os; os.dup2(os.open(os.devnull, os.O_RDONLY), 0); "
        "from coterie.clients.cli.child_process import _in_foreground; print(_in_foreground())"
    )
    spawn = "import pty, sys; pty.spawn(sys.argv[1:])"
    reported = subprocess.run(
        [sys.executable, "-P", "-c", spawn, sys.executable, "-P", "-c", requested],
        cwd=tmp_path,
        env=clean_environment(),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
    )
    assert reported.stdout.split() == ["True"], reported


SHORT_SESSION = """
import functools
from coterie.clients import sync
sync.Client = functools.partial(sync.Client, session_ttl=2.0)
"""


def test_a_command_ends_when_its_lock_is_lost(
    whole: coterie.LocalCluster, watcher: coterie.Client, tmp_path: Path, name: str
) -> None:
    script = "trap 'echo told; exit 0' TERM; echo ready; while :; do sleep 0.05; done"
    command = ("lock", name, "--", "sh", "-c", script)
    process = cli(whole, *command, cwd=tmp_path, changes=SHORT_SESSION)
    assert line(process) == "ready"
    for node in range(3):
        whole.pause(node)
    code, output, _ = ended(process)
    assert (code, output) == (76, "told\n")
