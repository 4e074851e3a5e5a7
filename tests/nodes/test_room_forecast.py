"""`status` and `member remove` tell in advance whether a node's partitions fit elsewhere."""

from contextlib import nullcontext
from unittest.mock import MagicMock

import msgspec
import pytest
from click.testing import CliRunner

from coterie.__main__ import cli
from coterie.nodes.admin.attendance import Attendance
from coterie.nodes.admin.diagnosis import Diagnosis, room
from coterie.nodes.admin.report import decode_all
from coterie.nodes.cli import members
from coterie.nodes.monitoring.reasons import Cause
from coterie.protocols.placement.balance import place_evenly
from coterie.protocols.placement.messages import Capacity, MemberRow, Ring, RoomReport, Size

MIB = 1 << 20
PARTITIONS = 12


def site(names, full, zones="", waiting=()):
    """The reports of nodes with 100 MiB each, which use the share `full` of that."""
    holders = place_evenly(tuple(names), PARTITIONS, 3)
    size = Size(caches=int(full * 100 * MIB * len(names) / 3 / PARTITIONS))

    def report(node):
        sizes = tuple((group, size) for group, nodes in enumerate(holders, 1) if node in nodes)
        own = msgspec.to_builtins(RoomReport(Capacity(pool=100 * MIB), sizes))
        placement = {
            "nodes": dict.fromkeys(names, "member"),
            "zones": dict(zip(names, zones, strict=False)),
            "room": {"report": own, "holders": holders, "waiting": waiting},
        }
        control = {"applied": 1, "term": 1}
        return {"node": node, "placement": placement, "raft": {"groups": {"0": control}}}

    return {node: report(node) for node in names}


def problems_of(reports):
    return room.problems(decode_all(reports))


def test_a_cluster_with_room_has_no_warning():
    assert problems_of(site("abcd", 0.6)) == []


def test_a_cluster_that_could_not_repair_a_loss_says_so():
    (reason,) = problems_of(site("abcd", 0.8))
    assert reason.code == Cause.NO_ROOM_TO_REPAIR
    assert "the loss of a or b or c or d" in str(reason) and "lacks 18.5 MiB of memory" in str(
        reason
    )


def test_three_nodes_repair_nothing_and_so_need_no_room():
    assert problems_of(site("abc", 0.99)) == []


def test_nodes_of_an_older_release_give_no_forecast():
    reports = site("abcd", 0.8)
    for report in reports.values():
        del report["placement"]["room"]
    assert problems_of(reports) == room.Forecast(decode_all(reports)).lacks_without("a") == []


def test_a_waiting_move_names_its_node_and_what_it_lacks():
    (reason,) = problems_of(site("abcd", 0.8, waiting=[[3, "b", "disk space", 5 * MIB]]))
    assert reason.code == Cause.MOVE_WAITS
    assert "b waits for room to copy" in str(reason) and "5.0 MiB of disk space" in str(reason)


@pytest.mark.parametrize(
    ("full", "flags", "is_removed"), [(0.6, [], True), (0.8, [], False), (0.8, ["--force"], True)]
)
def test_a_removal_that_cannot_fit_must_be_forced(monkeypatch, full, flags, is_removed):
    cluster = MagicMock()
    rows = [MemberRow(name, 1, True, "member", "", "", "", (), ()) for name in "abcd"]
    cluster.member.return_value, cluster.members.return_value = rows[0], rows
    cluster.ring.return_value = Ring(1, 3, (), 1)
    cluster.described.return_value = site("abcd", full)
    monkeypatch.setattr(members, "administration", lambda endpoints: nullcontext(cluster))
    result = CliRunner().invoke(cli, ["member", "remove", "a", *flags])
    assert cluster.remove.called == is_removed
    if not is_removed:
        assert result.exit_code == 69 and "b lacks 18.5 MiB of memory" in result.output


@pytest.mark.parametrize(("remaining", "is_complete"), [(1, True), (2, False)])
def test_member_wait_passes_over_a_move_that_has_no_room(remaining, is_complete):
    cluster = MagicMock()
    cluster.members.return_value, cluster.ring.return_value = [], Ring(1, 3, (), remaining)
    problems = problems_of(site("abcd", 0.8, waiting=[[3, "b", "memory", MIB]]))
    found = Diagnosis(*[0] * len(Diagnosis._fields))._replace(problems=problems)
    _, obstacle = members._obstacle(cluster, found, MagicMock(nodes=()), Attendance((), False))
    assert (not obstacle) == is_complete
