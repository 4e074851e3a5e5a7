from coterie.clients.core.cache.pacing import GATHER_S, HOLD_S, Pacer


def offer(pacer, count, now=0.0, reading=0):
    for _ in range(count):
        pacer.add(object())
    return len(pacer.take(now, reading=reading))


def test_writes_wait_only_behind_many_others():
    pacer = Pacer()
    assert [offer(pacer, 1) for _ in range(8)] == [1, 1, 1, 1, 0, 0, 0, 4]


def test_stalled_writes_delay_others_once():
    pacer = Pacer()
    assert (offer(pacer, 10), offer(pacer, 1), pacer.deadline()) == (10, 0, HOLD_S)
    assert (offer(pacer, 0, HOLD_S), offer(pacer, 1, HOLD_S), pacer.deadline()) == (1, 1, None)


def gathering():
    """Ten writes wait for ten readers, and none is in flight."""
    pacer = Pacer()
    assert offer(pacer, 1, reading=10) == 1
    pacer.in_flight.clear()
    assert offer(pacer, 10, reading=10) == 0
    return pacer


def test_a_batch_waits_until_most_readers_have_written():
    assert offer(gathering(), 8, reading=2) == 18


def test_a_batch_does_not_wait_for_tasks_that_commit_nothing():
    pacer = gathering()
    for _ in range(10):
        pacer.on_read()
    pacer.add(object(), durable=False)
    assert offer(pacer, 0, reading=10) == 11


def test_a_batch_waits_for_stalled_reads_only_until_its_deadline():
    pacer = gathering()
    assert pacer.deadline() == GATHER_S
    assert offer(pacer, 0, GATHER_S, reading=10) == 10


def test_a_few_writers_never_wait_for_readers():
    pacer = Pacer()
    assert [offer(pacer, 1, reading=60) for _ in range(4)] == [1, 1, 1, 1]
