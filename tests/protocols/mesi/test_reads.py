"""Reads at a node are bounded in response size and waiting time."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import pytest

from coterie.protocols.allowances import Allowances
from coterie.protocols.errors import Code
from coterie.protocols.mesi.cacher import Cacher
from coterie.protocols.mesi.cacher.eviction import Lease, Line
from coterie.protocols.mesi.messages import (
    LINEARIZABLE,
    SAMPLE,
    SHARED,
    Entries,
    Entry,
    Fill,
    Get,
    GetMany,
    LineGrants,
    LineRequests,
    NodeResponse,
    Read,
    ReadMany,
    Set,
)
from coterie.protocols.mesi.plugin import READ_TIMEOUT_S, MesiPlugin
from coterie.protocols.mesi.reads import ENTRIES_BYTES, FIRST_WAVE
from coterie.protocols.mesi.replies import Replies
from coterie.protocols.mesi.timing import HOME_LEASE_S, ROUND_S
from coterie.protocols.plugin import (
    CONTROL,
    FOREVER,
    RESPONSES_BYTES,
    Failure,
    Moment,
    Query,
    Request,
    Result,
)

from support.cache_harness import CacheHarness
from support.fake_port import FakePort

MIB = 1 << 20
READS = 100


class Port(FakePort):
    """The port of a node that only responds."""

    node = "n1"

    def __init__(self) -> None:
        self.random = random.Random(1)
        self.responded: dict[int, Result] = {}

    def now(self) -> float:
        return 1.0

    def reply(self, request: Request, results: Sequence[Result]) -> None:
        self.responded.update(zip(request.sequences, results, strict=True))


def request(*queries: Query) -> Request:
    return Request("mesi", 1, 0, CONTROL, 0, 0, list(range(len(queries))), queries)


def check(responded: dict[int, Result]) -> None:
    """As many as fit have their values, and the rest is asked again."""
    results: list[Any] = [responded[number] for number in range(READS)]
    fit = [result for result in results if not isinstance(result, Failure)]
    assert results[: len(fit)] == fit and len(fit) == RESPONSES_BYTES // MIB
    assert {result.code for result in results[len(fit) :]} == {Code.BUSY}


@pytest.mark.parametrize("query", [Read("c", "k"), ReadMany("c", ("k",))])
def test_hits_of_one_frame_are_served_as_far_as_they_fit(query: Query) -> None:
    plugin, port = MesiPlugin(), Port()
    plugin.start(port)  # type: ignore[arg-type]
    lease = Lease(1, 1, 1, FOREVER)
    plugin.lru.put(("c", "k"), Line(bytes(MIB), 1, 1, SHARED, lease, FOREVER, FOREVER))
    plugin.on_request(request(*[query] * READS))
    check(port.responded)
    assert isinstance(port.responded[0], Entry | Entries)


def test_delayed_responses_are_bounded_per_frame() -> None:
    replies, port, requested = Replies(), Port(), request(*[Read("c", "k")] * READS)
    for position in range(READS):
        replies.add(requested, position, Entry(1, bytes(MIB)))
    replies.flush(port)  # type: ignore[arg-type]
    check(port.responded)


def test_a_read_before_the_partitions_are_known_is_refused_in_time() -> None:
    """Nothing is sent for it, so nothing but the reader's patience ends it."""

    class Alone(Port):
        seconds = 1.0

        def now(self) -> float:
            return self.seconds

        def partitions(self) -> int:
            return 0

    plugin, port = MesiPlugin(), Alone()
    plugin.start(port)  # type: ignore[arg-type]
    plugin.on_request(request(Read("c", "k")))
    plugin.flush()
    assert not port.responded and plugin.deadline() == port.seconds + READ_TIMEOUT_S
    port.seconds += READ_TIMEOUT_S
    plugin.on_deadline()
    plugin.flush()
    [refused] = port.responded.values()
    assert isinstance(refused, Failure) and refused.code is Code.BUSY
    assert plugin.deadline() is None


def test_timeout_scans_slow_down_with_many_fetches() -> None:
    cacher, now = Cacher("x", lambda: 0.0, lambda name: 1, 2.0), 0.0
    for number in range(5_000):
        cacher.read(("c", str(number)), number, now)
        if number % 50 == 0:
            cacher.flush(now)
            now += 0.001
    polls, end = 0, now + 1.0
    while now < end:
        now = max(now + 0.001, cacher.deadline() or 0.0)
        cacher.on_deadline(now)
        cacher.flush(now)
        polls += 1
    assert polls < 20


class HomeNode(Port):
    """A node whose home has the key "k", which the cacher "a" holds."""

    def __init__(self, value=b"v", external=False):
        super().__init__()
        self.harness = harness = CacheHarness()
        harness.set(value, 1)
        harness.run()
        harness.read("a")
        harness.run()
        self.now = harness.clock
        self.allowances = Allowances()
        self.plugin = MesiPlugin(external=external, allowances=self.allowances)
        self.plugin.start(self)
        self.plugin.homes[1] = harness.home

    def groups(self):
        return []

    def partitions(self):
        return 1

    def request(self, *queries):
        """Return the first query's result, or None if it waits."""
        self.responded.clear()
        self.plugin.on_request(request(*queries))
        return self.responded.get(0)

    def results(self):
        """Those of the last request, including the delayed ones."""
        self.plugin._replies.flush(self)
        return list(self.responded.values())


GET, GET_MANY = Get("c", "k", 1), GetMany("c", ("k", "absent"), (1, 1))


def test_reads_at_a_home_cache_nothing_and_count_as_hits():
    node = HomeNode()
    entry = Entry(node.harness.version_of(1), b"v")
    assert node.request(GET) == entry
    assert node.request(GET_MANY) == Entries((entry, Entry(0)))
    status = node.plugin.status()
    assert status["homes"]["reads"] == status["cacher"]["hits"] == 3
    assert not node.plugin.lru.lines


@pytest.mark.parametrize("query", [GET, GET_MANY])
@pytest.mark.parametrize("cause", ["set", "clear", "unconfirmed", "suspended"])
def test_a_home_defers_a_read_that_could_be_stale(query, cause):
    node = HomeNode()
    harness = node.harness
    harness.cut_off = ("a",)
    {
        "set": lambda: harness.set(b"new", 2),
        "clear": lambda: harness.clear(2),
        "unconfirmed": lambda: harness.tick(ROUND_S, wake=False),
        "suspended": harness.home.suspend,
    }[cause]()
    harness.run()
    assert node.request(query) is None
    while harness.home.port.reads:
        harness.home.refused(harness.home.port.reads.pop(), Failure(Code.BUSY, "no majority"))
    assert not node.results() and node.plugin.cacher.flights


@pytest.mark.parametrize("round_s", [0, 3 * ROUND_S])
def test_a_batch_after_a_pause_waits_for_one_round_and_fetches_nothing(round_s):
    node = HomeNode()
    node.harness.tick(ROUND_S, wake=False)
    assert node.request(GET_MANY) is None
    node.harness.now += round_s
    node.harness.confirm()
    assert node.results() == [Entries((Entry(node.harness.version_of(1), b"v"), Entry(0)))]
    assert not node.plugin.cacher.flights


def test_only_so_many_batches_wait_for_rounds(monkeypatch):
    monkeypatch.setattr("coterie.protocols.mesi.reads.WAITING_MAX", 1)
    node = HomeNode()
    for _ in range(2):
        node.harness.tick(2 * ROUND_S, wake=False)
        assert node.request(GET_MANY) is None and not node.plugin.cacher.flights
        node.harness.confirm()
    node.harness.tick(2 * ROUND_S, wake=False)
    assert node.request(GET_MANY, GET_MANY) is None and node.plugin.cacher.flights


@pytest.mark.parametrize("query", [GET, GET_MANY])
def test_steady_reads_never_wait_for_a_round(query):
    node, rounds = HomeNode(), 0
    for _ in range(100):
        assert isinstance(node.request(query), Entry | Entries)
        rounds += len(node.harness.home.port.reads)
        node.harness.confirm()
        node.harness.now += ROUND_S / 10
    assert rounds < 15


def test_steady_commits_replace_the_rounds():
    node = HomeNode()
    for sequence in range(2, 12):
        assert isinstance(node.request(GET), Entry) and not node.harness.home.port.reads
        node.harness.set(b"x", sequence, key="other")
        node.harness.run()
        node.harness.now += ROUND_S / 2


@pytest.mark.parametrize("query", [GET, GET_MANY])
def test_responses_of_a_home_are_bounded_per_frame(query):
    node = HomeNode(bytes(MIB))
    node.request(*[query] * READS)
    check(node.responded)


def test_a_home_omits_entries_that_do_not_fit():
    result = HomeNode(bytes(MIB)).request(GetMany("c", ("k",) * 6, (1,) * 6))
    assert [entry is None for entry in result.entries] == [False] * 4 + [True] * 2


def test_a_node_refuses_bad_reads_and_those_for_other_homes():
    node = HomeNode()
    assert node.request(Get("c", "k", 2)).code is Code.NOT_LEADER
    assert node.request(GetMany("c", ("k", "l"), (1, 2))).code is Code.NOT_LEADER
    assert HomeNode(external=True).request(GET).code is Code.NOT_LEADER
    assert node.request(GetMany("c", ("k",), ())).code is Code.MALFORMED
    bad_name = node.request(Read("c", ""))
    assert (
        node.request(Get("c", "", 1)) == node.request(GetMany("c", ("k", ""), (1, 1))) == bad_name
    )


def test_a_write_is_proposed_in_a_turn_that_also_had_home_reads():
    node = HomeNode()
    node.plugin.flush()
    node.plugin.on_request(Request("mesi", 1, 0, 1, 0, 0, [1], [Set("c", "other", b"")]))
    assert node.request(GET) == Entry(node.harness.version_of(1), b"v")
    node.plugin.flush()
    assert node.harness.home.port.proposals


@pytest.mark.parametrize("queries", [[GET] * READS, [GetMany("c", ("k",) * READS, (1,) * READS)]])
def test_a_home_copies_no_more_values_than_it_sends(queries):
    node = HomeNode(bytes(MIB))
    node.request(*queries)
    assert node.plugin.status()["homes"]["reads"] == RESPONSES_BYTES // MIB


def test_a_turn_copies_no_more_values_than_the_nodes_share():
    node = HomeNode(bytes(MIB))
    node.allowances.waiting_output.set_limit(2 * MIB)
    results = [node.request(GET) for _ in range(4)]
    assert [type(result) for result in results] == [Entry, Entry, Failure, Failure]
    node.plugin.flush()
    assert type(node.request(GET)) is Entry


def test_large_fills_are_spread_over_rounds():
    harness = HomeNode(bytes(MIB)).harness
    home = harness.home
    before = home.counts["fetches"]
    for cacher in "xyz":
        home.on_line_requests(cacher, "n2", LineRequests(1, 10, True, (("c", "k", LINEARIZABLE),)))
    for filled in (1, 2, 3):
        assert home.deadline() <= harness.now
        home.flush()
        assert home.counts["fetches"] == before + filled


def test_postponing_a_fetch_sends_its_cacher_nothing():
    harness = HomeNode(bytes(MIB)).harness
    cachers = [f"x{number}" for number in range(20)]
    harness.log.machine.listed.update(dict.fromkeys(cachers))
    for cacher in cachers:
        fetch = LineRequests(1, 10, True, (("c", "k", LINEARIZABLE),))
        harness.home.on_line_requests(cacher, "n2", fetch)
    for _ in cachers:
        harness.home.flush()
    for cacher in cachers:
        received = [grants for to, (_, grants) in harness.wire if to == cacher]
        assert len([grants for grants in received if grants.leased]) == 1
        assert len([grants for grants in received if grants.fills]) == 1
        assert len(received) <= 3


@pytest.mark.parametrize("volatile", [False, True])
def test_fetches_that_waited_for_a_write_share_one_copy(volatile):
    harness = CacheHarness(volatile=volatile)
    for sequence in (1, 2):
        value = bytes([sequence]) * MIB
        harness.read("a")
        harness.run()
        harness.cut_off = ("a",)
        harness.set(value, sequence)
        harness.run()
        for cacher in "xyz":
            fetch = LineRequests(sequence, 0, True, (("c", "k", SAMPLE),))
            harness.home.on_line_requests(cacher, "n2", fetch)
        harness.home.flush()
        harness.confirm()
        assert harness.home.writes.blocked_fetches == 3
        harness.wire.clear()
        harness.tick(2 * HOME_LEASE_S)
        grants = [message[1] for to, message in harness.wire if to in "xyz"]
        first, *others = [fill.value for one in grants for fill in one.fills]
        assert first == value
        assert [other is first for other in others] == [True, True]
        harness.wire.clear()
        harness.cut_off = ()


class RemoteHome(Port):
    """A node that fetches every key from n2."""

    def __init__(self):
        super().__init__()
        self.sent = []
        self.round_trips = 0
        self.plugin = MesiPlugin()
        self.plugin.start(self)

    def groups(self):
        return []

    def partitions(self):
        return 1

    def leader(self, group):
        return "n2", 1

    def moment(self, group):
        return Moment()

    def send(self, to, message):
        self.sent.append(message)

    def read_many(self, values):
        """Return the entries, and how many keys were fetched. Only n2's responses cause turns."""
        self.plugin.on_request(request(ReadMany("c", tuple(map(str, range(len(values)))))))
        self.plugin.flush()
        fetched = 0
        while self.sent:
            message = self.sent.pop(0)
            self.round_trips += 1
            number = message.line_requests.number
            fills = tuple(
                Fill(cache, key, mode, number, 1, 1, values[int(key)])
                for cache, key, mode in message.line_requests.fetches
            )
            fetched += len(fills)
            grants = LineGrants(1, 1, number, fills=fills)
            self.plugin.on_message("n2", NodeResponse(1, message.cacher, grants))
            self.plugin.flush()
        return self.responded[0].entries, fetched


@pytest.mark.parametrize("size", [MIB // 16, MIB])
def test_a_node_stops_fetching_when_its_response_is_full(size):
    entries, fetched = RemoteHome().read_many([bytes(size)] * 400)
    fitting = ENTRIES_BYTES // size
    assert len(entries) - entries.count(None) == fitting
    assert fetched == max(FIRST_WAVE, fitting)


def test_a_node_fetches_all_keys_that_fit():
    values = [b"%d" % number for number in range(1_000)]
    entries, fetched = RemoteHome().read_many(values)
    assert [entry.value for entry in entries] == values
    assert fetched == len(values)


@pytest.mark.parametrize(
    "sizes",
    [[MIB] + [1] * 999, [MIB] * 3 + [1] * 997, ([MIB // 10] + [1] * 29) * 33],
    ids=["one large", "nearly full", "scattered"],
)
def test_a_few_large_values_do_not_slow_the_fetches_of_small_ones(sizes):
    home = RemoteHome()
    entries, _ = home.read_many([bytes(size) for size in sizes])
    assert [len(entry.value) for entry in entries] == sizes
    assert home.round_trips <= 12


def test_a_short_wave_of_small_values_does_not_start_all_other_fetches():
    sizes = [MIB // 9] * FIRST_WAVE + [1] * 4 + [MIB // 9] * 900
    _, fetched = RemoteHome().read_many([bytes(size) for size in sizes])
    assert fetched < 3 * FIRST_WAVE
