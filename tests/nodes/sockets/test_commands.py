"""The commands around nodes, typed as a user would."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie.nodes import identity
from coterie.nodes.admin.probe import NodeProbe, located
from coterie.protocols.session.messages import Locate, Located

from support.ports import free_base
from support.processes import clean_environment, command_line, coterie, processes_of, running, until

pytestmark = pytest.mark.slow


def endpoints(port: int) -> str:
    return ",".join(f"tcp://127.0.0.1:{port + n}" for n in range(3))


def locate(port: int) -> list[Located]:
    with NodeProbe() as requester:
        return list(located(requester.request(endpoints(port).split(","), Locate())).values())


def output(directory: Path) -> str:
    return (directory / "output").read_text(encoding="utf-8")


def serves(directory: Path, process: subprocess.Popen[str]) -> None:
    def said_so() -> bool:
        assert process.poll() is None, output(directory)
        return "stops the nodes; the data stays" in output(directory)

    until(said_so, "up serves")


class UpCluster:
    """One cluster for all tests that only command it; each leaves it whole."""

    def __init__(self, directory: Path, port: int, http: int) -> None:
        self.directory = directory
        self.port = port
        self.http = http

    def run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        return coterie(*arguments, cwd=self.directory, COTERIE_ENDPOINTS=endpoints(self.port))

    def status(self) -> dict[str, Any]:
        found: dict[str, Any] = json.loads(self.run("status", "--json").stdout)
        return found

    def full_status(self) -> dict[str, Any]:
        """The status from a moment with a leader and a report of every node."""

        def full() -> dict[str, Any] | None:
            found = self.status()
            return found if found["quorum"] and all(n["answers"] for n in found["nodes"]) else None

        return until(full, "all nodes answer")

    def table(self, *options: object, responding: int = 3) -> str:
        """What `status` shows once so many answer: a busy node may miss the half second it has."""
        reported: list[subprocess.CompletedProcess[str]] = []

        def all_respond() -> bool:
            reported.append(self.run("status", *options))
            return f"leads; {responding} of 3 nodes answer" in reported[-1].stdout

        until(all_respond, f"{responding} of 3 nodes answer")
        assert reported[-1].returncode == 0
        return reported[-1].stdout

    def responding(self) -> int:
        return len(locate(self.port))


@pytest.fixture(scope="module")
def ups(tmp_path_factory: pytest.TempPathFactory) -> Iterator[UpCluster]:
    directory, port = tmp_path_factory.mktemp("up"), free_base(4)
    http = port + 1001
    with running("up", "--port", port, "--http-port", http, cwd=directory) as process:
        serves(directory, process)
        yield UpCluster(directory, port, http)
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) == 0
    until(lambda: not processes_of(directory), "all nodes have ended")


def test_up_says_what_it_serves_and_what_to_type(ups: UpCluster) -> None:
    reported = output(ups.directory)
    assert "3 nodes serve from coterie-data; node" in reported
    for node in range(3):
        tcp, http = f"tcp://127.0.0.1:{ups.port + node}", f"http://127.0.0.1:{ups.http + node}"
        assert f"node{node + 1}  {tcp}  {http}  " in reported
    assert f"export COTERIE_ENDPOINTS={endpoints(ups.port)}" in reported
    assert f'with coterie.Client("{endpoints(ups.port)}") as c:' in reported
    assert "coterie lock demo -- " in reported
    assert f"curl http://127.0.0.1:{ups.http}/health" in reported


def test_status_is_a_table_or_json(ups: UpCluster) -> None:
    def table_between_elections() -> list[str] | None:
        lines = ups.table().splitlines()
        roles = sorted(row.split()[2] for row in lines[1:4])
        return lines if roles == ["follower", "follower", "leader"] else None

    header, *rows = until(table_between_elections, "one leader and two followers")
    assert header.split()[:3] == ["NODE", "ENDPOINT", "ROLE"]
    assert [row.split()[0] for row in rows[:3]] == ["node1", "node2", "node3"]
    assert rows[4].endswith("leads; 3 of 3 nodes answer")
    assert "partitions" in rows[-1]
    assert all("fsync" in row and "MiB" in row for row in rows[:3])
    found = ups.full_status()
    assert found["quorum"] is True
    assert {node["status"]["process"]["durability"] for node in found["nodes"]} == {"fsync"}
    pids = {node["status"]["process"]["pid"] for node in found["nodes"]}
    assert pids == {int(line.split()[0]) for line in processes_of(ups.directory / "coterie-data/n")}


def test_status_shows_where_queues_are(ups: UpCluster) -> None:
    assert ups.run("queue", "put", "seen", "x").returncode == 0

    def table_matches_json() -> bool:  # the primary may move between the two commands
        queues = ups.status()["queues"]
        rows = [line.split()[:3] for line in ups.table().splitlines() if line.startswith("seen ")]
        placed = [[one["name"], str(one["partition"]), one["primary"]] for one in queues]
        return [len(one["replicas"]) for one in queues] == [3] and rows == placed

    until(table_matches_json, "both formats show the queue with its primary")


def test_one_reachable_node_is_enough_for_status(ups: UpCluster) -> None:
    ups.table("--endpoints", f"tcp://127.0.0.1:{ups.port + 1}")


def test_kill_is_reported_and_restart_heals(ups: UpCluster) -> None:
    leader = ups.full_status()["leader"]
    assert ups.run("kill", leader).stdout == f"{leader} killed\n"
    line = f"{leader} ended with signal SIGKILL; start it again: coterie restart {leader} --data"
    until(lambda: line in output(ups.directory), "the death is reported")
    again = ups.run("kill", leader)
    assert again.returncode == 1
    assert f"restart {leader}" in again.stderr

    until(lambda: ups.status()["quorum"], "another leads")
    assert ups.status()["leader"] != leader
    assert "silent" in ups.table(responding=2)
    assert ups.run("restart", leader).stdout == f"{leader} started\n"
    until(lambda: ups.responding() == 3, "the node is back")


def test_pausing_a_majority_loses_the_quorum_until_it_resumes(ups: UpCluster) -> None:
    for node in ("node1", "node2"):
        assert ups.run("pause", node).returncode == 0
    done = ups.run("status")
    assert done.returncode == 1
    assert "no quorum: 1 of 3 nodes answer" in done.stdout
    assert ups.status()["quorum"] is False
    for node in ("node1", "node2"):
        assert ups.run("resume", node).returncode == 0
    until(lambda: ups.status()["quorum"], "a leader serves again")


def test_no_such_node_is_refused_with_those_there_are(ups: UpCluster) -> None:
    done = ups.run("kill", "node4")
    assert done.returncode == 1
    assert "node1, node2, node3" in done.stderr


def test_a_directory_in_use_is_named_with_who_holds_it(ups: UpCluster) -> None:
    done = ups.run("up")
    assert done.returncode == 1
    assert "coterie-data is in use by process" in done.stderr
    assert f"up --port {ups.port}" in done.stderr
    assert len(done.stderr.splitlines()) == 1


def test_a_node_that_cannot_save_its_cluster_id_exits_74(tmp_path: Path) -> None:
    """Such as on a full disk. Without the id the next start would found another cluster."""
    data = tmp_path / "data"
    data.mkdir()
    identity.load(data, "node1")
    (data / ".node.json.new").mkdir()  # where the next one is written
    peers = f"node1=127.0.0.1:{free_base()}"
    done = coterie("node", "--peers", peers, "--data", data, cwd=tmp_path)
    assert done.returncode == 74
    assert "save the cluster id: Is a directory" in done.stderr
    assert "defect" not in done.stderr


def test_nodes_beside_one_that_was_alone_are_told_to_join(tmp_path: Path) -> None:
    port = free_base()
    alone = ("--peers", f"node1=127.0.0.1:{port}", "--bind", f"127.0.0.1:{port}")
    with running("node", *alone, cwd=tmp_path) as process:
        until(lambda: any(one.leader for one in locate(port)), "it leads itself")
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) == 0
    (tmp_path / "output").unlink()
    with running("up", "--port", port, cwd=tmp_path) as process:
        serves(tmp_path, process)
        reported = f"coterie member add node2 127.0.0.1:{port + 1}"
        until(lambda: reported in output(tmp_path), "it is told")

        def status_explains() -> bool:  # a node may still be starting
            shown = coterie("status", cwd=tmp_path, COTERIE_ENDPOINTS=endpoints(port)).stdout
            return "1 copy each" in shown and "node2, node3 answer but are not members" in shown

        until(status_explains, "status names one copy and both nodes that are not members")


def test_down_stops_a_detached_cluster(tmp_path: Path) -> None:
    port = free_base(4)  # so that another port for HTTP than the default is free too
    http = port + 1001
    done = coterie(
        "up", "--port", port, "--http-port", http, "--data", "here", "--detach", cwd=tmp_path
    )
    try:
        assert done.returncode == 0, done.stderr
        assert "\ncoterie down --data here stops the nodes" in done.stdout
        assert "Ctrl-C" not in done.stdout
        assert f"curl http://127.0.0.1:{http}/health" in done.stdout
        until(lambda: len(locate(port)) == 3, "all nodes answer")
        state = json.loads((tmp_path / "here" / "up.json").read_text())
        for node in state["nodes"]:
            assert node["name"] in Path(f"/proc/{node['pid']}/cmdline").read_text()
        os.kill(state["pid"], signal.SIGHUP)
        killed = coterie("kill", "node1", "--data", "here", cwd=tmp_path)
        assert killed.returncode == 0, "it is there still, as with nohup"
    finally:
        ended = coterie("down", "--data", "here", cwd=tmp_path)
    assert ended.returncode == 0
    assert processes_of(tmp_path) == []
    again = coterie("down", "--data", "here", cwd=tmp_path)
    assert again.returncode == 1
    assert "no cluster runs on here" in again.stderr


def test_single_node_runs_until_sigterm(tmp_path: Path) -> None:
    port = free_base()  # `locate` probes three ports
    with running("node", "--peers", f"node1=127.0.0.1:{port}", cwd=tmp_path) as process:
        until(lambda: any(response.leader for response in locate(port)), "it leads itself")
        process.send_signal(signal.SIGTERM)
        assert process.wait(20) == 0
    assert (tmp_path / "coterie-data" / "node1" / "node.json").exists()


def test_commands_without_endpoints_outlive_node1(tmp_path: Path) -> None:
    port = free_base()
    default = "import coterie.clients.default_endpoints as d\n"
    default += f"d.DEFAULT_ENDPOINT = 'tcp://127.0.0.1:{port}'"
    up = command_line("up", "--port", port, "--election-timeout", "200-400", changes=default)

    def run(*arguments: object) -> subprocess.CompletedProcess[str]:
        return coterie(*arguments, cwd=tmp_path, changes=default, TMPDIR=str(tmp_path))

    environment = clean_environment(TMPDIR=str(tmp_path))
    with (
        open(tmp_path / "output", "w", encoding="utf-8") as log,
        subprocess.Popen(up, cwd=tmp_path, env=environment, stdout=log, stderr=log) as process,
    ):
        try:
            serves(tmp_path, process)
            assert run("kill", "node1").returncode == 0
            until(lambda: "leads; 2 of 3 nodes answer" in run("status").stdout, "status")
            assert run("cache", "set", "prices", "apple", "1").returncode == 0
        finally:
            process.terminate()
    assert not list(tmp_path.glob("coterie-up-*"))
