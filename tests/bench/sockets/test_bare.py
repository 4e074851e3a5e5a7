"""The bare path runs, and its nodes end with whoever started them."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

from coterie.bench.workloads.bare import bare_nodes, run_bare

from support.processes import alive, until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("durability", ["fsync", "relaxed"])
def test_a_run_reports_operations_and_cpu_time_per_process(durability: str) -> None:
    figures = run_bare(4, 2, durability)
    assert figures.operations > 0
    assert figures.durability == durability
    assert set(figures.cpu_s) == {"node1", "node2", "node3", "client"}


def test_its_nodes_end_with_the_block() -> None:
    with bare_nodes("relaxed") as (_, nodes):
        pids = [node.process.pid for node in nodes.values()]
        assert all(map(alive, pids))
    assert not any(map(alive, pids))


def test_its_nodes_end_when_their_starter_is_killed() -> None:
    script = (
        "import json, sys\n"
        "from coterie.bench.workloads.bare import bare_nodes\n"
        "with bare_nodes('relaxed') as (_, nodes):\n"
        "    print(json.dumps([node.process.pid for node in nodes.values()]), flush=True)\n"
        "    sys.stdin.read()\n"
    )
    starter = subprocess.Popen(
        [sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert starter.stdout is not None
    pids = [int(pid) for pid in starter.stdout.readline().strip("[]\n").split(",")]
    assert len(pids) == 3
    starter.send_signal(signal.SIGKILL)
    starter.communicate()
    until(lambda: not any(alive(pid) for pid in pids), "the nodes of the bare path end with it")
