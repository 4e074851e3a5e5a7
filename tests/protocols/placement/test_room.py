"""A move begins only if its new node has room, and one that waits holds up no other."""

import pytest

from coterie.protocols.placement.capacity_reports import VALID_S, CapacityReports
from coterie.protocols.placement.machine import Placed
from coterie.protocols.placement.messages import Capacity, Place, RoomReport, Size
from coterie.protocols.placement.occupancy import Lack
from coterie.protocols.placement.planner import MOVING_MAX, plan

ROOMY = Capacity(pool=10_000)


def placed(group, nodes, voters=None):
    members = tuple((node, 1, True) for node in sorted(voters or nodes))
    return Placed(group, tuple(nodes), 1, members)


def reports(rows, sizes, **capacities):
    """Each voter has its partition's size."""
    return {
        node: RoomReport(
            capacity, tuple((row.group, sizes[row.group - 1]) for row in rows if node in row.voters)
        )
        for node, capacity in capacities.items()
    }


def planned(rows, wanted, sizes, dead=(), **capacities):
    found = reports(rows, sizes, **dict.fromkeys("ab", ROOMY) | capacities)
    return plan(tuple(map(tuple, wanted)), rows, dead, found)


@pytest.mark.parametrize(
    ("size", "capacity", "resource"),
    [
        (Size(queues=500, caches=490), Capacity(pool=1_000), "memory"),
        (Size(queues=990), Capacity(pool=9_000, queues=1_000), "memory for queues"),
        (Size(caches=990), Capacity(pool=9_000, caches=1_000), "memory for caches"),
        (Size(disk=990), Capacity(pool=9_000, disk=1_000), "disk space"),
        (Size(caches=90, other=900), Capacity(pool=9_000, memory=1_000), "memory"),
    ],
)
def test_a_move_waits_for_each_kind_of_room(size, capacity, resource):
    found = planned([placed(1, "abc")], ["abd"], [size], dead="c", d=capacity)
    assert found == ([], {1: Lack("d", resource, 101)})


def test_a_waiting_move_holds_up_no_other():
    rows = [placed(group, "abc") for group in range(1, 6)]
    sizes = [Size(caches=2_000)] * 3 + [Size(caches=100)] * 2
    found = planned(rows, ["abd"] * 5, sizes, dead="c", d=Capacity(pool=1_000))
    assert [place.group for place in found.places] == [4, 5] and list(found.waiting) == [1, 2, 3]


def test_moves_that_begin_together_share_the_room():
    rows = [placed(1, "abc"), placed(2, "abc")]
    found = planned(rows, ["abd"] * 2, [Size(caches=500)] * 2, d=Capacity(pool=1_000))
    assert (found.places, list(found.waiting)) == ([Place(1, tuple("abd"))], [2])


def test_a_move_under_way_has_its_room_before_its_data_arrives():
    rows = [placed(1, "abd", voters="abc"), placed(2, "abc")]
    found = planned(rows, ["abd"] * 2, [Size(caches=500)] * 2, d=Capacity(pool=1_000))
    assert (found.places, list(found.waiting)) == ([], [2])


def test_a_new_machine_may_become_as_full_as_the_old_ones():
    same = Capacity(pool=1_000)
    found = planned([placed(1, "abc")], ["abd"], [Size(caches=990)], a=same, b=same, d=same)
    assert found.places == [Place(1, tuple("abd"))]


def with_control(report, size):
    return RoomReport(report.capacity, ((0, Size(other=size)), *report.sizes))


@pytest.mark.parametrize(("control_size", "fits"), [(300, True), (500, False)])
def test_group_0_takes_its_part_of_the_new_node(control_size, fits):
    rows = [placed(1, "abc")]
    found = reports(rows, [Size(other=500)], a=ROOMY, b=ROOMY, d=Capacity(memory=1_000))
    found["d"] = with_control(found["d"], control_size)
    assert bool(plan((tuple("abd"),), rows, "c", found).places) == fits


def test_a_new_machine_replaces_a_full_one_however_each_divides_its_memory():
    rows, same = [placed(1, "abc")], Capacity(memory=1_000)
    found = reports(rows, [Size(other=900)], a=same, b=same, d=same)
    control_sizes = {"a": 150, "b": 150, "d": 300}
    found = {node: with_control(one, control_sizes[node]) for node, one in found.items()}
    assert plan((tuple("abd"),), rows, "c", found).places == [Place(1, tuple("abd"))]


@pytest.mark.parametrize(("mib", "fits"), [(107, True), (95, False)])
def test_a_full_node_is_replaced_by_one_that_finds_slightly_less_memory(mib, fits):
    old, new = Capacity(memory=119 << 20), Capacity(memory=mib << 20)
    found = planned([placed(1, "abc")], ["abd"], [Size(other=120 << 20)], a=old, b=old, d=new)
    assert bool(found.places) == fits


def test_survivors_do_not_lift_each_other_past_their_limits():
    rows = [placed(1, "abc"), placed(2, "abd"), placed(3, "bcd"), placed(4, "acd")]
    sizes = [Size(caches=300), Size(caches=300), Size(caches=300), Size(caches=20)]
    same = dict.fromkeys("abd", Capacity(pool=1_000))
    found = planned(rows, ["abd"] * 4, sizes, "c", **same)
    assert list(found.waiting) == [1, 3, 4]


def test_a_move_that_outgrows_its_room_is_given_up_before_the_node_is_full():
    def places(size):
        rows = [placed(1, "bad", voters="abc")]
        return planned(rows, ["bad"], [Size(caches=size)], "c", d=Capacity(pool=1_000)).places

    assert places(950) == []
    assert places(970) == [Place(1, tuple("bac"))]


def test_nothing_moves_to_a_node_whose_room_is_unknown():
    assert planned([placed(1, "abc")], ["abd"], [Size()]) == ([], {})


def test_a_move_to_a_silent_node_holds_up_no_other():
    rows = [placed(group, "abd", voters="abc") for group in range(1, MOVING_MAX + 1)]
    rows.append(placed(MOVING_MAX + 1, "abc"))
    found = planned(rows, ["abd"] * MOVING_MAX + ["abe"], [Size()] * len(rows), e=ROOMY)
    assert found.places == [Place(MOVING_MAX + 1, tuple("abe"))]


def test_a_report_counts_only_for_a_while():
    room = CapacityReports()
    room.on_report("a", RoomReport(ROOMY, ()), 0.0)
    assert list(room.recent(VALID_S - 0.1)) == ["a"] and not room.recent(VALID_S)
