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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "after", "seconds", "freed"),
    [
        (300_000, 315_000, 60, True),
        (300_000, 315_000, 59, False),
        (300_000, 303_000, 60, False),
        (3_000_000, 4_000_000, 86_400, True),
        (3_000_000, 4_000_000, 3_600, False),
        (3_000_000, 3_300_000, 86_400, False),
        (0, 0, 86_400, True),
        (0, 0, 3_600, False),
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


def test_what_survives_an_automatic_collection_is_not_scanned_again():
    loop = Loop()
    thresholds = gc.get_threshold()
    try:
        gc_policy.Collector(loop).begin()
        before = gc_policy._collections()
        loop.callback()
        assert gc_policy._collections() == before, "an idle node collects nothing"
        survivors = []
        while gc_policy._collections() == before:
            survivors += [Cycle() for _ in range(gc_policy.YOUNG)]
        garbage = weakref.ref(Cycle())
        loop.callback()
        assert garbage() is None and not any(type(one) is Cycle for one in gc.get_objects())
    finally:
        gc.set_threshold(*thresholds)


def test_allocated_blocks_follow_the_heap():
    before = sys.getallocatedblocks()
    objects = [Cycle() for _ in range(20_000)]
    assert sys.getallocatedblocks() - before > len(objects) / 2
