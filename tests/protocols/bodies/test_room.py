"""How much of the disk a replica's copies and compactions may take."""

from __future__ import annotations

import pytest

from coterie.protocols.raft.consensus.messages import AppendEntries
from coterie.protocols.replica.room import Room

from support.body_cluster import (
    FILE,
    GROUP,
    REVIEWS_S,
    Cluster,
    named,
)


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def test_a_compaction_needs_room_and_is_paced(cluster):
    bodies = cluster.store("n1")
    bodies.room = Room(free=2 * FILE)
    assert not bodies.admit_compaction(FILE)
    bodies.room = Room(free=8 * FILE)
    assert bodies.admit_compaction(FILE)
    assert not bodies.admit_compaction(FILE)


def test_a_voter_takes_back_the_room_that_it_has_freed(cluster):
    [first] = cluster.create()
    cluster.store("n2").room = Room(ceiling=0)
    cluster.cut = lambda packet: packet.to == "n2"
    successors = cluster.apply(f"replace {first}")
    cluster.cut = lambda _: False
    cluster.advance(REVIEWS_S)
    assert cluster.files("n2") == successors


@pytest.mark.parametrize("room", [Room(limit=2 * FILE), Room(ceiling=2 * FILE)])
def test_a_learner_copies_nothing_until_everything_fits(room):
    cluster = Cluster(4, learners=["n4"])
    first, *rest = cluster.fall_behind("n4", 3)
    cluster.restart("n4")
    bodies = cluster.store("n4")
    bodies.room = room
    cluster.advance(3)
    assert cluster.files("n4") == [] and bodies.lacking_room(GROUP) == FILE
    cluster.remove(first)
    cluster.advance(3)
    assert cluster.files("n4") == rest


def test_a_voter_exceeds_its_room_only_for_files_whose_commit_may_rely_on_it(cluster):
    bodies = cluster.store("n2")
    bodies.room = Room(ceiling=FILE)
    cluster.cut = lambda packet: packet.to == "n2" and type(packet.message) is AppendEntries
    missed = cluster.create(2) + cluster.create()
    cluster.cut = lambda _: False
    cluster.advance(1)
    assert cluster.files("n2") == missed[:1]
    cluster.crash("n3")
    needed = cluster.create()
    assert cluster.files("n2") == missed[:1] + needed
    bodies.room = Room()
    cluster.advance(3)
    assert cluster.files("n2") == missed + needed


def wait_for_room(cluster):
    """Leave n3 with one file, and without room for three others. Return all their numbers."""
    numbers = cluster.create() + cluster.fall_behind("n3", 3)
    cluster.restart("n3")
    cluster.store("n3").room = Room(ceiling=2 * FILE)
    cluster.advance(3)
    assert not cluster.store("n3").may_copy(GROUP)
    return numbers


def test_a_damaged_file_is_repaired_while_a_copy_waits_for_room():
    cluster = Cluster()
    held, *_ = wait_for_room(cluster)
    cluster.damage("n3", held, 1)
    cluster.read_file("n3", held)
    cluster.advance(3)
    assert cluster.is_intact("n3", held)
    assert cluster.files("n3") == [held]


def test_a_file_that_is_put_back_is_noticed_while_a_copy_waits_for_room():
    cluster = Cluster()
    held, put_back, *rest = wait_for_room(cluster)
    cluster.disks["n3"].bodies[named(put_back)] = cluster.disks["n1"].bodies[named(put_back)]
    cluster.advance(3)
    assert sorted(file.number for file in cluster.store("n3").missing(GROUP)) == rest
    assert cluster.files("n3") == [held, put_back]
