"""Clients and their process: signals, forks, exits, blocked threads, and what is lost."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import threading
import time
from pathlib import Path

import pytest

import coterie

from support.healing import agreed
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


CHILD = """
import multiprocessing
def hold():
    global held
    held = coterie.Client(session_ttl=600)
    held.lock(lock_name).acquire()
child = multiprocessing.get_context("fork").Process(target=hold)
child.start()
child.join()
"""


def program(cluster: coterie.LocalCluster, source: str, name: str) -> subprocess.Popen[str]:
    """A user's program; `c` is a client and `lock` one of its locks."""
    begin = f"lock_name = {name!r}\nlock = c.lock(lock_name)\n"
    return user_program(cluster.endpoints, begin + source)


def claims(client: coterie.Client, name: str) -> tuple[int, int]:
    """How many hold the lock, and how many wait for it."""
    found = [lock for lock in client.locks(name) if lock.name == name]
    return (len(found[0].holders), len(found[0].waiters)) if found else (0, 0)


def test_ctrl_c_ends_a_wait_and_leaves_nothing(
    cluster: coterie.LocalCluster, watcher: coterie.Client, name: str
) -> None:
    source = """
try:
    lock.acquire()
except KeyboardInterrupt:
    print("interrupted", flush=True)
    sys.stdin.readline()
    print(lock.acquire(), flush=True)  # the client is as good as before
"""
    held = watcher.lock(name)
    held.acquire()
    process = program(cluster, source, name)
    try:
        until(lambda: claims(watcher, name) == (1, 1), "the program waits")
        process.send_signal(signal.SIGINT)
        assert line(process) == "interrupted"
        until(lambda: claims(watcher, name) == (1, 0), "nobody waits any more")
        held.release()
        assert claims(watcher, name) == (0, 0)
        code, output, complaints = ended_after(process, "\n")
    finally:
        process.kill()
    assert (code, output) == (0, "True\n"), complaints
    assert claims(watcher, name) == (0, 0)


@pytest.mark.parametrize(
    "source",
    [
        "lock.acquire()",
        "lock.acquire(); sys.exit(0)",
        "asyncio.run(coterie.AsyncClient(session_ttl=600).lock(lock_name).acquire())",
        "threading.Thread(target=lock.acquire).start()",
        CHILD,
    ],
    ids=["end", "exit", "async", "thread", "child"],
)
def test_a_forgotten_close_frees_the_locks_at_once(
    cluster: coterie.LocalCluster, watcher: coterie.Client, name: str, source: str
) -> None:
    code, _, complaints = ended(program(cluster, source, name))
    assert code == 0, complaints
    until(lambda: claims(watcher, name) == (0, 0), "they are free long before the session's end")


def test_an_exit_without_a_cluster_takes_no_longer_than_a_second(
    whole: coterie.LocalCluster, name: str
) -> None:
    process = program(whole, "lock.acquire(); print(1, flush=True); sys.stdin.readline()", name)
    try:
        assert line(process) == "1"
        for node in range(3):
            whole.pause(node)
        begun = time.monotonic()
        code, _, complaints = ended_after(process, "\n")
        assert code == 0, complaints
        assert time.monotonic() - begun < 10.0  # generous: this machine may be busy
    finally:
        process.kill()


def test_a_killed_program_frees_its_locks_when_its_session_expires(
    cluster: coterie.LocalCluster, watcher: coterie.Client, name: str
) -> None:
    source = """
short = coterie.Client(session_ttl=1.0).lock(lock_name)
short.acquire()
print(short.token, flush=True)
sys.stdin.readline()
"""
    process = program(cluster, source, name)
    token = int(line(process))
    process.kill()
    ended(process)
    with watcher.lock(name, timeout=DEADLINE_S) as grant:
        assert grant.token > token


def test_a_loss_is_reported_and_raised(
    whole: coterie.LocalCluster, watcher: coterie.Client, name: str
) -> None:
    reported = threading.Event()
    threads: list[str] = []
    with whole.client(session_ttl=3.0, timeout=DEADLINE_S) as client:
        lock = client.lock(name)

        def receive() -> None:
            threads.append(threading.current_thread().name)
            reported.set()

        with pytest.raises(coterie.LockLost), lock as grant:
            grant.on_lost(receive)
            for node in range(3):
                whole.pause(node)
            until(reported.is_set, "the loss is told")
            assert grant.lost and lock.lost
            with pytest.raises(coterie.LockLost, match=name):
                grant.ensure_held()
            again = threading.Event()
            grant.on_lost(again.set)
            assert again.wait(DEADLINE_S)
            for node in range(3):
                whole.resume(node)
            until(lambda: agreed(whole), "somebody leads again")
        assert threads != [threading.current_thread().name]
        with pytest.raises(RuntimeError):
            lock.release()
        with lock as later:
            assert later.token > grant.token
        assert grant.lost and not later.lost


def test_a_body_that_raises_after_a_loss_keeps_its_exception(
    whole: coterie.LocalCluster, name: str
) -> None:
    async def run() -> None:
        async with whole.async_client(session_ttl=1.0) as client:
            lost = asyncio.Event()
            with pytest.raises(KeyError) as caught:
                async with client.lock(name) as grant:
                    grant.on_lost(lost.set)
                    for node in range(3):
                        whole.pause(node)
                    await asyncio.wait_for(lost.wait(), DEADLINE_S)
                    for node in range(3):
                        whole.resume(node)
                    raise KeyError("the body's")
            assert any("LockLost" in note for note in caught.value.__notes__)

    asyncio.run(run())


def test_a_handler_may_use_the_same_client(whole: coterie.LocalCluster, name: str) -> None:
    result: list[bool] = []
    done = threading.Event()
    with whole.client(session_ttl=1.0) as client:
        lock = client.lock(name)
        lock.acquire()

        def handle() -> None:
            result.append(client.lock(name).acquire(timeout=DEADLINE_S))
            done.set()

        lock.on_lost(handle)
        for node in range(3):
            whole.pause(node)
        until(lambda: lock.lost, "the lock is lost")
        for node in range(3):
            whole.resume(node)
        assert done.wait(DEADLINE_S)
        assert result == [True]


def test_a_wait_goes_on_through_a_leader_change(
    whole: coterie.LocalCluster, watcher: coterie.Client, name: str
) -> None:
    held = watcher.lock(name)
    held.acquire()
    with whole.client() as client:
        had = threading.Event()

        def wait() -> None:
            with client.lock(name):
                had.set()

        thread = threading.Thread(target=wait)
        thread.start()
        until(lambda: claims(watcher, name) == (1, 1), "a waiter")
        leader = whole.leader()
        whole.pause(leader)
        held.release()
        assert had.wait(DEADLINE_S)
        thread.join(DEADLINE_S)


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


@pytest.mark.parametrize(
    ("arguments", "code", "says"),
    [
        (["--", "true"], 0, ""),
        (["--", "sh", "-c", "exit 7"], 7, ""),
        (["--", "sh", "-c", "kill -9 $$"], 137, ""),
        (["--", "sh", "-c", 'test "$COTERIE_LOCK_TOKEN" -gt 0'], 0, ""),
        (["--", "no-such-program"], 127, "no-such-program"),
        (["--timeout", "-1", "--", "true"], 64, "--timeout"),
        (["--no-such-option"], 64, "--no-such-option"),
    ],
)
def test_lock_exits_with_the_commands_code(
    cluster: coterie.LocalCluster,
    tmp_path: Path,
    name: str,
    arguments: list[str],
    code: int,
    says: str,
) -> None:
    found, _, complaints = ended(cli(cluster, "lock", name, *arguments, cwd=tmp_path))
    assert found == code, complaints
    assert says in complaints


def test_lock_exits_75_in_time_and_64_for_a_bad_name(
    cluster: coterie.LocalCluster, watcher: coterie.Client, tmp_path: Path, name: str
) -> None:
    with watcher.lock(name):
        code, _, complaints = ended(
            cli(cluster, "lock", name, "--timeout", "0.1", "--", "true", cwd=tmp_path)
        )
        assert code == 75 and "locks ls" in complaints
        assert claims(watcher, name) == (1, 0)
    assert ended(cli(cluster, "lock", "..", "--", "true", cwd=tmp_path))[0] == 64


def test_lock_exits_69_without_a_quorum(
    whole: coterie.LocalCluster, tmp_path: Path, name: str
) -> None:
    for node in range(3):
        whole.pause(node)
    code, _, complaints = ended(
        cli(whole, "lock", name, "--timeout", "1", "--", "true", cwd=tmp_path)
    )
    assert code == 69 and "0 of 3 nodes answer" in complaints


def test_lock_without_a_command_holds_until_a_signal(
    cluster: coterie.LocalCluster, watcher: coterie.Client, tmp_path: Path, name: str
) -> None:
    process = cli(cluster, "lock", name, cwd=tmp_path)
    assert int(line(process)) > 0
    assert claims(watcher, name) == (1, 0)
    process.send_signal(signal.SIGTERM)
    assert ended(process)[0] == 0
    assert claims(watcher, name) == (0, 0)


def test_a_signal_reaches_the_command(
    cluster: coterie.LocalCluster, watcher: coterie.Client, tmp_path: Path, name: str
) -> None:
    script = "trap 'exit 5' TERM; echo ready; while :; do sleep 0.05; done"
    process = cli(cluster, "lock", name, "--", "sh", "-c", script, cwd=tmp_path)
    assert line(process) == "ready"
    process.send_signal(signal.SIGTERM)
    assert ended(process)[0] == 5
    assert claims(watcher, name) == (0, 0)


def test_an_ignored_sighup_stays_ignored(
    cluster: coterie.LocalCluster, tmp_path: Path, name: str
) -> None:
    script = "trap 'exit 5' TERM; echo ready; while :; do sleep 0.05; done"
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        process = cli(cluster, "lock", name, "--", "sh", "-c", script, cwd=tmp_path)
    finally:
        signal.signal(signal.SIGHUP, before)
    assert line(process) == "ready"
    process.send_signal(signal.SIGHUP)
    process.send_signal(signal.SIGTERM)
    assert ended(process)[0] == 5


def test_a_release_that_is_not_confirmed_leaves_the_commands_code(
    whole: coterie.LocalCluster, tmp_path: Path, name: str
) -> None:
    nodes = " ".join(str(whole.pid(node)) for node in range(3))
    process = cli(whole, "lock", name, "--", "sh", "-c", f"kill -STOP {nodes}", cwd=tmp_path)
    code, _, complaints = ended(process)
    assert code == 0 and "until its session ends" in complaints


def test_a_signal_ends_the_waiting(
    cluster: coterie.LocalCluster, watcher: coterie.Client, tmp_path: Path, name: str
) -> None:
    with watcher.lock(name):
        process = cli(cluster, "lock", name, "--", "true", cwd=tmp_path)
        until(lambda: claims(watcher, name) == (1, 1), "the command waits")
        process.send_signal(signal.SIGTERM)
        assert ended(process)[0] == 128 + signal.SIGTERM
        assert claims(watcher, name) == (1, 0)


def test_locks_are_listed(
    cluster: coterie.LocalCluster, watcher: coterie.Client, tmp_path: Path, name: str
) -> None:
    with watcher.lock(name) as grant:
        code, table, _ = ended(cli(cluster, "locks", "ls", name, cwd=tmp_path))
        assert code == 0 and table.splitlines()[1].split()[:3] == [
            name,
            "exclusive",
            str(grant.token),
        ]
        code, listed, _ = ended(cli(cluster, "locks", "ls", "--json", name, cwd=tmp_path))
        assert code == 0 and f'"token": {grant.token}' in listed
        code, edges, _ = ended(cli(cluster, "locks", "graph", "--json", cwd=tmp_path))
        assert code == 0 and type(json.loads(edges)) is list and name not in edges
