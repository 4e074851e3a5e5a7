"""Placement with zones and with nodes that avoid leading, through additions and removals."""

import random
from collections import Counter

import pytest

from coterie.protocols.placement.balance import place_evenly
from coterie.protocols.placement.machine import PlacementTable
from coterie.protocols.placement.messages import (
    AddMember,
    CreatePartitions,
    Place,
    RecordLabels,
    RecordMembers,
    RemoveMember,
)
from coterie.protocols.placement.zones import choose_voters
from coterie.protocols.plugin import Moment
from coterie.protocols.records import Member


class Site:
    """A table whose moves finish at once. `zones` is where the nodes really are."""

    def __init__(self, layout, partitions=12):
        self.zones = {f"node{n + 1}": zone for n, zone in enumerate(layout)}
        self.table = PlacementTable()
        self.rows = place_evenly(tuple(self.zones), partitions, 3)
        self.voters = tuple(sorted(self.zones)[:5])
        self.copies = 0
        self.do(CreatePartitions(3, tuple(Member(n, 1, True) for n in self.zones), self.rows))

    def do(self, operation):
        table, before = self.table, (self.voters, *self.rows)
        table.apply(Moment(), operation)
        self.copies += sum(
            len({*new} - {*old}) for old, new in zip(self.rows, table.target(), strict=True)
        )
        self.rows = table.target()
        for group, row in enumerate(self.rows, start=1):
            table.apply(Moment(), Place(group, row))
        if table.has_zones():
            zones = table.zones(table.staying())
            self.voters = choose_voters(self.voters, zones)
            assert choose_voters(self.voters, zones) == self.voters
        if not isinstance(operation, RemoveMember):
            for old, new in zip(before, (self.voters, *self.rows), strict=True):
                assert self.depends_on(new) <= self.depends_on(old), (operation, old, new)

    def label_all(self):
        for node, zone in self.zones.items():
            self.do(RecordLabels(node, zone, False))
        return self

    def report(self):
        self.do(RecordMembers(0, 1, tuple((node, 1, True) for node in self.zones)))

    def add(self, node, zone):
        self.zones[node] = zone
        self.do(AddMember(node, node, node, node))
        self.report()
        self.do(RecordLabels(node, zone, False))

    def remove(self, node):
        self.do(RemoveMember(node))
        del self.zones[node]
        self.report()

    def depends_on(self, voters):
        seats = Counter(self.zones[node] for node in voters)
        return {zone for zone in seats if 2 * seats[zone] >= len(voters)}

    def check(self):
        assert all(len({*row} & {*self.zones}) == 3 for row in self.rows)
        sizes = Counter(self.zones.values())
        if len(sizes) < 3:
            return
        assert not any(map(self.depends_on, (self.voters, *self.rows)))
        assert len(self.voters) == (5 if sum(min(2, n) for n in sizes.values()) >= 5 else 3)
        held = Counter(node for row in self.rows for node in row)
        in_zone = Counter(self.zones[node] for row in self.rows for node in row)
        for node, zone in self.zones.items():
            is_full = in_zone[zone] == len(self.rows)
            rivals = [n for n in self.zones if self.zones[n] == zone or not is_full]
            assert max(held[n] for n in rivals) <= held[node] + 1
        led = Counter(row[0] for row in self.rows)
        assert all(led[row[0]] <= led[node] + 1 for row in self.rows for node in row)


@pytest.mark.slow
@pytest.mark.parametrize("is_even", [True, False])
@pytest.mark.parametrize("count", range(3, 31))
def test_every_group_survives_any_zone_through_additions_and_removals(count, is_even):
    source = random.Random(count)
    names = "abcde"[: source.choice((3, 3, 4, 5))]
    uneven = [*"abc", *source.choices(names, [8, 3, 1, 1, 1][: len(names)], k=count - 3)]
    site = Site((names * count)[:count] if is_even else uneven, source.choice((1, 12, 3 * count)))
    site.label_all().check()
    for step in range(6):
        if len(site.zones) > 3 and source.random() < 0.5:
            site.remove(source.choice(list(site.zones)))
        else:
            site.add(f"new{step}", source.choice(names))
        site.check()


@pytest.mark.parametrize(("count", "partitions"), [(3, 12), (6, 12), (9, 27), (30, 96)])
def test_a_rolling_restart_copies_little_more_than_the_misplaced_replicas(count, partitions):
    site = Site(sorted("abc" * (count // 3)), partitions)
    misplaced = sum(3 - len({site.zones[node] for node in row}) for row in site.rows)
    assert misplaced <= site.label_all().copies <= 1.15 * misplaced


def test_an_addition_copies_only_the_newcomers_share():
    site = Site("abcabc", 24).label_all()
    site.copies = 0
    site.add("node7", "b")
    assert site.copies == sum("node7" in row for row in site.rows) == 8


def test_a_forgotten_zone_moves_nothing_and_a_removal_still_keeps_the_tolerance():
    site = Site("abcabc").label_all()
    before = site.voters, site.rows
    site.do(RecordLabels("node2", "", False))
    assert (site.voters, site.rows) == before
    site.remove("node1")
    site.check()


def test_a_second_zone_never_becomes_necessary():
    site = Site("aaa").label_all()
    for number in range(4, 9):
        site.add(f"node{number}", "b")
    assert all(site.depends_on(row) == {"a"} for row in (site.voters, *site.rows))
    site.add("node9", "c")
    site.check()


def test_without_labels_the_placement_and_the_snapshot_are_the_rings():
    site = Site("abcabc").label_all()
    for node in site.zones:
        site.table.apply(Moment(), RecordLabels(node, "", False))
    assert site.table.target() == Site("abcabc").rows
    assert b"".join(site.table.snapshot())[0] == 0x94  # an array of four


def test_a_snapshot_has_the_labels_and_the_plan():
    site, restored = Site("abcabc").label_all(), PlacementTable()
    site.table.apply(Moment(), RemoveMember("node1"))
    restored.restore(*site.table.snapshot())
    assert (restored.labels, restored.planned) == (site.table.labels, site.table.target())
    assert list(restored.snapshot()) == list(site.table.snapshot())


def test_a_name_that_is_used_again_has_no_old_label():
    site = Site("abca").label_all()
    site.remove("node4")
    site.do(RecordLabels("node4", "a", True))
    assert list(site.table.labels) == ["node1", "node2", "node3"]


@pytest.mark.parametrize("zone", ["", "c"])
def test_the_others_share_the_leaderships_of_a_node_that_avoids_them(zone):
    site = Site("abc").label_all() if zone else Site("abc")
    site.do(RecordLabels("node3", zone, True))
    assert Counter(row[0] for row in site.rows) == {"node1": 6, "node2": 6}
    assert site.copies == 0


def test_a_vacant_seat_goes_to_a_running_node():
    zones = dict(zip("uvwxyz", "aabbcc", strict=True))
    assert choose_voters(tuple("uvwy"), zones, ["z"]) == tuple("uvwyz")
