"""From the peers' round trips to the warnings of `coterie status`."""

from itertools import permutations

import pytest

from coterie.nodes.admin.diagnosis import round_trips
from coterie.nodes.admin.report import decode_all
from coterie.protocols.placement.balance import choose_leaders, place_evenly
from coterie.protocols.placement.zones import spread
from coterie.protocols.raft.timing.round_trips import WINDOW_S, RoundTrips


def warnings(extra_s, nodes="abc", avoid_leading=(), at=21, silent=""):
    """`extra_s` gives the delay of a pair of nodes in each of 20 seconds."""
    measured = {node: RoundTrips() for node in nodes}
    for second in range(20):
        for node, peer in permutations(nodes, 2):
            measured[node].on_response(peer, second, second + 0.001 + extra_s({node, peer}, second))
    reports = {node: {"raft": {"round_trips": measured[node].status(at)}} for node in nodes}
    reports.pop(silent, None)
    found = round_trips.warnings(decode_all(reports), avoid_leading, {})
    return [reason.message for reason in found]


def distant(pair, second):
    return 0.08 * ("c" in pair)


@pytest.mark.parametrize("nodes", ["abc", "abcd", "abcdef"])
def test_a_distant_node_is_named_unless_it_avoids_leading(nodes):
    assert warnings(distant, nodes) == ["a round trip to c takes 81 ms, and 1.0 ms elsewhere"]
    assert not warnings(distant, nodes, avoid_leading=["c"])


def test_each_node_of_a_distant_zone_is_named():
    found = warnings(lambda pair, _: 0.08 * (len(pair & {"e", "f"}) == 1), "abcdef")
    assert [message.split()[4] for message in found] == ["e", "f"]


def test_one_slow_link_blames_neither_end():
    (message,) = warnings(lambda pair, _: 0.08 * (pair == {"a", "c"}))
    assert "between a and c" in message


def test_packet_loss_is_named_even_on_a_node_that_avoids_leading():
    found = warnings(lambda pair, at: 0.2 * ("c" in pair and at % 5 == 0), avoid_leading=["c"])
    assert found == ["round trips to c often take 200 ms more than usual"]


def test_packet_loss_is_named_even_if_it_keeps_the_node_from_reporting():
    found = warnings(lambda pair, at: 0.2 * ("c" in pair and at % 5 == 0), silent="c")
    assert found == ["round trips to c often take 200 ms more than usual"]


def test_a_difference_within_everybodys_jitter_names_nobody():
    assert not warnings(lambda pair, at: 0.05 * ("c" in pair) + 0.15 * (at % 5 == 0))


def test_even_distances_a_pause_and_old_samples_name_nobody():
    assert not warnings(lambda pair, second: 0.15)
    assert not warnings(lambda pair, second: max(0, 8 - second) * ("c" in pair))
    assert not warnings(distant, at=20 + WINDOW_S)


@pytest.mark.parametrize("avoids", [False, True])
@pytest.mark.parametrize("count", [6, 7, 9, 12, 15, 30])
def test_only_distant_nodes_are_named_though_few_links_are_measured(count, avoids):
    zones = {f"node{n}": "abc"[n % 3] for n in range(count)}
    placement = spread(place_evenly(tuple(zones), 12, 3), list(zones), zones, 3)
    whole_zones = [[node for node in zones if zones[node] == zone] for zone in "abc"]
    for far in (*whole_zones, *([node] for node in zones)):
        avoiding = far if avoids else []
        reports = {node: {"raft": {"round_trips": {}}} for node in zones}
        for leader, *followers in choose_leaders(placement, avoiding):
            for peer in followers:
                time_ms = 80 if leader in far or peer in far else 1
                times = {"median_ms": time_ms, "high_ms": time_ms}
                reports[leader]["raft"]["round_trips"][peer] = times
        found = [one.message for one in round_trips.warnings(decode_all(reports), avoiding, zones)]
        assert bool(found) != avoids, (far, found)
        assert all({*message.split()} & {*far} for message in found), (far, found)


@pytest.mark.parametrize(
    ("times_ms", "avoiding", "named"),
    [([80, 81], "", True), ([80, 81], "ab", False), ([20, 21], "", False), ([80], "", False)],
)
def test_a_distant_node_that_leads_every_partition_is_named(times_ms, avoiding, named):
    peers = {n: {"median_ms": ms, "high_ms": ms} for n, ms in zip("ab", times_ms, strict=False)}
    reports = decode_all({"c": {"raft": {"round_trips": peers}}})
    found = round_trips.warnings(reports, list(avoiding), {})
    expected = ["a round trip to c takes 80 ms or more"] if named else []
    assert [reason.message.split(",")[0] for reason in found] == expected
