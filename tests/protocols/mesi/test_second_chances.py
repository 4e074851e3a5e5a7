"""A durable cache with `max_bytes` keeps the keys that are read."""

import pytest

from coterie.protocols.features import SECOND_CHANCES
from coterie.protocols.mesi.home import second_chances
from coterie.protocols.mesi.messages import Configure, Delete, MarkUsed, Set
from coterie.protocols.mesi.state.machine import CacheMachine

from support.cache_harness import CACHE, CacheHarness

VALUE = bytes(700)
ROWS = 20
"""About so many values fit."""


class Site(CacheHarness):
    """The client "1" writes through its near cache, which has room for all keys."""

    def __init__(self, **options):
        self.marked = []
        super().__init__(("1", "2"), **options)
        self.log.machine.apply(self.log.moment, Configure(CACHE, True, ROWS * 1_000, 1))
        self.sequence = 0
        self.read("1", "absent")  # A writer keeps its values only once it has a lease.
        self.run()

    def commit(self):
        operations = [command.operations[0] for command, _ in self.home.port.proposals]
        kinds = list(map(type, operations))
        assert MarkUsed not in kinds or Set in kinds[kinds.index(MarkUsed) :]
        self.marked += [one.keys for one in operations if type(one) is MarkUsed]
        super().commit()

    def write(self, key, value=VALUE):
        self.sequence += 1
        self.write_near("1", Set(CACHE, key, value), self.sequence)
        self.run()

    def use(self, reader, key):
        if reader == "home":
            assert self.read_at_home(self.term, key)
        else:
            self.read(reader, key)
            self.run()

    @property
    def table(self):
        return self.log.machine.tables[CACHE]


@pytest.mark.parametrize("reader", ["home", "1", "2"], ids=["home", "writer", "near"])
@pytest.mark.parametrize("reads_back", [False, True])
@pytest.mark.parametrize("every", [1, ROWS // 4])
def test_a_key_that_is_read_stays(reader, reads_back, every):
    site = Site()
    site.write("hot")
    site.write("cold")
    for number in range(5 * ROWS):
        if number % every == 0:
            site.use(reader, "hot")
        site.write(f"page{number}")
        if reads_back:  # as Django's `get_or_set` does
            site.use(reader, f"page{number}")
        assert "hot" in site.table.rows
        site.log.machine.check()
    assert "cold" not in site.table.rows and "page0" not in site.table.rows
    assert set(site.marked) == {("hot",)} and len(site.marked) <= 12
    assert site.home.counts["fetches"] <= 14 + reads_back * 5 * ROWS


def test_a_key_goes_once_it_is_no_longer_read():
    site = Site()
    site.write("hot")
    for number in range(4 * ROWS):
        if number < 2 * ROWS:
            site.use("2", "hot")
        site.write(f"page{number}")
    assert "hot" not in site.table.rows


def test_reads_propose_nothing():
    site = Site()
    for number in range(ROWS):
        site.write(f"page{number}")
    applied = site.log.moment.number
    for key in list(site.table.rows) * 3:
        site.use("1", key)
        site.tick(0.001)
    assert site.table.candidates.read and site.log.moment.number == applied


def test_a_cache_with_room_revokes_no_line():
    site = Site()
    site.write("hot")
    for _ in range(3 * ROWS):
        site.write("counter")
        assert site.read("1", "hot")
    assert site.table.candidates is None


def test_a_write_revokes_few_lines_even_if_all_keys_are_in_use():
    site = Site()
    for number in range(ROWS - 2):
        site.write(f"page{number}")
    for _ in range(10):
        for key in list(site.table.rows):
            site.use("1", key)
        fetches = site.home.counts["fetches"]
        site.write("counter", b"1")
    assert fetches and max(map(len, site.marked[-5:])) <= second_chances.PACE


def test_a_refused_mark_is_proposed_again():
    site = Site()
    site.write("hot")
    for number in range(ROWS // 2 + 1):
        site.write(f"page{number}")
    site.use("2", "hot")
    site.set(VALUE, 1, "refused")
    site.deliver()
    site.refuse_proposals()
    for number in range(ROWS // 2 + 2):
        site.write(f"later{number}")
    assert "hot" in site.table.rows and "page0" not in site.table.rows


def test_candidates_are_bounded_and_are_no_state(monkeypatch):
    monkeypatch.setattr(second_chances, "CANDIDATES_MAX", 5)
    monkeypatch.setattr(second_chances, "MARKED_MAX", 2)
    site = Site()
    for number in range(ROWS - 2):
        site.write(f"page{number}")
    before = list(site.log.machine.snapshot())
    for key in list(site.table.rows):
        site.use("home", key)
    assert len(site.table.candidates.read) == 5 and list(site.log.machine.snapshot()) == before
    site.request(Delete(CACHE, "page0"), 1)
    site.run()
    site.write("new")
    assert site.marked == [("page1", "page2")]
    copy = CacheMachine()
    for chunk in site.log.machine.snapshot():
        copy.restore(chunk)
    assert list(copy.tables[CACHE].rows)[-3:] == ["page1", "page2", "new"]
    site.log.machine.check()


def test_an_unfinished_upgrade_marks_nothing():
    site = Site(version=SECOND_CHANCES - 1)
    site.write("hot")
    for number in range(ROWS + 1):
        site.home.read_now(CACHE, "hot", site.now)
        site.write(f"page{number}")
    assert not site.marked and "hot" not in site.table.rows
