"""One thread interrupts the other at each bytecode of what callers share with the cacher."""

import itertools
from functools import partial

import pytest

from coterie.protocols.mesi.cacher.dirty import DirtyLines, OwnedLine
from coterie.protocols.mesi.cacher.eviction import COHERENCE, POLICIES, Lease, Line
from coterie.protocols.mesi.cacher.lines import LineTable
from coterie.protocols.plugin import FOREVER

from support.switches import interrupt

NAME = ("cache", "key")


def interleavings(create, one, other):
    """Yield a new state for each point at which one function can interrupt the other."""
    for first, second in ((one, other), (other, one)):
        for step in itertools.count():
            state = create()
            if not interrupt(partial(first, state), partial(second, state), step):
                assert step > 10
                break
            yield state


class Holder:
    """Has one line at time 10."""

    def __init__(self, eviction, owned, lease_until):
        table = LineTable(lambda: 10.0)
        self.lru = table.open("cache", 1, eviction)
        self.dirty = DirtyLines(table)
        self.lease = Lease(1, 1, 1, lease_until)
        self.line = self.version(1)
        if owned:
            self.line = OwnedLine(NAME, self.line, self.dirty)
        self.lru.put(NAME, self.line)
        self.result = None

    def version(self, number):
        return Line(b"clean", number, number, "S", self.lease, FOREVER, 0.0)

    def invalidate(self):
        self.lru.drop(NAME, COHERENCE)

    def replace(self):
        self.lru.put(NAME, self.version(2))

    def evict(self):
        self.lru.put(("cache", "other"), self.version(2))

    def clear(self):
        self.lru.invalidate("cache", 1, 2)

    def clear_and_sweep(self):
        self.clear()
        self.lru.sweep(10)

    def flush(self):
        self.dirty.release_all(keep=True)


REMOVALS = [Holder.invalidate, Holder.replace, Holder.evict, Holder.clear, Holder.clear_and_sweep]


@pytest.mark.slow
@pytest.mark.parametrize("eviction", POLICIES)
@pytest.mark.parametrize("owned", [False, True])
@pytest.mark.parametrize("method", ["hit", "hit_bounded"])
@pytest.mark.parametrize("remove", REMOVALS)
def test_a_renewal_does_not_revive_a_removed_line(eviction, owned, method, remove):
    def read(holder):
        holder.result = getattr(holder.lru, method)(NAME)

    def renew(holder):
        remove(holder)
        holder.lease.until = 11.0

    for holder in interleavings(partial(Holder, eviction, owned, 5.0), read, renew):
        assert holder.result is not holder.line
        holder.lru.check()


@pytest.mark.parametrize("release", [*REMOVALS, Holder.flush])
def test_a_local_write_is_refused_or_written_back(release):
    def write(holder):
        holder.result = holder.line.write(b"dirty", 0, 10.0)

    for holder in interleavings(partial(Holder, "lru", True, 11.0), write, release):
        if holder.dirty.flush_at < FOREVER:
            holder.flush()
        unsent = [pending.line.value for pending in holder.dirty.unsent.values()]
        assert unsent == ([b"dirty"] if holder.result else [])


def test_closing_leaves_no_local_write_behind():
    def write(holder):
        holder.result = holder.line.write(b"dirty", 0, 10.0)

    def close(holder):
        holder.dirty.close(["cache"])

    for holder in interleavings(partial(Holder, "lru", True, 11.0), write, close):
        assert list(holder.dirty.unsent) == ([NAME] if holder.result else [])
