"""A cycle that was alive when it was frozen is freed in the end."""

import gc
import sys
import weakref

import pytest

from coterie.nodes.server import gc_policy


class Loop:
    now = 0.0

    def time(self):
        return self.now

    def call_later(self, delay, callback):
        self.callback = callback


class Cycle:
    def __init__(self):
        self.itself = self


@pytest.mark.parametrize(
    ("before", "after", "seconds", "freed"),
    [
        (300_000, 315_000, 60, True),
        (300_000, 315_000, 59, False),
        (300_000, 303_000, 60, False),
        (3_000_000, 4_000_000, 86_400, True),
        (3_000_000, 4_000_000, 3_600, False),
        (3_000_000, 3_300_000, 86_400, False),
    ],
)
def test_growth_leads_to_a_full_collection(before, after, seconds, freed, monkeypatch):
    monkeypatch.setattr(gc, "set_threshold", lambda *_: None)
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: before)
    loop = Loop()
    cycle = Cycle()
    reference = weakref.ref(cycle)
    gc_policy.Collector(loop).begin()
    del cycle
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: after)
    loop.now = seconds
    loop.callback()
    assert (reference() is None) == freed
