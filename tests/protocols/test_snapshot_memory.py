"""A node admits state by the memory that it measures. So a restore must not make that state larger,
and a snapshot must not copy much of it."""

from __future__ import annotations

import gc
import tracemalloc

import pytest

from coterie.protocols.coordination.messages import AcquirePermit, CheckFence, SetEvent, WaitEvent
from coterie.protocols.lock.messages import Acquire, AcquireAll, BeginTransaction
from coterie.protocols.plugin import Failure
from coterie.protocols.replica.restoring import restore

from support.control_group import ControlGroup

ITEMS = 1_000
CLIENT = 1 << 60
CACHED_INTEGERS = 256


def name_of(number):
    return f"orders/{number:0100}"


def one_by_one(plugin, operation_for):
    def fill(send, group):
        for number in range(ITEMS):
            send(plugin, operation_for(name_of(number)))

    return fill


def transactions(send, group):
    for first in range(0, ITEMS, 100):
        owner = send("lock", BeginTransaction()).transaction
        send("lock", AcquireAll(tuple(map(name_of, range(first, first + 100))), owner=owner))


def sessions(send, group):
    for number in range(1, ITEMS):
        group.open(CLIENT + number, name=name_of(number))


FILLS = {
    "locks": one_by_one("lock", Acquire),
    "transactions": transactions,
    "semaphores": one_by_one("coordination", lambda name: AcquirePermit(name, 1, bounded=False)),
    "kept events": one_by_one("coordination", lambda name: SetEvent(name, kept=True)),
    "durable events": one_by_one("coordination", lambda name: SetEvent(name, durable=True)),
    "waits": one_by_one("coordination", WaitEvent),
    "fences": one_by_one("coordination", lambda name: CheckFence(name, CLIENT)),
    "sessions": sessions,
}


def kept_by(action):
    """The result of `action`, and the bytes that it has allocated and not freed."""
    gc.collect()
    tracemalloc.start()
    try:
        result = action()
        gc.collect()
        return result, tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.parametrize("kind", FILLS)
def test_a_snapshot_and_a_restore_take_little_more_than_the_state(kind, monkeypatch):
    group = ControlGroup()
    monkeypatch.setattr(group.replica, "check", lambda: None)
    for client in range(1, CACHED_INTEGERS + 1):
        group.open(client)
    session = group.open(CLIENT)

    def send(plugin, operation):
        result = group.one(plugin, operation, client=CLIENT, session=session)
        assert not isinstance(result, Failure)
        return result

    def fill():
        FILLS[kind](send, group)
        group.log.clear()

    def costs():
        """The bytes of a snapshot that waits to be written, and of the restored state."""
        stream, captured = kept_by(lambda: group.replica.snapshot(1, 0, b""))
        chunks, replica = list(stream), ControlGroup().replica
        return captured, kept_by(lambda: restore(replica, chunks))[1]

    captured_before, restored_before = costs()
    _, state = kept_by(fill)
    captured, restored = costs()
    assert captured - captured_before < 0.17 * state
    assert restored - restored_before < 1.1 * state
