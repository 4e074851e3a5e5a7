"""Near caches at a round trip of 150 ms, both to the home and between the nodes."""

import pytest

from support.cache_harness import CACHE, CacheHarness

STEP_S = 0.015
ONE_WAY, ROUND_TRIP = 5, 10
"""In steps."""


class DistantHarness(CacheHarness):
    def __init__(self, volatile):
        super().__init__(("1", "2"), volatile=volatile)
        self.steps = 0
        self.arrivals = {}
        """By step, each event with the list in which it waits to be run."""

    def step(self):
        port = self.ports[self.term]
        delays = (self.wire, ONE_WAY), (port.reads, ROUND_TRIP), (port.proposals, ROUND_TRIP)
        for kind, (events, delay) in enumerate(delays):
            self.arrivals.setdefault(self.steps + delay, []).extend((kind, e) for e in events)
            events.clear()
        self.steps += 1
        self.tick(STEP_S)
        for kind, event in self.arrivals.pop(self.steps, ()):
            if kind == 0:
                self.wire.append(event)
                self.deliver(-1)
            elif kind == 1:
                self.home.confirmed(event)
            else:
                command, token = event
                token.done(self.log.apply(command, int(self.now * 1e6)))
            self.settle(self.home)
        self.check()

    def advance(self, seconds):
        for _ in range(round(seconds / STEP_S)):
            self.step()


@pytest.fixture(params=[False, True], ids=["durable", "volatile"])
def harness(request):
    return DistantHarness(volatile=request.param)


def test_every_read_of_a_held_line_hits_while_another_key_is_written(harness):
    harness.set(b"v", 1)
    harness.advance(1)
    harness.read("1")
    harness.advance(0.55)  # A first lease also waits for a commit.
    for step in range(300):
        if step % 4 == 0:  # The reader nearly always owes an acknowledgement.
            key = f"other{step // 4 % 15}"
            harness.read("1", key)
            harness.set(b"w", step + 2, f"other{(step // 4 + 8) % 15}")
        assert harness.read("1").value == b"v"
        harness.step()
    assert harness.home.invalidations.counts["acknowledged"] > 30
    assert not harness.home.invalidations.counts["lease_waits"]


def test_most_writes_of_an_owned_line_are_local_and_none_is_lost(harness):
    cacher, local = harness.readers["1"].cacher, []
    for _ in range(300):
        if (CACHE, "k") not in cacher.writes:  # A client holds the write back meanwhile.
            local.append(harness.set_owned("1", b"%d" % len(local)))
        harness.step()
    assert len(local) > 40
    assert all(local[20:]), "only the first grants may come with too little of their lease left"
    harness.advance(1)
    assert harness.home.backend.peek((CACHE, "k")).value == b"%d" % (len(local) - 1)
