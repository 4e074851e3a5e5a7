"""LocalCluster: real nodes that come, go and leave nothing behind."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import coterie
from coterie.nodes.local import cluster as local
from coterie.nodes.local import watcher
from coterie.nodes.local.cluster import ClusterClosed, NodeNotRunning
from coterie.nodes.local.launcher import Launcher
from coterie.nodes.local.layout import NodePlan, save_layout
from coterie.nodes.ports import find_free

from support.healing import agreed, locate
from support.processes import processes_of, until

pytestmark = pytest.mark.slow


def test_another_leads_when_the_leader_is_killed(whole: coterie.LocalCluster) -> None:
    first = whole.leader()
    pid = whole.pid(first)
    whole.kill(first)
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)
    with pytest.raises(NodeNotRunning, match=rf"node{first + 1} .*SIGKILL.*restart"):
        whole.pid(first)
    second = whole.leader()
    assert second != first
    successor = f"node{second + 1}"
    until(lambda: successor in {one.leader for one in locate(whole.endpoints)}, "they follow it")
    whole.restart(first)
    assert whole.pid(first) != pid
    until(lambda: agreed(whole), "the node is back")


def test_stop_ends_a_node_cleanly_even_a_paused_one(whole: coterie.LocalCluster) -> None:
    first = whole.leader()
    whole.stop(first)
    with pytest.raises(NodeNotRunning, match="exit code 0"):
        whole.stop(first)
    second = whole.leader()
    assert second != first
    whole.restart(first)
    whole.pause(first)
    whole.stop(first)
    with pytest.raises(NodeNotRunning):
        whole.kill(first)


def test_invalid_arguments_are_rejected(cluster: coterie.LocalCluster) -> None:
    for index in (-1, 3):
        with pytest.raises(IndexError, match="nodes 0 to 2"):
            cluster.kill(index)
    with pytest.raises(ValueError, match="groups 0 to 12"):
        cluster.leader(13)
    with pytest.raises(ValueError, match="nodes=0"):
        coterie.LocalCluster(0)
    with pytest.raises(ValueError, match="partitions=0"):
        coterie.LocalCluster(partitions=0)
    with pytest.raises(ValueError, match="redis"):
        coterie.LocalCluster(store="memory://x")
    with pytest.raises(ClusterClosed, match="with LocalCluster"):
        _ = coterie.LocalCluster().endpoints


def test_nothing_is_left_after_close() -> None:
    with coterie.LocalCluster(1) as cluster:
        directory = cluster.data_dir
        assert processes_of(directory)
        assert cluster.leader() == 0
    assert not directory.exists()
    assert processes_of(directory) == []
    cluster.close()
    with pytest.raises(ClusterClosed):
        cluster.leader()


STUCK = """
import signal
for number in (signal.SIGHUP, signal.SIGTERM, signal.SIGCONT):
    signal.signal(number, signal.SIG_IGN)
print("stuck", flush=True)
signal.pause()
"""


def test_a_node_that_hangs_is_killed(tmp_path: Path) -> None:
    (owner, owner_held), (alive, alive_held) = os.pipe(), os.pipe()
    directory = tmp_path / "data"
    directory.mkdir()
    arguments = [sys.executable, "-I", "-S", watcher.__file__]
    keeper = subprocess.Popen(
        [*arguments, str(owner), str(alive), "0.1", str(directory)],
        pass_fds=(owner, alive),
        process_group=0,
    )
    stuck = subprocess.Popen(
        [sys.executable, "-c", STUCK],
        stdout=subprocess.PIPE,
        pass_fds=(alive_held,),
        process_group=keeper.pid,
    )
    try:
        assert stuck.stdout is not None
        assert stuck.stdout.readline() == b"stuck\n"
        for descriptor in (owner, owner_held, alive, alive_held):
            os.close(descriptor)
        assert stuck.wait(30) == -signal.SIGKILL
        until(lambda: not directory.exists(), "the directory is removed")
    finally:
        for process in (stuck, keeper):
            process.kill()
            process.communicate()


def test_other_ports_are_taken_when_one_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    real = local.find_free
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        attempts: list[list[int]] = []

        def lose_the_first(count: int) -> list[int]:
            found = real(count)
            if not attempts:
                found[-1] = taken.getsockname()[1]
            attempts.append(found)
            return found

        monkeypatch.setattr(local, "find_free", lose_the_first)
        with coterie.LocalCluster(1) as cluster:
            assert cluster.leader() == 0
    assert len(attempts) == 2


def test_no_cluster_starts_on_the_ports_of_one_that_has_yet_to_bind_them(tmp_path):
    plans = [NodePlan("node1", *find_free(4))]
    save_layout(tmp_path, plans)
    second = coterie.LocalCluster(1, data_dir=tmp_path)
    first = Launcher(plans, tmp_path / "first")
    try:
        with pytest.raises(coterie.Unavailable, match="another local cluster's"), second:
            pass
    finally:
        first.close(gracefully=False)
    with second:
        assert second.leader() == 0


def test_the_ports_of_a_stopped_node_are_not_free(tmp_path, monkeypatch):
    *stopped, spare = find_free(5)
    launch = Launcher([NodePlan("node1", *stopped)], tmp_path)
    draws = iter([*stopped, spare])
    try:
        monkeypatch.setattr("random.Random.randrange", lambda *_: next(draws))
        assert find_free(1) == [spare]
    finally:
        launch.close(gracefully=False)


def test_exit_report_shows_only_the_last_run(tmp_path: Path) -> None:
    source = "import os, signal; os.write(2, b'process %d\\n' % os.getpid()); signal.pause()"
    program = ["-c", source]
    launch = Launcher([NodePlan("node1", *find_free(4))], tmp_path, program=program)
    try:
        for _ in range(2):
            launch.start(0)
            process = launch.pid(0)
            until(lambda pid=process: str(pid) in launch.last_lines(0), "it has written its line")
            launch.kill(0)
            assert launch.last_lines(0) == f"process {process}"
    finally:
        launch.close(gracefully=True)
