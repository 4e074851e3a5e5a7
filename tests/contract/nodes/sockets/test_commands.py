"""The commands around nodes, typed as a user would."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from pathlib import Path
from typing import Any

import pytest

from support.healing import recorded
from support.ports import free_base
from support.processes import coterie, processes_of, running, until

pytestmark = pytest.mark.slow


def endpoints(port: int) -> str:
    return ",".join(f"tcp://127.0.0.1:{port + n}" for n in range(3))


def output(directory: Path) -> str:
    return (directory / "output").read_text(encoding="utf-8")


def serves(directory: Path, process: subprocess.Popen[str]) -> None:
    def said_so() -> bool:
        assert process.poll() is None, output(directory)
        return "stops the nodes; the data stays" in output(directory)

    until(said_so, "up serves")


def test_a_port_in_use_is_named_with_who_holds_it(tmp_path: Path) -> None:
    port = free_base()
    with socket.create_server(("127.0.0.1", port + 101)):
        done = coterie("up", "--port", port, cwd=tmp_path)
    assert done.returncode == 1
    assert f"port {port + 101} of node2 is in use by process {os.getpid()} (" in done.stderr
    assert processes_of(tmp_path) == []


def test_a_port_wanted_twice_is_named(tmp_path: Path) -> None:
    port = free_base()
    done = coterie("up", "--port", port, "--http-port", port + 100, cwd=tmp_path)
    assert done.returncode == 1
    assert f"port {port + 100} is assigned twice, to node1 and node1" in done.stderr


def test_ctrl_c_ends_all_and_the_data_are_found_again(tmp_path: Path) -> None:
    port = free_base()
    found = []
    before = signal.getsignal(signal.SIGINT)
    for start, inherited in ((["--port", port], before), ([], signal.SIG_IGN)):  # a script's `&`
        signal.signal(signal.SIGINT, inherited)
        with running("up", *start, cwd=tmp_path) as process:
            signal.signal(signal.SIGINT, before)
            serves(tmp_path, process)
            found.append(recorded(endpoints(port).split(",")))
            process.send_signal(signal.SIGINT)
            assert process.wait(20) == 0
        assert "all nodes have stopped; the data stays in coterie-data" in output(tmp_path)
        assert processes_of(tmp_path) == []
        (tmp_path / "output").unlink()
    assert found[0].cluster == found[1].cluster
    assert found[0].members == found[1].members
    assert found[0].term < found[1].term
    done = coterie("up", "--nodes", 5, cwd=tmp_path)
    assert done.returncode == 64
    assert "holds a cluster of 3" in done.stderr
    done = coterie("up", "--port", port + 1, cwd=tmp_path)
    assert done.returncode == 64
    assert f"port {port}" in done.stderr


def test_up_reports_nodes_that_left_or_cannot_start(tmp_path: Path) -> None:
    port = free_base()
    with running("up", "--port", port, cwd=tmp_path) as process:
        serves(tmp_path, process)
        where = {"COTERIE_ENDPOINTS": endpoints(port)}
        assert coterie("member", "remove", "node3", "--wait", cwd=tmp_path, **where).returncode == 0
        until(lambda: "node3 has left the cluster" in output(tmp_path), "it is told")
        assert coterie("kill", "node2", cwd=tmp_path).returncode == 0
        kept = (tmp_path / "coterie-data/node2/node.json").read_text()
        (tmp_path / "coterie-data/node2/node.json").write_text("{")
        done = coterie("restart", "node2", cwd=tmp_path)
        assert done.returncode == 1 and "node.json is damaged" in done.stderr
        (tmp_path / "coterie-data/node2/node.json").write_text(kept)
    until(lambda: not processes_of(tmp_path), "the nodes of the killed `up` have ended")
    (tmp_path / "output").unlink()
    with running("up", cwd=tmp_path) as process:
        serves(tmp_path, process)
        assert "2 nodes serve from coterie-data" in output(tmp_path)


def test_nodes_end_when_up_is_killed(tmp_path: Path) -> None:
    with running("up", "--port", free_base(), cwd=tmp_path) as process:
        serves(tmp_path, process)
        assert coterie("pause", "node2", cwd=tmp_path).returncode == 0
        assert len(processes_of(tmp_path)) == 3
        process.send_signal(signal.SIGKILL)
        until(lambda: not processes_of(tmp_path), "all nodes have ended")
    done = coterie("kill", "node1", cwd=tmp_path)
    assert done.returncode == 1
    assert "no cluster runs on coterie-data" in done.stderr


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["node", "--durability", "lazy"], "--durability: 'lazy': "),
        (["node", "--bind", "0.0.0.0"], "--insecure"),
        (["node", "--frobnicate"], "--frobnicate"),
        (["up", "--durability", "lazy"], "--durability: 'lazy': "),
        (["up", "--store", "memory://x"], "--store: is neither embedded nor redis://"),
        (["up", "--nodes", "0"], "--nodes"),
        (["kill"], "NODE"),
        (["status", "--endpoints", "nowhere"], "--endpoints: 'nowhere'"),
        (["status", "--endpoints", " "], "--endpoints"),
    ],
)
def test_wrong_usage_is_64_and_names_it(arguments: list[str], text: str, tmp_path: Path) -> None:
    done = coterie(*arguments, cwd=tmp_path)
    assert done.returncode == 64
    assert text in done.stderr
    assert list(tmp_path.iterdir()) == []


def test_a_wrong_variable_is_64_and_names_it(tmp_path: Path) -> None:
    for command in ("node", "up"):
        done = coterie(command, cwd=tmp_path, COTERIE_ELECTION_TIMEOUT="soon")
        assert done.returncode == 64
        assert done.stderr.startswith("Error: COTERIE_ELECTION_TIMEOUT: 'soon': ")
        assert len(done.stderr.splitlines()) == 1


def test_status_exits_1_when_no_node_responds(tmp_path: Path) -> None:
    done = coterie("status", "--endpoints", f"tcp://127.0.0.1:{free_base()}", cwd=tmp_path)
    assert done.returncode == 1
    assert "no contact: 0 of 1 nodes answer" in done.stdout


def test_a_lock_without_a_command_says_that_it_holds(tmp_path: Path, cluster: Any) -> None:
    with running("lock", "ls", cwd=tmp_path, COTERIE_ENDPOINTS=cluster.endpoints[0]):
        until(lambda: "holding the lock 'ls' until Ctrl-C" in output(tmp_path), "the note")
    assert "did you mean 'coterie locks ls'?" in output(tmp_path)
