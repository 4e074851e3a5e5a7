"""`coterie bench` against clusters of its own: what it prints, and that it leaves nothing."""

from __future__ import annotations

import json
import os
import resource
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import coterie
from coterie.bench.harness.processes import Worker
from coterie.bench.workloads.crowd import crowd
from coterie.bench.workloads.failover import Gaps

from support.processes import DEADLINE_S, alive, until
from support.processes import coterie as command

pytestmark = pytest.mark.slow

BENCH = [sys.executable, "-m", "coterie", "bench", "lock"]


def bench(*arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {k: v for k, v in os.environ.items() if k != "COTERIE_ENDPOINTS"}
    return subprocess.run(
        [*BENCH, *arguments],
        cwd="/",
        env=environment,
        capture_output=True,
        text=True,
        timeout=120,
    )


def timed(*arguments: str) -> dict[str, Any]:
    """The JSON object of one `coterie bench …`, long enough to outlast a cache lease."""
    run = command("bench", *arguments, "--seconds", 2, "--json", cwd=Path("/"), deadline_s=240)
    assert run.returncode == 0, run.stderr
    return json.loads(run.stdout)


def test_it_measures_a_cluster_beside_the_bare_path() -> None:
    found = timed("lock", "--clients", "5", "--processes", "2")
    cluster, bare = found["cluster"], found["bare"]
    assert cluster["durability"] == bare["durability"] == "fsync"
    assert cluster["tasks"] == bare["tasks"] == 5
    assert cluster["operations"] > 0 and bare["operations"] > 0
    assert set(cluster["cpu_s"]) == {"node1", "node2", "node3", "clients"}
    assert found["ratio"] == pytest.approx(cluster["ops_per_s"] / bare["ops_per_s"], abs=0.001)


def test_it_reports_a_missing_leader() -> None:
    run = bench("--endpoints", "tcp://127.0.0.1:1", "--no-bare")
    assert run.returncode == 69
    assert "coterie status" in run.stderr and "Traceback" not in run.stderr


def test_an_invalid_endpoint_is_a_usage_error() -> None:
    run = bench("--endpoints", "nonsense")
    assert run.returncode == 64
    assert "--endpoints" in run.stderr and "Traceback" not in run.stderr


def children(pid: int) -> list[int]:
    listed = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [int(child) for child in listed]


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGKILL])
def test_no_process_outlives_the_benchmark(how: signal.Signals) -> None:
    starter = subprocess.Popen(
        [*BENCH, "--seconds", "600", "--no-bare"],
        cwd="/",
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        started: set[int] = set()

        def loads() -> bool:
            started.update(children(starter.pid))
            return any(is_load(pid) for pid in started)

        until(loads, "a load process is started")
        os.kill(starter.pid, how)
        starter.wait(DEADLINE_S)
        until(lambda: not any(alive(pid) for pid in started), "all end with the bench")
    finally:
        starter.kill()
        starter.wait()


def is_load(pid: int) -> bool:
    try:
        return b"coterie.bench.workloads.lock_load" in Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


def measured(*arguments: str, **environ: str) -> dict[str, Any]:
    """A bench with a cluster of its own, as its one JSON object."""
    environment = {k: v for k, v in os.environ.items() if not k.startswith("COTERIE_")}
    run = subprocess.run(
        [*BENCH[:-1], *arguments, "--json"],
        cwd="/",
        env={**environment, **environ},
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert run.returncode == 0, run.stderr
    found: dict[str, Any] = json.loads(run.stdout)
    assert found["durability"] == "fsync"
    return found


@pytest.mark.parametrize("how", ["KILL", "TERM"])
def test_the_gaps_of_a_failover_are_measured(how: str) -> None:
    found = measured("failover", "--kills", "2", "--signal", how, "--tasks", "4")
    assert (found["signal"], found["tasks"], len(found["kills"])) == (how, 4, 2)
    for kill in found["kills"]:
        assert how == "TERM" or kill["leader_ms"] > 0
        assert 0 < kill["gap_ms"] <= kill["task_gap_ms"]
        assert kill["caught_up_s"] > 0
    assert found["gap_ms"]["max"] == max(kill["gap_ms"] for kill in found["kills"])


@pytest.mark.parametrize("workload", ["queue", "cache"])
def test_the_gaps_of_a_partition_are_measured(workload: str) -> None:
    found = measured("failover", "--kills", "1", "--workload", workload, "--tasks", "4")
    assert found["workload"] == workload and found["gap_ms"]["max"] > 0


def test_a_failover_is_measured_beside_idle_near_caches() -> None:
    found = measured("failover", "--kills", "2", "--workload", "cache", "--idle-near-caches", "5")
    assert found["idle_near_caches"] == 5 and len(found["kills"]) == 2


def test_gaps_are_those_between_completed_operations() -> None:
    gaps = Gaps(2, 10.0)
    gaps.completed(0, 11.0)
    gaps.completed(1, 11.5)
    gaps.completed(0, 13.0)
    assert gaps.take(13.0) == (1.5, 2.0)
    gaps.completed(1, 13.25)
    assert gaps.take(14.0) == (0.75, 1.75)  # the first gap of task 1 began before, and counts
    assert gaps.take(20.0) == (6.75, 7.0)  # what has not ended yet counts too


def test_a_recovery_is_measured() -> None:
    found = measured("recovery", "--operations", "3000")
    assert found["operations"] == 3000
    assert len(found["disks"]) == len(found["memory_bytes"]) == 3
    assert all(disk["segments"] >= 1 for disk in found["disks"])
    assert found["one_s"] > 0 and found["all_s"] > 0


def test_changing_a_job_and_a_quiet_tenants_wait_are_measured() -> None:
    found = measured("jobs", "--long", "500", "--short", "20", "--groups", "50", "--samples", "5")
    assert list(found["calls"]) == ["find", "reschedule", "cancel"]
    assert all(one["short_ms"] > 0 and one["long_ms"] > 0 for one in found["calls"].values())
    assert found["quiet_place"] == 51


def test_the_recovery_of_a_backlog_is_measured() -> None:
    """With little memory, most of the backlog is in body files."""
    backlog = ("--backlog", "5001", "--body", "2000")
    result = measured("recovery", *backlog, COTERIE_QUEUE_MEMORY_BYTES="32MiB")
    assert result["messages"] == 5001
    assert 5001 * 2000 < result["backup_bytes"] < 2 * 5001 * 2000
    assert result["heap_bytes"] > 0
    assert min(result[step] for step in ("restart_s", "refill_s", "backup_s", "restore_s")) > 0


def test_the_cost_of_single_calls_is_measured() -> None:
    result = measured("cost", "--nodes", "4", "--rate", "20", "--keys", "10", "--seconds", "1")
    assert result["nodes"] == 4
    assert list(result["operations"]) == ["get", "set", "put", "lock"]
    for cost in result["operations"].values():
        assert 0 < cost["items"] <= 20
        assert 0 < cost["busiest_cores"] < cost["nodes_cores"]
        added_ms = 1000 * (cost["nodes_cores"] - result["idle"]["nodes_cores"])
        assert cost["cpu_ms"] * cost["items"] == pytest.approx(added_ms, abs=0.2)


def test_the_cost_of_batches_and_keys_is_measured() -> None:
    sizes = ("--batch", "7", "--body", "10000", "--keys", "1000")
    result = measured("cost", *sizes, "--only", "set", "--only", "put", "--seconds", "1")
    assert result["heap_bytes_per_key"] > 5000
    for cost in result["operations"].values():
        assert cost["items"] > 0 and cost["items"] % 7 == 0


def test_the_cost_of_a_snapshot_is_measured() -> None:
    """With small segments a small state is snapshotted often."""
    found = measured(
        "snapshot", "--state-mib", "1", "--tasks", "4", "--rate", "100",
        COTERIE_SEGMENT_BYTES=str(1024 * 1024),
    )  # fmt: skip
    assert found["snapshot_bytes"] >= 1024 * 1024
    assert found["locks"] >= 4000
    for phase in ("before", "snapshot", "filling"):
        assert found[phase]["p99_ms"] <= found[phase]["max_ms"]
    assert found["before"]["operations"] and found["filling"]["operations"]
    assert found["filled_s"] > 0


def test_it_measures_http_and_its_effect_on_other_clients() -> None:
    found = timed("http", "--connections", "4")
    assert found["http"]["operations"] > 0 and found["http"]["tasks"] == 4
    assert len(found["pairs"]) == 1 and found["p99_ratio"] > 0
    counts = {run["name"]: run["operations"] for run in found["runs"]}
    for kind in ("messages", "get", "set"):
        assert counts[kind] > 0 and counts[f"{kind}_100"] >= 100
    [run] = timed("http", "--connections", "4", "--only", "python_100")["runs"]
    assert run["operations"] >= 400


def test_it_measures_lock_handovers_and_transactions(
    cluster: coterie.LocalCluster,
) -> None:
    running = ["--endpoints", ",".join(cluster.endpoints), "--no-bare"]
    contended = ["lock", "--clients", "4", "--names", "1", *running]
    found = timed(*contended)
    assert found["alone"]["tasks"] == 1 and found["cluster"]["tasks"] == 4
    assert found["handover_ratio"] > 0 and found["commits_per_handover"] > 0.5
    transactions = ["transactions", "--clients", "2", *running]
    result = timed(*transactions)
    assert result["cluster"]["operations"] > 0
    assert result["bare"] is None


def run_on(cluster: coterie.LocalCluster, *arguments: str) -> list[dict[str, Any]]:
    """The runs of `coterie bench …` on the cluster that is there."""
    runs = timed(*arguments, "--endpoints", ",".join(cluster.endpoints))["runs"]
    assert all(run["ops_per_s"] > 0 for run in runs)
    return runs


def test_it_measures_queues(cluster: coterie.LocalCluster) -> None:
    only = ("--only", "many", "--only", "taken_many", "--only", "paced")
    runs = run_on(cluster, "queue", "--queues", "2", "--rate", "100", *only)
    assert len(runs) == 3 and all(run["ops_per_s"] > 0 for run in runs)
    with cluster.client() as client:
        left = [each for each in client.queues() if each["name"].startswith("bench/")]
    assert not left


def test_it_measures_a_fleet_and_leaves_no_data(cluster: coterie.LocalCluster) -> None:
    fleet = ("fleet", "--clients", "3", "--processes", "2")
    found = timed(*fleet, "--endpoints", ",".join(cluster.endpoints))
    assert (found["clients"], found["lost_locks"], found["stale_reads"]) == (3, 0, 0)
    assert found["descriptors_per_client"] >= 1 and found["write_ms"] > 0
    assert 0 < found["reading"]["busiest_cores"] <= found["reading"]["nodes_cores"]
    with cluster.client() as client:
        assert not [each for each in client.queues() if each["name"].startswith("bench-fleet")]


def test_it_kills_the_leader_under_a_fleet() -> None:
    result = timed("fleet", "--clients", "2", "--processes", "1", "--read-period", "0.1", "--kill")
    assert (result["lost_locks"], result["stale_reads"]) == (0, 0)
    assert result["elections"] > 0 and result["slowest_read_ms"] > 0


def test_it_kills_the_leader_under_a_crowd() -> None:
    result = timed("crowd", "--clients", "50")
    assert (result["lost_locks"], result["failed_waits"], result["elections_before_kill"]) == (
        0,
        0,
        0,
    )
    assert 0 < result["least_left_s"] < 9.5 and result["quiet"]["busiest_cores"] > 0


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_starved_crowd_does_not_blame_the_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    def stop_until_the_end(workers: list[Worker]) -> None:
        for worker in workers:
            worker.signal()
            worker.process.send_signal(signal.SIGSTOP)

    def finish(worker: Worker, finish: Any = Worker.finish) -> Any:
        worker.process.send_signal(signal.SIGCONT)
        return finish(worker)

    monkeypatch.setattr("coterie.bench.workloads.crowd.signal", stop_until_the_end)
    monkeypatch.setattr(Worker, "finish", finish)
    run = CliRunner().invoke(crowd, ["--clients", "5", "--seconds", "0.5"])
    assert run.exit_code == 75 and "process 1 waited for a CPU" in run.output, run.output


def test_a_crowd_must_fit_in_the_limit_of_open_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1_000, 1_000))
    run = CliRunner().invoke(crowd, ["--clients", "900"])
    assert run.exit_code == 64 and "ulimit -n" in run.output


def test_it_kills_no_node_of_a_running_cluster(cluster: coterie.LocalCluster) -> None:
    run = command("bench", "fleet", "--kill", "--endpoints", cluster.endpoints[0], cwd=Path("/"))
    assert run.returncode == 64 and "starts its own cluster" in run.stderr


def test_it_measures_caches(cluster: coterie.LocalCluster) -> None:
    only = ("--only", "near", "--only", "writes", "--only", "mix", "--writes", "0.02")
    plain, near, shared, mixed = run_on(cluster, "cache", *only)
    assert plain["ops_per_s"] > 0 and near["hit_rate"] > 0
    # Every key is in the near cache, but its leases lapse while a process is stalled.
    assert {cause for cause, count in near["misses"].items() if count} <= {"lease"}
    assert shared["write_ms_p50"] > 0
    assert mixed["stale"] == 0 and 0 < mixed["hit_rate"] <= 1


def test_it_measures_the_cache_modes(cluster: coterie.LocalCluster) -> None:
    only = ("--only", "headline", "--only", "rewrites", "--mode", "volatile")
    headline, rewrites = run_on(cluster, "cache", *only)
    assert headline["mode"] == "volatile" and headline["stale"] == 0 < headline["hit_rate"]
    assert rewrites["reference"]["name"] == "near hits" and rewrites["ops_per_s"] > 0
