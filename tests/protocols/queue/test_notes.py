"""The long texts of dead letters go to disk, and read as they did from memory."""

import random

import pytest

from coterie.protocols.queue.messages import (
    NACK,
    REJECTED,
    CountCauses,
    DeleteQueue,
    Discard,
    MarkUnreadable,
    Peek,
    Purge,
    Redrive,
    Settle,
    Settlement,
)
from coterie.protocols.queue.state import peeking

from support.backlog_leader import Leader
from support.queue_leader import come
from support.queue_partition import Partition

LONG = "x" * 300
DEAD = Peek("q", 1_000, dead=True)


def with_dead_letters(reasons, verb=REJECTED, version=7, body=b"body"):
    """Their bodies are on disk before they die."""
    partition = Partition()
    partition.moment.cluster_version = version
    partition.declare(max_deliveries=1)
    partition.put(*[body] * len(reasons))
    partition.apply(partition.sealing())
    for reason in reasons:
        (held,) = partition.lease()
        partition.settle_all([Settlement(held.id, held.token, verb, 0, reason)])
    return partition


@pytest.mark.parametrize("body", [b"", bytes(40_000)], ids=len)
@pytest.mark.parametrize("verb", [NACK, REJECTED])
def test_a_note_changes_no_result(verb, body):
    heads = ["", ": ", "Error: ", "rejected: ", "é" * 70 + ": ", "a" * 119 + ": "]
    tails = ["", "short", LONG, "€" * 1_200, f"a: {LONG}"]
    reasons = [head + tail for head in heads for tail in tails]
    old, new = (with_dead_letters(reasons, verb, version, body) for version in (6, 7))
    assert new.queue().store.notes and not old.queue().store.notes
    for _ in range(2):
        for replica in (new, new.twin()):
            assert replica.peek(DEAD) == old.peek(DEAD)
            assert replica.query(CountCauses("q")) == old.query(CountCauses("q"))
            assert list(replica.table.snapshot()) == list(new.table.snapshot())
            replica.table.check()
        new.apply(new.sealing())


@pytest.mark.parametrize("verb", [NACK, REJECTED])
def test_distinct_reasons_take_neither_memory_nor_room_in_snapshots(verb):
    draw = random.Random(1).randbytes
    partition = with_dead_letters([f"Error: {draw(450).hex()}" for _ in range(512)], verb)
    partition.apply(partition.sealing())
    assert partition.table.shared.memory < 512 * 100
    assert sum(map(len, partition.table.snapshot())) < 512 * 150


@pytest.mark.parametrize("way", ["discard", "redrive", "purge", "delete"])
def test_a_note_goes_with_its_dead_letter(way):
    partition = with_dead_letters([LONG] * 3)
    partition.apply(partition.sealing())
    operations = {
        "discard": [Discard("q", tuple(partition.queue().store.dead))],
        "redrive": [Redrive("q"), Purge("q")],
        "purge": [Purge("q", dead=True)],
        "delete": [DeleteQueue("q")],
    }
    for operation in operations[way]:
        partition.apply(operation)
    partition.table.free_all()
    assert not partition.table.shared.memory and not partition.table.files_in_use()


def test_an_unreadable_note_hides_no_dead_letter():
    partition = with_dead_letters([f"too big: {LONG}"])
    partition.apply(partition.sealing())
    partition.apply(MarkUnreadable(partition.moment.number, (0,)))
    (letter,) = partition.peek(DEAD).messages
    assert (letter.body, letter.reason) == (b"body", "too big: ")


def test_a_leader_seals_notes_and_reads_them_back():
    env = Leader()
    env.put(*[b"x"] * 20)
    come(env, credit=20, waiting=20)
    env.finish_reads()
    store = env.table.queues["q"].store
    rows = [Settlement(r.id, r.token, REJECTED, 0, f"{LONG}{r.id}") for r in store.leased.values()]
    env.request(Settle("q", tuple(rows)))
    env.rest()
    assert len(store.notes) == 20 and not store.usage.resident
    env.send(DEAD)
    env.turn()
    env.finish_reads()
    (peeked,) = env.port.responded()
    assert [letter.reason for letter in peeked.messages] == [row.reason for row in rows]


def test_notes_count_towards_the_size_of_a_peek(monkeypatch):
    monkeypatch.setattr(peeking, "PEEK_BYTES", 1_000)
    assert len(with_dead_letters([LONG] * 5).peek(DEAD).messages) == 3
