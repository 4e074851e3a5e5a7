"""What `status`, `member wait` and the dashboard say of members that are silent or dead."""

import asyncio
from contextlib import nullcontext
from itertools import chain, repeat
from unittest.mock import AsyncMock, MagicMock

import pytest
from click.testing import CliRunner

from coterie.__main__ import cli
from coterie.nodes.admin import status as statuses
from coterie.nodes.admin.status import queue_space, round_trip_line, rows, summary, to_json
from coterie.nodes.cli import member_check, members
from coterie.nodes.cli.status import RingView, show_queues
from coterie.nodes.gateway.dashboard.overview import Overview
from coterie.nodes.gateway.dashboard.topics import TopicListing, TopicViews
from coterie.nodes.monitoring.withheld import FEATURES
from coterie.protocols.placement.messages import MemberRow, Ring, RingRow
from coterie.protocols.records import CLUSTER_VERSION
from coterie.protocols.users.rules import NODE
from coterie.protocols.versions import CLUSTER, OLDEST

from support.reports import diagnosis_of, status_of

RING = Ring(1, 3, (RingRow(1, tuple("abc"), tuple((name, True) for name in "abc"), False),), 0)


def cluster(names="abc", *, voters="abc", holders="abc", silent="", dead="", zones=()):
    """The nodes of a cluster with one partition. `a` leads it and group 0."""

    def group(name, members, voters):
        return {
            "role": "leader" if name == "a" else "follower", "leader": "a", "term": 1, "commit": 5,
            "applied": 5, "last_index": 5,
            "members": [{"node": n, "voter": n in voters, "incarnation": 1} for n in members],
        }  # fmt: skip

    def report(name):
        groups = {"0": group(name, names, voters)}
        if name in holders:
            groups["1"] = group(name, holders, holders)
        times = {peer: {"median_ms": 1.0, "high_ms": 1.0} for peer in names if peer != name}
        return {
            "node": name,
            "cluster": 1,
            "placement": {
                "partitions": 1, "moving": [], "nodes": dict.fromkeys(names, "member"),
                "dead": list(dead), "zones": dict(zip(names, zones, strict=False)),
            },
            "raft": {"groups": groups, "round_trips": times},
            "lock": {"held": 1, "waits": 0},
            "queue": {"count": 1, "queues": {name: {"memory_bytes": 1}}},
            "process": {
                "health": [], "disk_full": False, "incarnation": "1", "log_write_ms_p99": 1.0,
                "memory_bytes": 1, "durability": "fsync", "insecure": False, "up_s": 1.0,
            },
        }  # fmt: skip

    return [(name, name, None if name in silent else report(name)) for name in names]


def replaced(**more):
    """`d` has taken the place of `c`."""
    layout = {"voters": "abd", "holders": "abd", "silent": "c", "dead": "c"}
    return cluster("abcd", **layout | more)


def observed(nodes, quorum=True, slow=frozenset()):
    return status_of(nodes, "a" * quorum, quorum, diagnosis_of(nodes, quorum, slow=slow), slow)


def codes(problems):
    return [problem.code for problem in problems]


def rafts(nodes):
    return [report["raft"] for _, _, report in nodes if report]


def ring_view(nodes):
    return RingView(RING, dict(enumerate(observed(nodes).diagnosis.groups)))


def dashboard(status):
    overview = Overview(None, "a", (), "")
    overview._sample = lambda: status
    try:
        return asyncio.run(overview._read())[0][0]
    finally:
        overview.close()


def test_only_copies_that_respond_are_counted():
    assert ring_view(cluster()).summary() == "1 partitions, 3 copies each, are in place"
    view = ring_view(cluster(silent="c"))
    assert view.summary() == "in 1 of 1 partitions, only 2 of 3 copies respond"
    assert "a b c?" in view.as_table()
    assert view.as_json()["groups"][0]["responding"] == ["a", "b"]
    assert dashboard(observed(cluster(silent="c"))).partitions[0].responding == ["a", "b"]


def test_the_table_of_queues_marks_a_silent_replica(capsys):
    queue = {"name": "jobs", "paused": False, "partition": 1, "primary": "a", "replicas": "abc"}
    counts = dict.fromkeys(("ready", "delayed", "leased", "dead"), 0)
    show_queues([queue | counts], ring_view(cluster(silent="c")))
    assert "a b c?" in capsys.readouterr().out


def test_a_node_that_responds_with_an_empty_disk_has_no_copy():
    nodes = cluster()
    nodes[2][2]["process"]["incarnation"] = "2"
    assert "only 2 of 3 copies respond" in ring_view(nodes).summary()


def test_a_silent_node_has_no_round_trip():
    nodes = cluster(silent="c")
    for raft in rafts(nodes):
        raft["round_trips"]["c"] = {"median_ms": 90.0, "high_ms": 90.0}
    status = observed(nodes)
    assert round_trip_line(status) == "round trips to peers: a 1.0 ms, b 1.0 ms"
    assert codes(status.diagnosis.problems) == ["unreachable"]
    assert "slow_link" in codes(observed(nodes, slow=frozenset("c")).diagnosis.problems)


def test_different_stores_are_a_warning():
    nodes = cluster()
    for name, _, report in nodes:
        report["process"]["store"] = {"url": f"redis://{name}"}
    status = observed(nodes)
    assert status.ok and codes(status.diagnosis.problems) == ["store"]


def test_a_silent_node_keeps_its_row_of_queue_space():
    lines = queue_space(observed(cluster(silent="c"))).splitlines()
    assert lines[3].split() == ["c", "-", "-", "-"]


def test_a_queue_is_not_called_the_largest_while_others_are_hidden():
    nodes = cluster()
    assert "largest queue: " in queue_space(observed(nodes))
    assert "largest visible queue: " in queue_space(observed(cluster(silent="a")))
    nodes[1][2]["queue"]["queues"] = {}  # as for a user who may not read it
    assert "largest visible queue: " in queue_space(observed(nodes))


def test_without_a_quorum_no_lock_total_is_known_and_no_loss_is_tolerated():
    assert dashboard(observed(cluster())).totals["lock_held"] == 1
    found = dashboard(observed(cluster(zones="xyz"), quorum=False))
    assert "lock_held" not in found.totals
    assert [zone.loss_tolerated for zone in found.zones] == [False] * 3


def test_zones_that_differ_only_in_case_fail_together():
    found = observed(cluster(zones=["eu-a", "EU-a", "eu-b"])).diagnosis
    tolerated = {zone.name: zone.loss_tolerated for zone in found.zones}
    assert tolerated == {"EU-a": False, "eu-a": False, "eu-b": True}
    assert "EU-a and eu-a differ only in case" in found.problems[0].message
    assert not found.pending


def upgrading(silent=""):
    nodes = cluster(silent=silent)
    for raft in rafts(nodes):
        raft |= {"cluster_version": 10, "versions": {CLUSTER: 10}}
        raft["supported_versions"] = {CLUSTER: 11}
    return observed(nodes)


def test_an_unfinished_upgrade_names_what_it_withholds():
    assert list(FEATURES) == list(range(OLDEST + 1, CLUSTER_VERSION + 1))
    assert f"withheld: {FEATURES[11]}" in summary(upgrading())
    found = dashboard(upgrading()).upgrade
    assert (found.in_force, found.supported, found.waits_for) == (10, 11, "")
    assert found.withheld == FEATURES[11]
    assert dashboard(observed(cluster())).upgrade is None


def test_a_silent_node_is_not_said_to_run_an_old_release():
    status = upgrading(silent="c")
    assert "cluster version 11 waits for a response from c" in summary(status)
    assert to_json(status)["unfinished_upgrade"] is None


@pytest.mark.parametrize("zones", ["", "xyzz"])
@pytest.mark.parametrize(
    ("layout", "groups"), [({"voters": "abc"}, (0,)), ({"holders": "abc"}, (1,))]
)
def test_a_repair_is_pending_while_a_dead_member_votes_or_holds_a_copy(layout, groups, zones):
    found = observed(replaced(zones=zones, **layout)).diagnosis
    (repair,) = [problem for problem in found.pending if problem.code != "not_voter"]
    assert (repair.code, repair.groups, found.tolerates) == ("repairing", groups, 0)


def test_a_vote_in_the_old_half_of_a_joint_configuration_is_pending():
    nodes = replaced()
    for raft in rafts(nodes):
        raft["groups"]["0"]["joint"] = [list("abc"), list("abd")]
    assert codes(observed(nodes).diagnosis.pending) == ["repairing"]


@pytest.mark.parametrize("zones", ["", "xyzz"])
@pytest.mark.parametrize("slow", [frozenset(), frozenset("c")])
def test_a_replaced_member_is_only_a_warning(zones, slow):
    status = observed(replaced(zones=zones), slow=slow)
    found = status.diagnosis
    assert codes(found.problems) == ["dead_member"] and not found.pending
    assert (found.tolerates, found.replicas_ready, found.replicas) == (1, 6, 6)
    assert all(zone.loss_tolerated and "c" not in zone.nodes for zone in found.zones)
    assert "3 of 4 nodes answer, and 1 is dead" in summary(status)
    assert "add a node in its place, and then run: coterie member remove c" in summary(status)
    assert rows(status)[2][2] == "dead"
    assert [node["dead"] for node in to_json(status)["nodes"]] == [False, False, True, False]
    overview = dashboard(status)
    assert overview.verdict == "healthy" and overview.nodes[2].dead


def test_dead_members_get_no_seat_among_five_voters():
    nodes = cluster("abcde", silent="de", dead="de", zones="xyzxy")
    assert observed(nodes).diagnosis.replicas == 6


def test_a_dead_member_that_responds_is_pending_until_it_has_left_the_list():
    status = observed(replaced(silent=""))
    assert codes(status.diagnosis.pending) == ["repairing"] and rows(status)[2][2] == "follower"


def test_a_dead_member_that_is_cut_off_is_not_said_to_have_returned():
    nodes = replaced(silent="")
    own = nodes[2][2]
    own["placement"]["dead"] = []
    own["raft"]["groups"]["0"] |= {"leader": None, "role": "pre-candidate", "applied": 4}
    (problem,) = observed(nodes).diagnosis.pending
    assert "c responds here, but counts as dead" in problem.message
    assert "check the network" in problem.next_step


def test_a_dead_joiner_is_only_a_warning():
    nodes = replaced()
    for _, _, report in nodes:
        if report:
            report["placement"]["nodes"]["c"] = "joining"
    assert codes(observed(nodes).diagnosis.problems) == ["dead_member"]


def test_a_dead_member_holds_up_no_removal():
    nodes = replaced()
    for _, _, report in nodes:
        if report:
            report["placement"]["nodes"]["b"] = "leaving"
    assert codes(observed(nodes).diagnosis.problems) == ["dead_member"]


def test_no_topic_is_missing_for_a_dead_member():
    views = TopicViews(AsyncMock(return_value=observed(replaced())))
    assert asyncio.run(views.page(TopicListing(), NODE)).incomplete == []


@pytest.fixture
def run(monkeypatch):
    """Runs a `member` command against these reports."""

    def invoke(nodes, *arguments):
        observer = MagicMock(**{"sample.return_value": observed(nodes)})
        administration = MagicMock(**{"ring.return_value": RING, "described.return_value": {}})
        administration.members.return_value = [
            MemberRow(name, 1, True, "member", name, "", "", (), (), is_dead=name == "c")
            for name, _, _ in nodes
        ]
        for module in (members, member_check):
            monkeypatch.setattr(module, "Observer", lambda endpoints: nullcontext(observer))
        monkeypatch.setattr(members, "administration", lambda _: nullcontext(administration))
        return CliRunner().invoke(cli, ["member", *arguments])

    return invoke


def test_a_rolling_restart_waits_for_a_repair_and_then_goes_on(run):
    waiting = run(replaced(holders="abc"), "wait", "--timeout=0")
    assert waiting.exit_code == 75 and "c is dead" in waiting.output
    assert run(replaced(), "wait", "--timeout=0").exit_code == 0
    assert run(replaced(), "check", "a", "b", "d", "--all").exit_code == 0
    assert run(replaced(dead=""), "check", "a", "b", "d", "--all").exit_code == 1


def test_member_ls_shows_a_dead_member(run):
    assert run(replaced(), "ls").output.splitlines()[3].split()[:3] == ["c", "c", "dead"]
    assert '"state": "member",\n      "dead": true' in run(replaced(), "ls", "--json").output


def test_ten_dead_members_take_one_sample_and_one_warning(monkeypatch):
    dead = "defghijklm"
    observer = MagicMock()
    observer.sample.return_value = observed(cluster(f"abc{dead}", silent=dead, dead=dead))
    monkeypatch.setattr(statuses, "Observer", lambda *arguments: nullcontext(observer))
    assert codes(statuses.collect(["a"]).diagnosis.problems) == ["dead_member"]
    observer.sample.assert_called_once()


def row_of(entry):
    """A name is a member. In upper case it is dead, and with "+" it is still joining."""
    name = entry[0].lower()
    state = "joining" if "+" in entry else "member"
    return MemberRow(name, 1, True, state, name, "", "", (), (), is_dead=entry[0].isupper())


@pytest.fixture
def wait(monkeypatch):
    """Runs `member wait`. The repair is complete, and each sample brings the next list."""

    def invoke(lists, *arguments, statuses=None):
        rows = [[row_of(entry) for entry in one.split()] for one in lists]
        observer = MagicMock()
        observer.sample.side_effect = statuses or repeat(observed(replaced()))
        administration = MagicMock(**{"ring.return_value": RING})
        administration.members = lambda: rows[: observer.sample.call_count][-1]
        monkeypatch.setattr(members, "Observer", lambda endpoints: nullcontext(observer))
        monkeypatch.setattr(members, "Administration", lambda *_, keys: nullcontext(administration))
        return CliRunner().invoke(cli, ["member", "wait", "--timeout=0", *arguments])

    return invoke


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "plain", "allowing"),
    [
        ("a b C d", "a b C d", 0, 0),
        ("a b c d", "a b C d", 75, 0),
        ("a b c", "a b C d", 0, 0),
        ("a b c d+", "a b C d", 0, 0),
        ("a b c D", "a b C d", 75, 0),  # A member that returns is no new node.
        ("a b c e", "a b C d E", 75, 0),  # One new node replaces only one member.
        ("a b c d", "a b C d E", 75, 0),
        ("a b c+ d", "a b C+ d", 0, 0),
    ],
)
def test_which_dead_members_a_wait_excuses(wait, before, after, plain, allowing):
    assert wait([before, after]).exit_code == plain
    assert wait([before, after], "--allow-dead").exit_code == allowing
    assert wait([before, after], "a", "b", "--allow-dead").exit_code == allowing
    named = wait([before, after], "a", "c", "--allow-dead")
    assert named.exit_code == 75 and "c has not come back" in named.output


@pytest.mark.slow
def test_a_wait_notes_the_members_while_a_partition_is_unavailable(wait):
    outage = replaced()
    for raft in rafts(outage):
        raft["groups"]["1"] |= {"leader": None, "role": "candidate"}
    first = [observed(outage, quorum=False), observed(outage)]
    statuses = chain(first, repeat(observed(replaced())))
    result = wait(["a b c d", "a b c d", "a b C d"], "--timeout=1", statuses=statuses)
    assert result.exit_code == 75 and "c has not come back" in result.output


@pytest.mark.parametrize(("start_s", "is_reported"), [(members.START_S, False), (0, True)])
def test_a_wait_reports_no_outage_while_the_nodes_start(wait, monkeypatch, start_s, is_reported):
    monkeypatch.setattr(members, "START_S", start_s)
    starting = observed(replaced(), quorum=False)
    statuses = chain([starting] * 2, repeat(observed(replaced())))
    result = wait(["a b C d"], "--timeout=5", statuses=statuses)
    assert result.exit_code == 0 and ("data is unavailable" in result.output) == is_reported


def test_a_named_member_that_has_only_just_returned_is_not_ready(wait):
    assert wait(["a b C d", "a b c d"], "c").exit_code == 75


def test_a_named_node_has_time_to_join(wait):
    assert wait(["a b C", "a b C", "a b C d+", "a b C d"], "d", "--timeout=600").exit_code == 0


def test_a_wait_for_a_mistyped_name_fails_before_its_timeout(wait, monkeypatch):
    monkeypatch.setattr(members, "JOIN_S", 0)
    result = wait(["a b C d"], "x", "--timeout=600")
    assert result.exit_code == 64 and "no node 'x'; there are a, b, c, d" in result.output


def test_an_added_node_that_has_died_has_not_joined(run):
    arguments = ("127.0.0.1:7004", "--wait", "--timeout=0")
    assert run(replaced(), "add", "d", *arguments).exit_code == 0
    result = run(replaced(), "add", "c", *arguments)
    assert result.exit_code == 75 and "counts as dead" in result.output
