"""Hits from many threads while the cacher's own changes lines: nothing breaks, none is lost."""

from __future__ import annotations

import sys
import threading
from collections import deque
from concurrent.futures import ThreadPoolExecutor

import pytest

from coterie.protocols.mesi.cacher.dirty import DirtyLines, OwnedLine
from coterie.protocols.mesi.cacher.eviction import POLICIES, Eviction, Generation, Lease, Line

pytestmark = pytest.mark.slow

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
            assert lru.hits >= 0  # reading it is no hit
        list(lru.by_state())
        assert len(lru.lines) <= 8
    ended.set()
    for thread in threads:
        thread.join()
    assert errors == [] and lru.hits == sum(found) > 0
    assert lease.lines == len(lru.lines)
    lru.check()


def race(first, second, rounds=2_000):
    """Call `first` while another thread keeps calling `second`."""
    ended = threading.Event()

    def repeat():
        while not ended.is_set():
            second()

    with ThreadPoolExecutor(1) as pool:
        repeating = pool.submit(repeat)
        try:
            for _ in range(rounds):
                first()
        finally:
            ended.set()
        repeating.result()


def test_a_write_that_races_with_a_release_is_refused_or_written_back(switching):
    dirty, lease = DirtyLines(None), Lease(1, 1, 1, FOREVER)
    writes = []

    def own():
        line = OwnedLine(("c", "k"), Line(b"", 1, 1, "E", lease, FOREVER, 0.0), dirty)
        line.generation, line.reserved = Generation(0), 100
        writes.append([line, b""])

    def write():
        last = writes[-1]
        value = b"%d" % (int(last[0].value or 0) + 1)
        if last[0].write(value, 0, 0.0):
            last[1] = value

    def release():
        line = writes[-1][0]
        line.release()
        released.append(line.value)
        own()

    released = []
    own()
    race(release, write)
    assert released == [written for _, written in writes[:-1]]


def test_containers_are_copied_in_one_step(switching):
    """The client copies these without a lock."""
    queue, table, members = deque(range(100)), dict.fromkeys(range(100)), set(range(100))

    def change():
        queue.append(queue.popleft())
        table[-1] = members.add(-1)
        del table[-1]
        members.remove(-1)

    def copy():
        for one in queue.copy(), list(table), list(table.values()), list(table.items()):
            assert 99 <= len(one) <= 101
        assert len(list(members)) >= 100

    race(copy, change)
