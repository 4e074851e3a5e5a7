"""TTL reads and listings at one home, and the client's cursor over a prefix."""

import random

import pytest

from coterie.clients.core.cache.key_cursor import FIRST_PAGE_KEYS, KeyCursor
from coterie.protocols.errors import STORE_FAULT, Code
from coterie.protocols.mesi.home.home import TOO_MANY_READS
from coterie.protocols.mesi.messages import (
    MOVING,
    READS_MAX,
    REFUSED,
    UNDECIDED,
    CheckCount,
    Count,
    GetTtl,
    KeyList,
    ListKeys,
    Set,
    Ttl,
)
from coterie.protocols.mesi.state.machine import CacheMachine
from coterie.protocols.mesi.timing import HOME_LEASE_S, TAKEOVER_S
from coterie.protocols.mesi.validation import validate
from coterie.protocols.plugin import Moment, Request

from support.cache_harness import CACHE, GROUP, CacheHarness

SECOND = 1_000_000
READER = 7
BACKENDS = {"embedded": {}, "external": {"external": True}, "volatile": {"volatile": True}}


class Queries:
    """Sends queries to a harness's home, and records `responses` as (sequence, result)."""

    def __init__(self, **backend):
        self.harness = harness = CacheHarness(("1", "2"), **backend)
        self.responses = []
        responded = harness.responded
        harness.responded = lambda client, *response: (
            self.responses.append(response) if client == READER else responded(client, *response)
        )

    def send(self, query, sequence=1):
        request = Request("mesi", READER, 0, GROUP, 0, 0, [sequence], [query], "route")
        self.harness.home.query(request, 0)
        self.harness.home.flush()
        self.harness.settle(self.harness.home)

    def result(self):
        self.harness.run()
        ((_, result),) = self.responses
        self.responses.clear()
        return result


@pytest.fixture(params=BACKENDS.values(), ids=BACKENDS)
def home(request):
    return Queries(**request.param)


def test_a_check_refuses_a_count_until_its_window_has_room(home):
    count = Count(CACHE, "k", maximum=1, ttl_us=8 * SECOND, kind=MOVING)
    home.harness.request(count, 1)
    home.harness.run()
    for seconds, outcome in ((7, REFUSED), (2, UNDECIDED)):
        home.harness.now += seconds
        home.send(CheckCount(count))
        assert home.result().outcome == outcome
    assert not home.harness.home.directory.holders


def test_a_ttl_counts_down_and_grants_no_line(home):
    home.send(GetTtl(CACHE, "k"))
    assert home.result() == Ttl(0, -1)
    home.harness.request(Set(CACHE, "k", b"v", 10 * SECOND), 1)
    home.harness.run()
    home.harness.now += 4
    home.send(GetTtl(CACHE, "k"))
    assert home.result() == Ttl(home.harness.results[99, 1].version, pytest.approx(6 * SECOND))
    assert not home.harness.home.directory.holders


def test_a_ttl_read_recalls_a_dirty_line(home):
    harness = home.harness
    harness.set_owned("1", b"1")
    harness.run()
    assert harness.readers["1"].lru.lines[CACHE, "k"].write(b"2", 10 * SECOND, harness.now)
    home.send(GetTtl(CACHE, "k"))
    assert home.result().ttl_us == pytest.approx(10 * SECOND)


def block_key(harness):
    """Start a write that waits for a holder, which still serves the key as absent."""
    harness.read("1")
    harness.run()
    harness.cut_off = ("1",)
    harness.request(Set(CACHE, "k", b"v", 10 * SECOND), 1)
    harness.run()


def test_ttl_reads_wait_for_a_write_and_a_retry_replaces_its_original(home):
    block_key(home.harness)
    for sequence in (1, 2, 1):
        home.send(GetTtl(CACHE, "k"), sequence)
    home.harness.run()
    assert not home.responses
    home.harness.tick(2 * HOME_LEASE_S)
    home.harness.run()
    assert [(sequence, ttl.ttl_us > 0) for sequence, ttl in home.responses] == [(1, 1), (2, 1)]


def test_waiting_ttl_reads_are_bounded(home, monkeypatch):
    block_key(home.harness)
    monkeypatch.setattr("coterie.protocols.mesi.home.home.FETCHES_MAX", 1)
    for sequence in (1, 2):
        home.send(GetTtl(CACHE, "k"), sequence)
    assert home.result() == TOO_MANY_READS


def test_a_ttl_read_needs_a_confirmed_home_whose_predecessor_has_no_leases(home):
    home.harness.elect()
    home.send(GetTtl(CACHE, "k"))
    home.harness.run()
    home.harness.tick(TAKEOVER_S)
    assert not home.responses
    assert home.result() == Ttl(0, -1)


def test_a_ttl_read_is_retried_while_the_store_fails():
    home = Queries(external=True)
    home.send(GetTtl(CACHE, "k"))
    home.harness.confirm()
    home.harness.execute(unsure=True)
    failure = home.result()
    assert (failure.code, failure.detail) == (Code.BUSY, (STORE_FAULT,))


def test_a_ttl_read_needs_valid_names():
    assert validate(GetTtl(CACHE, "")).code is validate(GetTtl("", "k")).code is Code.BAD_NAME


@pytest.mark.parametrize("volatile", [False, True])
def test_a_listing_passes_expired_keys_one_step_per_turn(volatile, monkeypatch):
    monkeypatch.setattr("coterie.protocols.mesi.state.machine.STEP", 2)
    home = Queries(volatile=volatile)
    harness = home.harness
    harness.log.machine._moment = harness.log.moment
    for number in range(8):
        harness.request(Set(CACHE, f"k{number}", b"", 1000 * (number not in (4, 7))), number)
    harness.home.read_barrier(lambda confirmed: None)  # so that the listing needs no round
    harness.run()
    harness.now += 0.01
    harness.log.moment.time_us += 10_000
    home.send(ListKeys(CACHE))
    harness.run()
    for _ in range(2):
        assert not home.responses and harness.home.deadline() <= harness.now
        harness.tick(0)
    assert home.result() == KeyList(("k4",), True)


def machine_with(keys):
    machine = CacheMachine()
    for number, key in enumerate(keys):
        machine.apply(Moment(number + 1), Set(CACHE, key, b""))
    return machine


def list_prefix(machine, prefix):
    """Return the keys with a prefix in one partition, and the sizes of the pages."""
    cursor, keys, sizes = KeyCursor(CACHE, prefix), [], []
    while cursor.group == 1:
        cursor.request.after.encode()  # It must be valid on the wire.
        page = machine.list_keys(cursor.request)
        keys += cursor.advance(page)
        sizes.append(len(page.keys))
    return keys, sizes


def test_the_cursor_finds_exactly_the_keys_with_a_prefix(monkeypatch):
    monkeypatch.setattr("coterie.clients.core.cache.key_cursor.FIRST_PAGE_KEYS", 1)
    letters, source = " !ab\xa0\ud7ff\ue000\U0010fffe\U0010ffff", random.Random(1)
    keys = {"".join(source.choices(letters, k=source.randint(1, 4))) for _ in range(1_000)}
    keys = sorted(
        keys | {letter + "\U0010ffff" * 62 for letter in letters} | {"a" + "\U0010ffff" * 63}
    )
    machine = machine_with(keys)
    for prefix in ["", *letters, *(a + b for a in letters for b in letters), *keys[::50]]:
        assert list_prefix(machine, prefix)[0] == [key for key in keys if key.startswith(prefix)]


def test_the_cost_of_a_listing_depends_on_its_matches():
    many = [f"{letter}{number:04}" for letter in "ac" for number in range(2_500)]
    machine = machine_with([*many, "b1", "b2"])
    assert list_prefix(machine, "b") == (["b1", "b2"], [FIRST_PAGE_KEYS])
    assert list_prefix(machine, "a")[1] == [64, 256, READS_MAX, READS_MAX, READS_MAX]
