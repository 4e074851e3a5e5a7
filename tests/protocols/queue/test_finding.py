"""`FindMessages` never leaves out a message that can still be delivered."""

import pytest

from coterie.protocols.queue import messages as m
from coterie.protocols.queue.state.states import ABSENT, state_of
from coterie.protocols.queue.state.table import NO_QUEUE

from support.queue_history import History
from support.queue_partition import Partition


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_only_absent_messages_are_left_out(seed):
    history, left_out = History(seed, 8), 0
    for _ in range(60):
        history.run(3)
        for name, queue in history.partition.table.queues.items():
            ids, store = history.ids[name][-1_000:], queue.store
            found = history.partition.query(m.FindMessages(name, tuple(ids))).ids
            held = {one for one, _ in store.fresh_rows()} | {one.id for one in store.records()}
            assert held & set(ids) <= set(found)
            if not (store.fresh.count or store.aside.fresh_count):
                assert all(state_of(store, one) is not ABSENT for one in found)
            left_out += len(ids) - len(found)
    assert left_out


def test_a_backlog_that_was_set_aside_is_found():
    partition = Partition()
    partition.declare()
    ids = partition.apply(m.Put("q", (m.Row(b"x" * 500),) * 3)).ids
    partition.apply(m.Seal((m.SealPart("q", ()),), 4_096, 1 << 20))
    partition.apply(m.MarkUnreadable(*partition.table.shared.files.uses, (0,)))
    assert not partition.lease() and partition.queue().store.aside.fresh_count == 3
    assert partition.query(m.FindMessages("q", ids)).ids == ids
    partition.apply(m.Purge("q"))
    assert partition.query(m.FindMessages("q", ids)).ids == ()
    assert partition.query(m.FindMessages("other", ids)) == NO_QUEUE
