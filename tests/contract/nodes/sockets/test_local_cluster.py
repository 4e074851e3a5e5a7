"""LocalCluster: real nodes that come, go and leave nothing behind."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest

import coterie

from support.healing import agreed, locate, recorded
from support.processes import processes_of, script, until

pytestmark = pytest.mark.slow


def test_a_cluster_exposes_its_endpoints_processes_and_directory(
    cluster: coterie.LocalCluster,
) -> None:
    assert len(set(cluster.endpoints)) == 3
    assert len(set(cluster.http)) == 3
    assert all(re.fullmatch(r"http://127\.0\.0\.1:\d+", url) for url in cluster.http)
    assert 0 <= cluster.leader() < 3
    assert {path.name for path in cluster.data_dir.iterdir() if path.is_dir()} == {
        "node1", "node2", "node3",
    }  # fmt: skip
    for index in range(3):
        os.kill(cluster.pid(index), 0)
    assert str(cluster.data_dir) in repr(cluster)
    assert len({response.cluster for response in locate(cluster.endpoints)}) == 1


def test_another_leads_when_the_leader_is_paused(whole: coterie.LocalCluster) -> None:
    first = whole.leader()
    whole.pause(first)
    assert whole.leader() != first
    whole.resume(first)
    until(lambda: agreed(whole), "the node steps down and follows")


def test_restart_of_a_running_node_replaces_it(whole: coterie.LocalCluster) -> None:
    pid = whole.pid(0)
    whole.restart(0)
    assert whole.pid(0) != pid


def test_nothing_is_left_after_close_even_if_the_watcher_was_killed() -> None:
    with coterie.LocalCluster(1) as cluster:
        directory = cluster.data_dir
        (watching,) = (line for line in processes_of(directory) if "watcher.py" in line)
        os.kill(int(watching.split()[0]), signal.SIGKILL)
        cluster.kill(0)
        cluster.restart(0)
        assert cluster.leader() == 0
    assert not directory.exists()
    assert processes_of(directory) == []


OWNER = """
import coterie, os, sys
cluster = coterie.LocalCluster(3)
cluster.start()
cluster.pause(0)
os.fork()  # a child that lives on must not keep the nodes
os.write(1, f"{cluster.data_dir}\\n".encode())  # both at once: in one piece
sys.stdin.read()
"""


def test_nothing_is_left_when_the_owner_is_killed(tmp_path: Path) -> None:
    with script(OWNER, tmp_path) as owner:
        assert owner.stdout is not None
        directory = Path(owner.stdout.readline().strip())
        assert len(processes_of(directory)) == 4  # three nodes, one of them paused; the watcher
        assert owner.stdout.readline().strip() == str(directory)  # both print it
        (watching,) = (line for line in processes_of(directory) if "watcher.py" in line)
        watcher_id = int(watching.split()[0])
        os.kill(watcher_id, signal.SIGSTOP)  # as when the machine sleeps
        state = Path(f"/proc/{watcher_id}/stat")
        until(lambda: ") T " in state.read_text(), "the watcher has stopped")
        os.kill(watcher_id, signal.SIGCONT)
        owner.send_signal(signal.SIGKILL)
        until(lambda: not processes_of(directory), "all processes have ended")
        until(lambda: not directory.exists(), "the directory is removed")


FORKING = """
import coterie, os
with coterie.LocalCluster(1) as cluster:
    child = os.fork()
    if not child:
        cluster.close()
        raise SystemExit
    os.waitpid(child, 0)
    print(cluster.leader(), flush=True)
"""


def test_a_forked_child_ends_nothing(tmp_path: Path) -> None:
    with script(FORKING, tmp_path) as owner:
        assert owner.stdout is not None
        assert owner.stdout.readline() == "0\n"
        assert owner.wait(30) == 0


def test_data_are_found_again(tmp_path: Path) -> None:
    with coterie.LocalCluster(3, data_dir=tmp_path / "data") as cluster:
        first, endpoints = recorded(cluster.endpoints), cluster.endpoints
        other = coterie.LocalCluster(3, data_dir=tmp_path / "data")
        with pytest.raises(coterie.Unavailable, match=f"process {os.getpid()}"):
            other.start()
    with pytest.raises(ValueError, match="a cluster of 3"):
        coterie.LocalCluster(1, data_dir=tmp_path / "data").start()
    with coterie.LocalCluster(3, data_dir=tmp_path / "data") as cluster:
        again = recorded(cluster.endpoints)
        assert cluster.endpoints == endpoints
        assert again.cluster == first.cluster
        assert again.members == first.members
        assert again.term > first.term
    assert (tmp_path / "data" / "node1" / "node.json").exists()
    assert processes_of(tmp_path) == []


def test_a_node_that_does_not_start_is_quoted(tmp_path: Path) -> None:
    cluster = coterie.LocalCluster(
        1, data_dir=tmp_path / "data", env={"COTERIE_HEARTBEAT": "often"}
    )
    with pytest.raises(coterie.Unavailable, match=r"(?s)exit code 64.*COTERIE_HEARTBEAT: 'often'"):
        cluster.start()
    assert processes_of(tmp_path) == []
