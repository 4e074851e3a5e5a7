"""Short runs of `coterie chaos`: it passes, it can fail, and it cleans up."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from coterie.bench.verification.chaos import release
from coterie.bench.verification.chaos.blocking import count_direct_calls
from coterie.bench.verification.chaos.command import STOPPING
from coterie.bench.verification.chaos.faults import KINDS
from coterie.bench.verification.chaos.log import Log, counted
from coterie.bench.verification.chaos.mix import Mix
from coterie.bench.verification.chaos.namespaces import missing
from coterie.bench.verification.chaos.workloads import queue
from coterie.bench.verification.chaos.workloads.base import ClientConfig, Work
from coterie.bench.verification.chaos.workloads.workers import WorkersWorkload
from coterie.bench.verification.histories.history import Record, decode
from coterie.clients.runtime import direct
from coterie.clients.runtime.direct import DirectPath
from coterie.protocols.versions import CLUSTER_VERSION, OLDEST

from support.processes import coterie, running, until
from support.redis_server import NEEDED

pytestmark = pytest.mark.slow

DEADLINE_S = 240.0
QUICK = ("--link-delay", 0, "--tasks", 4, "--no-spill")


def chaos(cwd: Path, *options: object) -> tuple[int, dict[str, object], str]:
    """Return the exit code, the report and the progress output."""
    ran = coterie("chaos", "--json", *QUICK, *options, cwd=cwd, deadline_s=DEADLINE_S)
    assert ran.stdout, ran.stderr
    return ran.returncode, json.loads(ran.stdout), ran.stderr


SHORT = "kill,pause,power-loss,flip,full,cut,cut-one-way,delay,lose,kill-client,pause-client"
"""Joining and leaving take longer than a test may."""


def test_histories_recorded_under_faults_are_valid(tmp_path: Path) -> None:
    options = ("--minutes", 0.08, "--round", 5, "--clients", 1, "--seed", 3, "--faults", SHORT)
    code, report, output = chaos(tmp_path, *options)
    assert code == 0, f"{report}\n{output}"
    assert (report["result"], report["rounds"], report["undecided"]) == ("linearizable", 1, 0)
    faults, operations, packets = report["faults"], report["operations"], report["packets"]
    assert isinstance(faults, dict) and isinstance(operations, dict) and isinstance(packets, dict)
    assert sum(faults.values()) > 0
    assert operations["lock: acquire done"] > 0 and operations["fence: check done"] > 0
    assert list(tmp_path.iterdir()) == []
    if why := missing():
        assert f"left out: cut: {why}" in output


def test_a_cluster_that_does_not_serve_during_a_single_fault_fails_the_run(tmp_path):
    changes = (
        "from coterie.bench.verification.chaos import faults, single\n"
        "single.FAULTS['kill'], single.SERVICE_S = faults.kill_all, 1.0"
    )
    options = ("--clients", 1, "--seed", 1, "--workload", "fence", "--faults", "kill")
    ran = coterie("chaos", *QUICK, *options, cwd=tmp_path, deadline_s=DEADLINE_S, changes=changes)
    assert ran.returncode == 70, ran.stdout + ran.stderr
    assert "no service during a single fault (kill all) after 1 s" in ran.stdout


LATE_CLIENTS = """
import os, signal
from coterie.bench.verification.chaos import run
from coterie.bench.verification.chaos.workloads.base import CheckResult

def await_done(pool, more, timeout_s, await_done=run.ClientPool.await_done):
    await_done(pool, more, timeout_s)
    (client,) = pool.living()
    stopped = [client.process.pid] if STOPS == "client" else [running[0].cluster.pid(0)]
    os.kill(*stopped, signal.SIGSTOP)
    late = await_done(pool, 1_000, 6.0)
    os.kill(*stopped, signal.SIGCONT)
    return late

def set_up(*arguments, set_up=run.Run._set_up):
    running.append(set_up(*arguments))
    return running[0]

running = []
run.ClientPool.await_done, run.Run._set_up = await_done, set_up
if VIOLATES:
    run.workloads.WORKLOADS["fence"].check = lambda *_: CheckResult(failures=[("stale", "", "")])
"""


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize(
    ("stops", "violates", "code", "result"),
    [
        ("client", False, 75, "starved"),
        ("client", True, 1, "violated"),
        ("node", False, 70, "broken"),
    ],
)
def test_the_verdict_says_why_a_client_was_late(tmp_path, stops, violates, code, result):
    changes = f"STOPS, VIOLATES = {stops!r}, {violates}{LATE_CLIENTS}"
    options = ("--nodes", 1, "--clients", 1, "--workload", "fence", "--faults", "kill", "--seed", 1)
    ran = coterie("chaos", *QUICK, *options, cwd=tmp_path, deadline_s=DEADLINE_S, changes=changes)
    assert (ran.returncode, ran.stdout.split(":")[0]) == (code, result), ran.stdout + ran.stderr
    assert "fence0 completed only" in ran.stdout
    assert ("fence0 waited for a CPU" in ran.stdout) == (stops == "client")


def test_clients_behind_a_balancer_run_beside_direct_ones(tmp_path):
    if why := missing():
        pytest.skip(f"relayed clients are left out: {why}")
    options = ("--minutes", 0.1, "--round", 6, "--clients", 3, "--seed", 2, "--secure")
    faults = ("--faults", "kill,pause,cut", "--workload", "lock,queue")
    code, report, output = chaos(tmp_path, *options, *faults)
    assert code == 0, f"{report}\n{output}"
    assert report["reached"]["relayed clients"] == 2 * report["rounds"]


def test_a_cut_drops_packets(tmp_path):
    """On its own: among other faults, a short one may hit only the links of nodes that are down."""
    if why := missing():
        pytest.skip(f"cut, cut-one-way, delay, lose and full are left out: {why}")
    code, report, output = chaos(
        tmp_path, "--minutes", 0.08, "--clients", 1, "--seed", 3, "--workload", "fence",
        "--faults", "cut",
    )  # fmt: skip
    assert code == 0, f"{report}\n{output}"
    assert report["packets"]["cut"] > 0 and list(report["served_s_max"]) == ["cut"]


def test_a_disk_that_loses_synced_writes_is_detected(tmp_path: Path) -> None:
    """What must be able to fail: a power loss takes what the disk said it had synced."""
    code, report, output = chaos(
        tmp_path, "--minutes", 2.5, "--round", 7, "--seed", 5, "--faults", "power-loss",
        "--forget-syncs", 10, "--workload", "fence", "--clients", 2, "--api", "async",
    )  # fmt: skip
    assert code == 1, f"{report}\n{output}"
    assert "cannot be explained" in output
    kept = sorted(path.name for path in tmp_path.glob("chaos-failures/*/*"))
    assert {"fence-1.svg", "fence-1.txt", "fence0.jsonl"} <= set(kept)


@pytest.mark.parametrize("fault", ["replace-disks", "rollback"])
def test_a_lost_or_outdated_disk_loses_nothing(tmp_path, fault):
    code, report, output = chaos(
        tmp_path, "--minutes", 0.05, "--clients", 1, "--seed", 1, "--workload", "queue",
        "--faults", fault,
    )  # fmt: skip
    assert code == 0, f"{report}\n{output}"
    assert report["faults"][fault] >= 1 and report["undecided"] == 0
    assert report["messages"]["acknowledged"] > 0


def test_an_overloaded_cluster_stays_linearizable(tmp_path):
    code, report, output = chaos(
        tmp_path, "--minutes", 0.08, "--clients", 1, "--seed", 1, "--workload", "fence",
        "--faults", "overload",
    )  # fmt: skip
    assert code == 0, f"{report}\n{output}"
    assert report["faults"]["overload"] >= 1


def test_queues_with_little_memory_lose_nothing(tmp_path):
    code, report, output = chaos(
        tmp_path, "--minutes", 0.08, "--clients", 1, "--seed", 1, "--workload", "queue",
        "--faults", "flip", "--spill",
    )  # fmt: skip
    assert code == 0, f"{report}\n{output}"
    assert report["undecided"] == 0 and "on disk" in report["queue_bytes"]


def test_sync_and_forked_clients_work_through_an_upgrade(tmp_path):
    code, report, output = chaos(
        tmp_path, "--minutes", 0.15, "--nodes", 1, "--seed", 1, "--workload", "cache",
        "--clients", 2, "--api", "sync,fork", "--secure", "--upgrade-from", OLDEST,
        "--faults", "upgrade",
    )  # fmt: skip
    assert code == 0, f"{report}\n{output}"
    assert "store, keys, 0 ms link delay" in output and f"from cluster version {OLDEST}" in output
    assert report["cluster_versions"] == sorted({OLDEST, CLUSTER_VERSION})
    assert report["faults"] == {"upgrade": 1}
    assert {"sync clients", "fork clients"} <= report["reached"].keys()


def test_every_workload_makes_progress_before_an_upgrade(tmp_path):
    code, report, output = chaos(
        tmp_path, "--minutes", 0.1, "--nodes", 1, "--seed", 1, "--clients", 1,
        "--upgrade-from", OLDEST, "--faults", "upgrade",
    )  # fmt: skip
    assert code == 0, f"{report}\n{output}"
    assert report["cluster_versions"] == sorted({OLDEST, CLUSTER_VERSION})
    assert report["faults"] == {"upgrade": 1}


def test_the_latest_releases_clients_run_until_the_upgrade_is_finished(tmp_path):
    if release.latest_version() is None:
        pytest.skip("needs the git history")
    changes = """
import subprocess, sys
from coterie.bench.verification.chaos.client_pool import ClientPool

def spawn(pool, *arguments, spawn=ClientPool._spawn):
    command = [sys.executable, "-P", "-c", "import coterie; print('runs', coterie.__file__)"]
    subprocess.run(command, env=pool._environment, stdout=2)
    return spawn(pool, *arguments)

ClientPool._spawn = spawn
"""
    options = ("--minutes", 0.01, "--nodes", 1, "--seed", 1, "--clients", 1)
    options += ("--workload", "fence", "--faults", "upgrade")
    ran = coterie("chaos", *QUICK, *options, cwd=tmp_path, deadline_s=DEADLINE_S, changes=changes)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    sources = [line for line in ran.stderr.splitlines() if line.startswith("runs ")]
    is_released = ["/release/coterie/" in source for source in sources]
    assert [key for key, _ in itertools.groupby(is_released)] == [True, False]


def test_calls_on_the_direct_path_are_counted(cluster, tmp_path, monkeypatch):
    for name in ("read", "write"):  # So that they are restored.
        monkeypatch.setattr(DirectPath, name, getattr(DirectPath, name))
    monkeypatch.setattr(direct, "PATIENCE_MS", 10_000)
    count_direct_calls(Log(str(tmp_path / "history")))
    with cluster.client(timeout=30) as client:
        cache = client.cache("direct")

        def both_counted():
            cache["k"] = b"v"
            assert cache["k"] == b"v"
            return counted(tmp_path / "history").keys() >= {"direct reads", "direct writes"}

        until(both_counted, "direct calls", DEADLINE_S)


FORKS = """
import os, sys, coterie
from coterie.bench.verification.chaos.forking import in_child

os.register_at_fork(after_in_child=lambda: os.write(1, b"hook "))
with coterie.Client(sys.argv[1], keys="") as client:
    for hooks in (True, False):
        in_child(client, lambda: os.write(1, b"child "), hooks=hooks)
    in_child(client, lambda: 1 / 0, hooks=False)
"""


def test_a_fork_from_c_skips_the_hooks_and_a_failed_child_fails_its_parent(cluster):
    command = [sys.executable, "-P", "-c", FORKS, cluster.endpoints[0]]
    ran = subprocess.run(command, capture_output=True, timeout=DEADLINE_S)
    assert ran.stdout == b"hook child child "
    assert b"ZeroDivisionError" in ran.stderr and b"a forked child ended with 1" in ran.stderr


def test_jobs_keep_their_leases_through_an_outage(tmp_path):
    code, report, output = chaos(
        tmp_path, "--minutes", 0.05, "--nodes", 1, "--seed", 1, "--workload", "jobs",
        "--clients", 1, "--faults", "outage",
    )  # fmt: skip
    assert code == 0, f"{report}\n{output}"
    assert report["faults"] == {"outage": 1} and report["reached"]["lease audits"] == 1
    assert report["operations"].keys() & {"jobs: extend refused", "jobs: extend unknown"}


def test_killed_workers_lose_nothing_and_repeat_few_jobs(tmp_path):
    code, report, output = chaos(
        tmp_path, "--minutes", 0.4, "--seed", 1, "--workload", "workers", "--faults", "kill",
    )  # fmt: skip
    assert code == 0, f"{report}\n{output}"
    assert report["operations"]["workers: kill done"] > 0
    assert report["reached"]["workers killed with acks in flight"] > 0


@pytest.mark.parametrize(
    ("lost", "repeated", "failed_acks", "caught", "failures"),
    [
        (0, 251, 0, False, 0),
        (0, 252, 0, True, 1),
        (0, 252, 1, True, 0),
        (1, 0, 0, True, 1),
        (0, 1, 0, True, 0),
        (0, 1, 0, False, 1),
    ],
)
def test_the_check_of_killed_workers(lost, repeated, failed_acks, caught, failures):
    cycle = Record(
        process="worker",
        number=1,
        key="jobs",
        action="kill",
        arguments={"handlers": 1, "aimed": True},
        invoked=1,
        returned=2,
        outcome="done",
        result={"lost": lost, "repeated": repeated, "failed_acks": failed_acks, "caught": caught},
    )
    assert len(WorkersWorkload().check([cycle]).failures) == failures


@NEEDED
def test_a_flush_of_redis_loses_only_what_it_may(tmp_path):
    code, report, output = chaos(
        tmp_path, "--minutes", 0.05, "--nodes", 1, "--seed", 1, "--workload", "cache",
        "--clients", 2, "--store", "redis", "--faults", "redis-flush",
    )  # fmt: skip
    assert code == 0, f"{report}\n{output}"
    assert report["faults"] == {"redis-flush": 1} and report["operations"]["cache: get done"]


def test_a_slow_drain_does_not_report_grouped_messages_as_lost(cluster, tmp_path, monkeypatch):
    clock = itertools.count(step=int(queue.STALL_S * 1e9 / 10))
    monkeypatch.setattr(queue, "now", lambda: next(clock))
    path, workload = tmp_path / "history", queue.QueueWorkload()
    config = ClientConfig(
        name="drain", workload="queue", part=0, round=1, began=0, finish=True, seed=1,
        endpoints=cluster.endpoints, file=str(path), api="async", mix=Mix(),
    )  # fmt: skip

    async def fill_and_drain():
        async with cluster.async_client() as client:
            work = Work(config, client, Log(config.file), 0, "drain", threading.Event())
            for _ in range(15):
                await queue._put(work)
            await workload.finish(work)

    asyncio.run(fill_and_drain())
    result = workload.check(decode(path.read_bytes().splitlines(keepends=True)))
    assert [title for title, _, _ in result.failures] == []
    assert result.messages["acknowledged"] == result.messages["put"] >= 15


def offspring(pid: int) -> list[int]:
    """A process and all that come from it."""
    parents = dict(stats())
    found = [pid]
    for one in found:
        found += [child for child, parent in parents.items() if parent == one]
    return found


def stats() -> Iterator[tuple[int, int]]:
    """(process, its parent) of all that live."""
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = path.read_text().rpartition(")")[2].split()
        except OSError:
            continue
        if fields[0] != "Z":
            yield int(path.parent.name), int(fields[1])


def command_line(pid: int) -> bytes:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return b""


@pytest.mark.parametrize("store", ["embedded", pytest.param("redis", marks=NEEDED)])
def test_nothing_is_left_when_it_is_killed(tmp_path: Path, store: str) -> None:
    mounts = Path("/proc/self/mountinfo").read_text()
    options = ("--minutes", 5, "--faults", "pause", "--clients", 1, "--data", tmp_path)
    options += ("--workload", "lock,cache", "--api", "fork", "--store", store)
    with running("chaos", *QUICK, *options, cwd=tmp_path) as process:

        def at_work() -> bool:
            assert process.poll() is None, (tmp_path / "output").read_text()
            return any(path.stat().st_size for path in tmp_path.glob("*/round-*/*.jsonl"))

        until(at_work, "clients work", DEADLINE_S)
        family = offspring(process.pid)
        assert len(family) >= 6  # three nodes, their watcher, two clients, and perhaps a switch
        os.kill(process.pid, signal.SIGKILL)
        process.wait()
    until(lambda: not dict(stats()).keys() & set(family), "all of it ends")
    until(lambda: [p.name for p in tmp_path.iterdir()] == ["output"], "its directory goes")
    assert Path("/proc/self/mountinfo").read_text() == mounts


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["SIGTERM", "SIGINT"])
def test_a_signal_ends_it_in_the_middle_of_a_long_fault(tmp_path, number):
    """The link delay raises the timeout, so the outage lasts for over 16 s."""
    options = ("--minutes", 5, "--faults", "outage", "--link-delay", 0.25, "--nodes", 1)
    options += ("--workload", "fence", "--clients", 1, "--seed", 1, "--data", tmp_path)
    with running("chaos", *options, cwd=tmp_path) as process:

        def family() -> dict[int, bytes]:
            assert process.poll() is None, (tmp_path / "output").read_text()
            return {pid: command_line(pid) for pid in offspring(process.pid)}

        def runs(module: bytes) -> bool:
            return any(module in line for line in family().values())

        until(lambda: runs(b"chaos.client"), "a client runs", DEADLINE_S)
        until(lambda: not runs(b"chaos.node"), "the outage begins", DEADLINE_S)
        started = family().keys()
        process.send_signal(number)
        assert process.wait(10) == 128 + number
    assert not dict(stats()).keys() & started
    assert [path.name for path in tmp_path.iterdir()] == ["output"]
    assert (tmp_path / "output").read_bytes().endswith(STOPPING)


def test_the_data_directory_may_be_relative_and_new(tmp_path):
    code, report, output = chaos(
        tmp_path, "--minutes", 0.02, "--nodes", 1, "--seed", 1, "--workload", "fence",
        "--clients", 1, "--faults", "pause-client", "--secure", "--data", "new/data",
    )  # fmt: skip
    assert code == 0, f"{report}\n{output}"
    assert Path(report["on_disk"]) == tmp_path / "new/data"


def test_wrong_names_are_refused(tmp_path: Path) -> None:
    ran = coterie("chaos", "--faults", "earthquake", cwd=tmp_path)
    assert ran.returncode == 64
    assert "there is no 'earthquake'" in ran.stderr and ", ".join(KINDS) in ran.stderr
