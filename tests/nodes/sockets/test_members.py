"""Nodes that come and go while the cluster serves: as a program does it, and as an operator types.

Each test that adds, removes or kills has a cluster of its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import coterie
from coterie.nodes.admin.administration import Administration
from coterie.nodes.demo.command import LockRun
from coterie.protocols.placement.messages import MemberRow

from support.clusters import new_cluster
from support.contention import Holder, make_progress, under_load
from support.ports import free_base
from support.processes import coterie as command
from support.processes import processes_of, running, until

pytestmark = pytest.mark.slow

MOVED_S = 90.0
"""Partitions move one after the other, at a bounded rate."""


def rows(cluster: coterie.LocalCluster) -> dict[str, MemberRow]:
    with Administration(cluster.endpoints) as administration:
        return {row.node: row for row in administration.members()}


def settled(cluster: coterie.LocalCluster) -> bool:
    """The partitions are founded, and all are where they should be."""
    with Administration(cluster.endpoints) as administration:
        ring = administration.ring()
        return ring.partitions > 0 and ring.remaining == 0


def await_settled(cluster: coterie.LocalCluster) -> None:
    until(lambda: settled(cluster), "all partitions are where they should be", MOVED_S)


# A program


def test_a_node_that_is_added_counts_and_takes_its_share() -> None:
    with new_cluster(3) as cluster:
        await_settled(cluster)
        index = cluster.add_node()
        assert index == 3
        assert len(cluster.endpoints) == 4
        until(lambda: rows(cluster)["node4"].voter, "it has caught up, and votes")
        await_settled(cluster)
        found = rows(cluster)
        assert {name: len(row.holds) for name, row in found.items()} == {
            name: len(row.groups) for name, row in found.items()
        }
        assert [len(row.holds) for row in found.values()] == [9, 9, 9, 9]
        # It really holds them: with one of the others gone, its vote is needed in some group.
        cluster.kill(0)
        for group in range(13):
            assert cluster.leader(group) != 0


def test_the_number_of_a_removed_node_is_never_used_again(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with new_cluster(3, data_dir=data) as cluster:
        with cluster.client() as client, client.lock("before"):
            cluster.remove_node(1)
        assert len(cluster.endpoints) == len(cluster.http) == 2
        assert processes_of(data / "node2") == []
        for use in (cluster.pid, cluster.kill, cluster.restart, cluster.remove_node):
            with pytest.raises(IndexError, match="node 1 was removed"):
                use(1)
        assert cluster.add_node() == 3
        assert set(rows(cluster)) == {"node1", "node3", "node4"}
        endpoints = cluster.endpoints
        assert cluster.leader() in (0, 2, 3)
    with pytest.raises(ValueError, match="a cluster of 3"):
        new_cluster(4, data_dir=data).start()
    with new_cluster(3, data_dir=data) as cluster:
        assert cluster.endpoints == endpoints
        assert processes_of(data / "node2") == []
        assert cluster.add_node() == 4
        with cluster.client() as client, client.lock("after") as grant:
            assert grant.token
    assert processes_of(tmp_path) == []


def test_a_dead_node_can_be_removed_and_the_last_one_cannot() -> None:
    with new_cluster(3) as cluster:
        cluster.kill(2)
        cluster.remove_node(2)
        assert set(rows(cluster)) == {"node1", "node2"}
        leader = cluster.leader()
        cluster.remove_node(leader)  # and it is the one that leads
        (left,) = {0, 1} - {leader}
        assert cluster.leader() == left
        with cluster.client() as client, client.lock("alone"):
            pass
        with pytest.raises(ValueError, match="the last one"):
            cluster.remove_node(left)


def test_from_one_to_three_to_five_and_back_under_load() -> None:
    """Every node of the beginning goes, the leader among them; no lock is held twice, no grant is
    lost, no client sees an error."""
    with new_cluster(1) as cluster:
        holder = Holder(cluster, 20)

        def five_vote() -> bool:
            return sum(row.voter for row in rows(cluster).values()) == 5

        async def trouble(act: LockRun) -> None:
            for _ in range(4):
                await asyncio.to_thread(cluster.add_node)
                await make_progress(act)
            # The last one has caught up; it votes a round later.
            await asyncio.to_thread(until, five_vote, "five nodes vote")
            for index in (0, 1):
                await asyncio.to_thread(cluster.remove_node, index)
                await make_progress(act)

        try:
            under_load(cluster, trouble)
            await_settled(cluster)
            assert set(rows(cluster)) == {"node3", "node4", "node5"}
            holder.check(cluster)
        finally:
            holder.close()


@pytest.mark.parametrize("role", ["newcomer", "all"])
def test_a_join_survives_a_kill(role: str) -> None:
    """Whoever dies when the change is half done: it is done or goes on, and nothing is lost. That a
    leader alone dies is left to the simulator (test_membership.py and every world)."""
    with new_cluster(3) as cluster, ThreadPoolExecutor(4) as pool:
        holder = Holder(cluster, 5)

        async def trouble(act: LockRun) -> None:
            adding = asyncio.to_thread(cluster.add_node)
            added = asyncio.create_task(adding)
            await asyncio.to_thread(until, lambda: "node4" in rows(cluster), "it is recorded")
            killed = {"newcomer": [3], "all": [0, 1, 2, 3]}[role]
            await asyncio.to_thread(lambda: list(pool.map(lambda i: kill(cluster, i), killed)))
            for index in killed:
                if index != 3:
                    await asyncio.to_thread(cluster.restart, index)
            try:
                await added
            except coterie.Unavailable:
                assert 3 in killed  # it was given up, and is taken out again
                assert await asyncio.to_thread(cluster.add_node) == 4
            else:  # it had joined before the kill
                await asyncio.to_thread(cluster.restart, 3)
            await make_progress(act)

        try:
            under_load(cluster, trouble)
            await_settled(cluster)
            assert len([row for row in rows(cluster).values() if row.state == "member"]) == 4
            holder.check(cluster)
        finally:
            holder.close()


def kill(cluster: coterie.LocalCluster, index: int) -> None:
    """Kill a node as soon as it runs."""

    def killed() -> bool:
        try:
            cluster.kill(index)
        except Exception:
            return False
        return True

    until(killed, f"node {index} is killed")


# An operator


@pytest.fixture(scope="module")
def three(cluster: coterie.LocalCluster) -> coterie.LocalCluster:
    """Three nodes whose members do not change."""
    await_settled(cluster)
    return cluster


def typed(cluster: coterie.LocalCluster, directory: Path, *arguments: object) -> tuple[int, str]:
    done = command(
        *arguments, cwd=directory, deadline_s=MOVED_S, COTERIE_ENDPOINTS=",".join(cluster.endpoints)
    )
    assert "Traceback" not in done.stderr
    return done.returncode, done.stdout + done.stderr


def test_status_shows_the_ring(three: coterie.LocalCluster, tmp_path: Path) -> None:
    def status(*options: str) -> str:
        code, reported = typed(three, tmp_path, "status", *options)
        assert code == 0, reported
        return reported

    # A busy node may miss the half second that it has to report the groups it leads.
    reported = until(lambda: "nobody" not in (text := status()) and text, "a leader in each row")
    assert "12 partitions, 3 copies each, are in place" in reported
    lines = reported.splitlines()
    start = next(n for n, line in enumerate(lines) if line.startswith("GROUP  SHOULD HOLD"))
    groups = [line.split() for line in lines[start + 1 : start + 13]]
    assert [int(cells[0]) for cells in groups] == list(range(1, 13))
    for cells in groups:
        assert sorted(cells[1:4]) == sorted(cells[4:7]) == ["node1", "node2", "node3"]
        assert cells[7] in cells[1:4]

    def full_ring() -> dict[str, Any] | None:
        ring = json.loads(status("--json"))["ring"]
        return ring if all(row["leader"] for row in ring["groups"]) else None

    ring = until(full_ring, "a leader of each group")
    assert ring["remaining"] == 0
    assert [row["group"] for row in ring["groups"]] == list(range(1, 13))
    assert all(row["leader"] in row["should_hold"] for row in ring["groups"])


def test_members_are_listed(three: coterie.LocalCluster, tmp_path: Path) -> None:
    code, reported = typed(three, tmp_path, "member", "ls")
    assert code == 0
    assert [line.split()[0] for line in reported.splitlines()] == [
        "NODE",
        "node1",
        "node2",
        "node3",
    ]
    code, reported = typed(three, tmp_path, "member", "ls", "--json")
    found: dict[str, Any] = json.loads(reported)
    assert [row["node"] for row in found["members"]] == ["node1", "node2", "node3"]
    assert all(row["state"] == "member" and row["voter"] for row in found["members"])


def test_a_leadership_is_handed_over(three: coterie.LocalCluster, tmp_path: Path) -> None:
    for group in ("0", "7"):
        first = three.leader(int(group))
        # End at the first leader, or the partition would return to it during a later test.
        for name in (f"node{(first + step) % 3 + 1}" for step in (1, 2, 3)):
            assert typed(three, tmp_path, "leader", "transfer", group, name)[0] == 0
            assert f"node{three.leader(int(group)) + 1}" == name
    other = f"node{(three.leader(0) + 1) % 3 + 1}"
    assert typed(three, tmp_path, "leader", "transfer", other) == (0, f"{other} leads group 0\n")
    code, reported = typed(three, tmp_path, "leader", "transfer", other, "--json")
    assert (code, json.loads(reported)["leader"]) == (0, other)


@pytest.mark.parametrize(
    ("arguments", "reported"),
    [
        (("leader", "transfer", "node9"), "node9"),
        (("leader", "transfer", "zero", "node1"), "a group's number"),
        (("member", "remove", "node9"), "there are node1, node2, node3"),
        (("member", "add", "node4", "somewhere"), "HOST:PORT"),
        (("member", "add", "node 4", "NEW"), "a name is"),
        (("member", "add", "node1", "NEW"), "node1"),
        (("node", "--join", "FIRST"), "--name"),
        (("node", "--name", "n4", "--join", "FIRST", "--bind", "0.0.0.0"), "--advertise"),
        (("node", "--name", "n4", "--join", "FIRST", "--bind", "10.0.0.9"), "--insecure"),
    ],
)
def test_invalid_requests_exit_64(
    three: coterie.LocalCluster, tmp_path: Path, arguments: tuple[str, ...], reported: str
) -> None:
    places = {"FIRST": three.endpoints[0][6:], "NEW": f"127.0.0.1:{free_base(1)}"}
    code, notified = typed(three, tmp_path, *(places.get(word, word) for word in arguments))
    assert code == 64, notified
    assert reported in notified


def test_a_node_that_requires_another_partition_count_is_not_added(
    three: coterie.LocalCluster, tmp_path: Path
) -> None:
    where = ("--join", three.endpoints[0][6:], "--bind", f"127.0.0.1:{free_base(1)}")
    code, reported = typed(three, tmp_path, "node", "--name", "n4", *where, "--partitions", "5")
    assert code == 64 and "this cluster has 12" in reported
    assert "n4" not in rows(three)


def test_waiting_for_an_absent_node_times_out(tmp_path: Path) -> None:
    port = free_base(1)
    address = f"127.0.0.1:{port}"
    with new_cluster(1) as cluster:
        await_settled(cluster)
        code, reported = typed(cluster, tmp_path, "member", "add", "node2", address)
        assert code == 0
        assert (
            f"coterie node --name node2 --join {cluster.endpoints[0][6:]} --bind {address}"
            in reported
        )
        code, reported = typed(
            cluster, tmp_path, "member", "add", "node2", address, "--wait", "--timeout", "0.5"
        )
        assert code == 75
        assert "not connected yet" in reported
        # Nobody waits for it either: the one node goes on alone, and lets it go again.
        assert cluster.leader() == 0
        assert typed(cluster, tmp_path, "member", "remove", "node2", "--wait")[0] == 0
        assert set(rows(cluster)) == {"node1"}


def test_without_a_cluster_it_exits_69(tmp_path: Path) -> None:
    """Each of them looks for one for some seconds; so they look side by side."""
    port = free_base(1)

    def ended(arguments: tuple[str, ...]) -> None:
        done = command(*arguments, cwd=tmp_path, COTERIE_ENDPOINTS=f"tcp://127.0.0.1:{port}")
        assert done.returncode == 69, done.stderr
        assert "coterie status" in done.stderr

    commands = (
        ("member", "ls"),
        ("leader", "transfer", "node1"),
        (
            "node",
            "--name",
            "node4",
            "--join",
            f"127.0.0.1:{port}",
            "--bind",
            f"127.0.0.1:{free_base(1)}",
        ),
    )
    with ThreadPoolExecutor(len(commands)) as pool:
        list(pool.map(ended, commands))


def test_the_first_node_of_a_grown_cluster_is_refilled_on_a_new_disk(tmp_path: Path) -> None:
    port = free_base(3)
    first, *others = (f"127.0.0.1:{port + number}" for number in range(3))

    def start(*flags: str) -> subprocess.Popen[str]:
        return nodes.enter_context(running("node", *flags, "--http-port", 0, cwd=tmp_path))

    def wait_for_members(*names: str) -> None:
        def are_listed() -> bool:
            done = command("member", "ls", "--endpoints", first, cwd=tmp_path)
            return all(name in done.stdout for name in names)

        until(are_listed, f"node1 lists {names}")
        done = command("member", "wait", "--endpoints", first, cwd=tmp_path, deadline_s=MOVED_S)
        assert done.returncode == 0, done.stderr

    with contextlib.ExitStack() as nodes:
        node1 = start("--peers", f"node1={first}", "--data", "disk")
        wait_for_members("node1")
        for name, address in zip(("node2", "node3"), others, strict=True):
            start("--name", name, "--join", first, "--bind", address)
            wait_for_members(name)
        with coterie.Client(first) as client:
            client.queue("jobs").put(b"before")
        node1.kill()
        node1.wait()
        shutil.rmtree(tmp_path / "disk")

        start("--peers", f"node1={first}", "--data", "disk")
        wait_for_members("node1", "node2", "node3")
        with coterie.Client(first) as client:
            assert client.queue("jobs").get(timeout=10).body == b"before"


def test_a_node_joins_a_first_node_that_starts_with_it_and_listens_long(tmp_path: Path) -> None:
    port = free_base(2)
    first, second = f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}"
    node = "node", "--heartbeat", 200, "--election-timeout", "1000-2000", "--http-port", 0
    with (
        running(*node, "--peers", f"node1={first}", cwd=tmp_path),
        running(*node, "--name", "node2", "--join", first, "--bind", second, cwd=tmp_path) as node2,
    ):

        def is_member() -> bool:
            assert node2.poll() is None, (tmp_path / "output").read_text()
            return "node2" in command("member", "ls", "--endpoints", first, cwd=tmp_path).stdout

        until(is_member, "node2 has joined")


def test_a_manually_started_node_joins_and_leaves_a_cluster_of_up(tmp_path: Path) -> None:
    """As docs/membership.md says it: start, join, wait, restart, remove."""
    port = free_base(4)
    fourth = tmp_path / "fourth"
    fourth.mkdir()
    join = ["node", "--name", "node4", "--join", f"127.0.0.1:{port},127.0.0.1:{port + 1}"]
    join += ["--bind", f"127.0.0.1:{port + 3}"]

    def run(*arguments: object) -> subprocess.CompletedProcess[str]:
        where = f"tcp://127.0.0.1:{port}"
        return command(*arguments, cwd=tmp_path, deadline_s=MOVED_S, COTERIE_ENDPOINTS=where)

    def typed(*arguments: object) -> str:
        done = run(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def members() -> dict[str, dict[str, Any]]:
        return {row["node"]: row for row in json.loads(typed("member", "ls", "--json"))["members"]}

    command("up", "--port", port, "--detach", cwd=tmp_path)
    try:
        with running(*join, cwd=fourth) as node:
            until(lambda: members().get("node4", {}).get("voter"), "it votes")
            reported = typed("member", "add", "node4", f"127.0.0.1:{port + 3}", "--wait")
            share = len(members()["node4"]["holds"])
            assert f"node4 has joined and holds its share: {share} partitions" in reported
            assert share >= 6
            node.send_signal(signal.SIGTERM)
            assert node.wait(30) == 0
        # Started again it is the same member, whether or not anybody answers.
        before = members()["node4"]["incarnation"]
        assert (fourth / "coterie-data" / "node4" / "peers").exists()
        with running(*join, cwd=fourth) as node:
            until(lambda: "4 of 4 nodes answer" in run("status").stdout, "it is back")
            assert members()["node4"]["incarnation"] == before
            assert "no longer a member" in typed("member", "remove", "node4", "--wait")
            assert sorted(members()) == ["node1", "node2", "node3"]
            assert typed("lock", "x", "--", "true") == ""
            assert node.wait(30) == 76
        # With the data of a node that was removed it comes to nothing, and says so.
        with running(*join, cwd=fourth) as node:
            assert node.wait(30) == 76
        assert "this node was removed from its cluster" in (fourth / "output").read_text()
        assert sorted(members()) == ["node1", "node2", "node3"]
    finally:
        command("down", cwd=tmp_path)
