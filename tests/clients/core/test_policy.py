"""The retry policy's delays, and the timer that retries share."""

import random

from coterie.clients.core.policy import NEVER, RetryPolicy, RetryTimer

DOUBLING = RetryPolicy(1.0, max_s=4.0)


def test_a_delay_doubles_up_to_its_limit() -> None:
    assert [DOUBLING.delay(None, attempt) for attempt in (0, 1, 2, 3, 10_000)] == [1, 2, 4, 4, 4]


def test_a_delay_without_a_limit_does_not_grow() -> None:
    assert RetryPolicy(1.0).delay(None, 5) == 1.0


def test_jitter_spreads_delays_between_its_bounds() -> None:
    policy, source = RetryPolicy(2.0, jitter_from_s=1.0), random.Random(1)
    delays = [policy.delay(source) for _ in range(100)]
    assert 1.0 <= min(delays) < 1.1 and 1.9 < max(delays) <= 2.0


def test_failures_share_a_running_timer_and_the_next_batch_backs_off() -> None:
    timer = RetryTimer()
    timer.start(DOUBLING, None, 0.0)
    timer.start(DOUBLING, None, 0.5)
    assert not timer.expire(0.9)
    assert timer.expire(1.0) and timer.at == NEVER
    timer.start(DOUBLING, None, 1.0)
    assert timer.at == 3.0
    timer.reset()
    timer.start(DOUBLING, None, 1.0)
    assert timer.at == 2.0


def test_advancing_never_postpones_a_timer() -> None:
    timer, source = RetryTimer(), random.Random(1)
    for delay_s in (3.0, 1.0, 2.0):
        timer.advance(RetryPolicy(delay_s), source, 0.0)
    assert timer.at == 1.0
