"""Hits from many threads while the cacher's own changes lines: nothing breaks, none is lost."""

from __future__ import annotations

import sys
import threading

import pytest

from coterie.protocols.mesi.eviction import POLICIES, Eviction, Lease, Line

FOREVER = float("inf")


@pytest.fixture
def switching() -> object:
    """Threads take turns as often as the interpreter allows."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(before)


@pytest.mark.parametrize("eviction", POLICIES)
def test_hits_add_up_and_nothing_breaks(switching: object, eviction: Eviction) -> None:
    lru, lease = POLICIES[eviction](8, lambda: 0.0), Lease(1, 1, 1, FOREVER)
    ended = threading.Event()
    found = [0] * 6
    errors: list[BaseException] = []

    def read(place: int) -> None:
        try:
            while not ended.is_set():
                for number in range(16):
                    found[place] += lru.hit(("c", f"k{number}")) is not None
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=read, args=(place,)) for place in range(len(found))]
    for thread in threads:
        thread.start()
    for number in range(20_000):
        name = ("c", f"k{number % 16}")
        lru.put(name, Line(b"v", number, number, "S", lease, FOREVER, 0.0))
        if number % 5 == 0:
            lru.drop(name, "coherence")
        list(lru.by_state())
        assert len(lru.lines) <= 8
    ended.set()
    for thread in threads:
        thread.join()
    assert errors == [] and lru.hits == sum(found) > 0
    assert lease.lines == len(lru.lines)
    lru.check()
