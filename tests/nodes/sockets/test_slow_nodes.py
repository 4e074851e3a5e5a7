"""Nodes and `coterie status` tell a paused process from one that has ended."""

from __future__ import annotations

import pytest

from coterie.nodes.admin.probe import NodeProbe
from coterie.nodes.admin.status import COLUMNS, Observer, rows, summary, to_json
from coterie.protocols.session.messages import Locate

from support.clusters import new_cluster
from support.processes import until

pytestmark = pytest.mark.slow

PAUSE_S = 0.6
"""Two election timeouts."""


def test_short_pauses_lose_no_volatile_value_and_a_hung_leader_is_replaced():
    values = {f"k{number}": b"v" for number in range(100)}
    with new_cluster() as cluster, cluster.client() as client, NodeProbe() as probe:
        cache = client.cache("pages", durable=False)
        cache.set_many(values)
        for paused in ([0], [1, 2], [0, 1, 2]):
            # A probe would wait longer on a new connection.
            until(lambda: len(probe.request(cluster.endpoints, Locate())) == 3, "all responses")
            for index in paused:
                cluster.pause(index)
            # The pause lasts until a probe reports these nodes as slow.
            endpoints = [cluster.endpoints[index] for index in paused]
            probe.request(endpoints, Locate(), timeout_s=PAUSE_S)
            assert set(probe.slow) == set(endpoints)
            for index in paused:
                cluster.resume(index)
            assert cache.get_many(list(values)) == values
        hung = cluster.leader()
        cluster.pause(hung)
        with client.lock("l"):
            assert cluster.leader() != hung


def test_status_shows_a_paused_node_as_slow_and_a_killed_one_as_silent():
    with new_cluster() as cluster, Observer(cluster.endpoints) as observer:
        assert not observer.sample().slow
        cluster.pause(1)
        cluster.kill(2)
        for _ in ("on the old connections", "on new ones"):
            status = observer.sample(read=False)
            assert [row[COLUMNS.index("ROLE")] for row in rows(status)][1:] == ["slow", "silent"]
        assert [node["slow"] for node in to_json(status)["nodes"]] == [False, True, False]
        assert "node2 does not answer in time, but accepts connections" in summary(status)
        until(lambda: "no quorum" in summary(observer.sample(read=False)), "no leader")
        status = observer.sample(read=False)
        assert "node3 does not answer\n  next: start it on its data" in summary(status)
        assert "member remove" not in summary(status), "that needs a majority"
        cluster.kill(0)
        assert "no node answers in time" in summary(observer.sample(read=False))
