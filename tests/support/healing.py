"""Brings back the nodes that a test killed, stopped or paused, and waits for leaders."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import coterie
from coterie.nodes.admin.administration import Administration
from coterie.nodes.admin.probe import NodeProbe, located
from coterie.nodes.local.cluster import NodeNotRunning
from coterie.protocols.session.messages import Locate, Located

from support.processes import until


def locate(endpoints: Sequence[str]) -> list[Located]:
    """The `Locate` responses of the nodes; waits for at least one."""
    found: list[Located] = []

    def responded() -> bool:
        with NodeProbe() as requester:
            found.extend(located(requester.request(endpoints, Locate())).values())
        return bool(found)

    until(responded, "a node answers")
    return found


def recorded(endpoints: Sequence[str]) -> Located:
    """One node's response, once it follows a leader and every member's incarnation is recorded."""
    found: list[Located] = []

    def complete() -> bool:
        found[:] = [
            response for response in locate(endpoints) if response.leader and response.members
        ][:1]
        return bool(found) and all(member.incarnation for member in found[0].members)

    until(complete, "all members are recorded")
    return found[0]


def agreed(cluster: coterie.LocalCluster) -> bool:
    """All nodes answer, and follow one leader."""
    responses = locate(cluster.endpoints)
    leaders = {response.leader for response in responses}
    return len(responses) == len(cluster.endpoints) and len(leaders) == 1 and "" not in leaders


def settle_leaders(cluster: coterie.LocalCluster) -> None:
    """Give each partition to its preferred leader, which would otherwise take it back 30 s later.

    Another node wins the first election if the preferred one campaigns before the others are ready.
    """

    def settled() -> bool:
        with suppress(coterie.CoterieError):  # a group has no leader yet, or a transfer is running
            ring, leaders = administration.ring(), administration.leaders()
            displaced = [row for row in ring.groups if leaders.get(row.group) != row.nodes[0]]
            for row in displaced:
                administration.transfer_leadership(row.group, row.nodes[0])
            return bool(ring.groups) and not ring.remaining and not displaced
        return False

    with Administration(cluster.endpoints, keys=cluster.keys) as administration:
        until(settled, "all partitions are at their preferred leaders")


def heal(cluster: coterie.LocalCluster) -> None:
    """Let every node run, and wait until they agree."""

    def one(index: int) -> None:
        try:
            cluster.resume(index)
        except NodeNotRunning:
            cluster.restart(index)

    nodes = range(len(cluster.endpoints))
    with ThreadPoolExecutor(len(nodes)) as pool:
        list(pool.map(one, nodes))
    until(lambda: agreed(cluster), "all nodes agree on a leader again")
