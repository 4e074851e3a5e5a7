"""When a client tries another way, on a simulated clock."""

import math

import pytest

from coterie.bus.liveness.failover import TICK_S, WAIT_MAX_S, Failover


@pytest.fixture(autouse=True)
def no_jitter(monkeypatch):
    monkeypatch.setattr("coterie.bus.liveness.failover.JITTER", 0)


class Loop:
    """Has room for one timer."""

    now, timer = 0.0, None

    def call_later(self, delay_s, callback):
        assert self.timer is None
        self.timer = (self.now + delay_s, callback)
        return self

    def cancel(self):
        self.timer = None


def attempts(time_left_s, seconds, least_s=0.0):
    loop, times = Loop(), []
    failover = Failover(
        loop, lambda: time_left_s(loop.now), lambda _: times.append(loop.now) or least_s
    )
    failover.start()
    failover.start()
    while loop.timer and loop.timer[0] < seconds:
        (loop.now, callback), loop.timer = loop.timer, None
        callback()
    return times


@pytest.mark.parametrize(("left_s", "count"), [(1, 3), (2, 6), (5, 10), (6.5, 11)])
def test_several_attempts_fit_before_the_deadline(left_s, count):
    times = attempts(lambda now: left_s - now, left_s)
    assert len(times) >= count and times[0] == pytest.approx(left_s / 5, abs=TICK_S / 2)


def test_an_election_ends_before_the_second_attempt_which_opens_a_connection():
    assert attempts(lambda now: 5 - now, 5)[1] > 1.5


def test_a_long_ttl_does_not_delay_the_attempts():
    assert attempts(lambda now: 3600 - now, 10)[1] <= 2.5


def test_a_client_that_always_has_an_urgent_call_backs_off():
    times = attempts(lambda _: 0.1, 100)
    assert len(times) < 25 and times[-1] - times[-2] == WAIT_MAX_S


def test_the_attempts_and_their_timer_end_once_the_node_is_not_needed():
    assert attempts(lambda now: 5 - now if now < 1.5 else math.inf, 100) == [1.0]


def test_two_links_that_fail_together_do_not_stay_in_step(monkeypatch):
    monkeypatch.undo()
    first, second = (attempts(lambda now: 5 - now, 5) for _ in range(2))
    assert set(first).isdisjoint(second)


def test_an_attempt_gets_the_time_that_it_needs():
    assert attempts(lambda now: 5 - now, 6, least_s=2) == [1.0, 3.0, 5.0]
