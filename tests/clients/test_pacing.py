from coterie.clients.core.pacing import HOLD_S, Pacer


def offer(pacer, count, now=0.0):
    pacer.held += [object() for _ in range(count)]
    return len(pacer.take(now))


def test_writes_wait_only_behind_many_others():
    pacer = Pacer()
    assert [offer(pacer, 1) for _ in range(8)] == [1, 1, 1, 1, 0, 0, 0, 4]


def test_stalled_writes_delay_others_once():
    pacer = Pacer()
    assert (offer(pacer, 10), offer(pacer, 1), pacer.deadline()) == (10, 0, HOLD_S)
    assert (offer(pacer, 0, HOLD_S), offer(pacer, 1, HOLD_S), pacer.deadline()) == (1, 1, None)
