"""Reads at a node: sticky routing, hedging and failover."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from typing import Any

import pytest

import coterie
from coterie.bus.codec import RequestFrame
from coterie.bus.frame import Kind
from coterie.clients.cache.requests import AT_ONCE, BYTES_AT_ONCE, parts
from coterie.clients.core.cache import plugin as core_cache
from coterie.clients.core.cache.homes import HOT_KEYS, WINDOW
from coterie.clients.core.cache.plugin import (
    CacheClientPlugin,
    WriteRequest,
    near_read,
    node_read,
    partition_key,
)
from coterie.clients.core.cache.reads import ReadRequest
from coterie.clients.core.core import Call, Core
from coterie.clients.errors import Busy, CoterieError, Unavailable
from coterie.clients.runtime.wire_codec import codec_for
from coterie.protocols import versions
from coterie.protocols.errors import OVERLOADED, Code
from coterie.protocols.mesi.cacher import Cacher
from coterie.protocols.mesi.messages import (
    ENTRIES_BYTES,
    Entries,
    Entry,
    Get,
    GetCacheStats,
    Owned,
    Read,
    ReadMany,
    Set,
    Written,
    topic,
)
from coterie.protocols.plugin import Failure, Result

CLUSTER = 77
NODES = ["tcp://n1", "tcp://n2", "tcp://n3"]


class Reader:
    """A core with caches, a clock and a net of its own; nodes answer when the test says so."""

    def __init__(self, given: Sequence[str] = NODES, timeout: float = 5.0) -> None:
        self.now = 100.0
        self.core = Core(NODES, codec_for([]), random.Random(5), timeout=timeout)
        self.core.nodes.cluster = CLUSTER
        self.caches = CacheClientPlugin(
            self.core, lambda: self.now, given, random.Random(3), timeout
        )
        self.core.add_plugin(self.caches, self.now)
        self.requested: list[tuple[str, list[int], list[str]]] = []
        self.done: list[Call] = []

    def read(self, *keys: str) -> list[Call]:
        calls = [node_read("c", key, False) for key in keys]
        for call in calls:
            self.caches.submit(call, self.now)
        return calls

    def flush(self) -> list[tuple[str, list[int], list[str]]]:
        """(node, sequences, keys) of the frames of reads that leave now."""
        leaving = []
        for endpoint, frame in self.core.flush(self.now):
            plugin, _, request = self.core._codec.decode(
                frame, CLUSTER, (Kind.REQUEST,), first_contact=True
            )
            if plugin == "mesi":
                assert (
                    isinstance(request, RequestFrame)
                    and request.group == 0
                    and request.client == self.core.client
                )
                leaving.append(
                    (
                        endpoint,
                        request.sequences,
                        [getattr(read, "key", "") for read in request.operations],
                    )
                )
        self.requested += leaving
        self.done += self.core.take_completed()
        return leaving

    def respond(self, endpoint: str, sequences: Sequence[int], *results: Result) -> None:
        codec = self.core._codec
        for frame in codec.encode_response("mesi", CLUSTER, 0, sequences, results):
            self.core.receive(endpoint, frame, self.now)
        self.done += self.core.take_completed()

    def pass_time(self, seconds: float) -> None:
        end = self.now + seconds
        while (deadline := self.core.deadline()) is not None and deadline <= end:
            self.now = max(self.now + 0.001, deadline)
            self.core.on_deadline(self.now)
            self.flush()
        self.now = end


def results(calls: Sequence[Call]) -> list[Any]:
    return [call.result for call in calls]


def test_the_reads_of_a_turn_leave_in_one_frame_to_one_node() -> None:
    reader = Reader()
    first = reader.read("a", "b")
    [(node, sequences, keys)] = reader.flush()
    assert keys == ["a", "b"]
    reader.respond(node, sequences, Entry(5, b"x", "S"), Entry(0))
    assert results(first) == [Entry(5, b"x", "S"), Entry(0)] and reader.done == first
    for _ in range(20):
        reader.read("c")
        [(again, sequences, _)] = reader.flush()
        assert again == node, "it is sticky"
        reader.respond(again, sequences, Entry(0))
    assert reader.core.deadline() is None or reader.caches.deadline() is not None


def test_a_slow_read_is_not_repeated_at_members_that_never_responded() -> None:
    reader = Reader(given=NODES[:1])
    reader.core.nodes.endpoints += [f"tcp://dead{n}" for n in range(10)]
    reader.core.nodes.responded_at[NODES[2]] = reader.now
    reader.read("a")
    reader.flush()
    reader.pass_time(0.7)
    assert [node for node, _, _ in reader.requested] == [NODES[0], NODES[2]]


def test_clients_read_at_different_nodes_of_those_given() -> None:
    nodes = set()
    for seed in range(30):
        reader = Reader(given=NODES[:2])
        reader.caches._reads._random = random.Random(seed)
        reader.read("a")
        nodes.add(reader.flush()[0][0])
    assert nodes == set(NODES[:2])


def test_a_read_response_is_no_sign_of_the_leader() -> None:
    """Answers of any node say nothing of who leads group 0."""
    reader = Reader()
    reader.read("a")
    [(node, sequences, _)] = reader.flush()
    last_contact_at = reader.core._control._last_contact_at
    reader.respond(node, sequences, Entry(0))
    assert reader.core._control._last_contact_at == last_contact_at


def test_a_busy_node_is_asked_again_after_a_pause() -> None:
    reader = Reader()
    [call] = reader.read("a")
    [(node, sequences, _)] = reader.flush()
    reader.respond(node, sequences, Failure(Code.BUSY))
    assert reader.done == []
    reader.pass_time(0.06)
    assert reader.requested[-1] == (node, sequences, ["a"])
    reader.respond(node, sequences, Entry(3, b"v"))
    assert call.result == Entry(3, b"v")


def test_other_failures_are_reported() -> None:
    reader = Reader()
    [call] = reader.read("a")
    [(node, sequences, _)] = reader.flush()
    reader.respond(node, sequences, Failure(Code.UNKNOWN_PLUGIN))
    assert call.result == Failure(Code.UNKNOWN_PLUGIN)


def test_a_silent_node_is_left_for_another() -> None:
    reader = Reader()
    calls = reader.read("a", "b")
    [(node, sequences, _)] = reader.flush()
    reader.pass_time(0.7)
    other, again, keys = reader.requested[-1]
    assert other != node and again == sequences and keys == ["a", "b"]
    reader.respond(other, again, Entry(1, b"1"), Entry(2, b"2"))
    reader.respond(node, sequences, Entry(9, b"late"), Entry(9, b"late"))
    assert results(calls) == [Entry(1, b"1"), Entry(2, b"2")] and reader.done == calls
    reader.read("c")
    assert reader.flush()[0][0] == other


def test_a_slow_read_is_hedged() -> None:
    reader = Reader()
    [owed] = reader.read("owed")
    [(node, owing, _)] = reader.flush()
    for _ in range(8):
        reader.pass_time(0.1)
        reader.read("quick")
        [(requested, sequences, _)] = [one for one in reader.flush() if one[2] == ["quick"]]
        assert requested == node, "it answers, so it stays"
        reader.respond(node, sequences, Entry(0))
    elsewhere = [one for one in reader.requested if one[1] == owing and one[0] != node]
    assert elsewhere
    reader.respond(elsewhere[-1][0], owing, Entry(4, b"v"))
    assert owed.result == Entry(4, b"v")


def test_a_cluster_silent_for_too_long_is_unavailable() -> None:
    reader = Reader(timeout=2.0)
    [call] = reader.read("a")
    reader.flush()
    reader.pass_time(1.9)
    assert not call.completed
    reader.pass_time(0.3)
    assert isinstance(call.result, Unavailable) and "no answer for 2" in str(call.result)
    assert reader.done == [call]
    assert reader.caches.deadline() is None


def test_a_cancelled_read_is_not_retried() -> None:
    reader = Reader()
    first, second = reader.read("a", "b")
    reader.caches.cancel(first, reader.now)
    [(node, sequences, keys)] = reader.flush()
    assert keys == ["b"]
    reader.caches.cancel(second, reader.now)
    reader.respond(node, sequences, Entry(0))
    assert reader.done == []
    reader.pass_time(3.0)
    assert len(reader.requested) == 1


def test_reads_in_flight_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.clients.core.cache.reads.READS_MAX", 2)
    reader = Reader()
    reader.read("a")
    reader.flush()
    reader.read("b")
    with pytest.raises(Busy, match="2 reads"):
        reader.read("c")


def test_closing_ends_every_read() -> None:
    reader = Reader()
    calls = reader.read("a")
    reader.flush()
    calls += reader.read("b")
    reader.core.close(reader.now, 1.0)
    reader.flush()
    assert [type(call.result) for call in calls] == [CoterieError] * 2
    with pytest.raises(CoterieError, match="closed"):
        reader.read("c")


def test_a_write_near_that_gets_a_response_after_the_client_closed_reaches_its_caller(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Even when the call limit prevents releasing the leases."""
    client = Reader()
    client.core._on_leaders(NODES[0], [(1, 5, 1_000_000)], 1, client.now)
    client.caches.open_lru("c", 10)
    name = ("c", "key")
    write = WriteRequest(operation=Set(*name, b"v"), name=name, key=partition_key(name))
    client.caches.submit(write, client.now)
    client.caches.submit(near_read(("c", "other"), False), client.now)
    codec = client.core._codec
    requests = [
        codec.decode(frame, CLUSTER, (Kind.REQUEST,), first_contact=True)[2]
        for _, frame in client.core.flush(100.0)
    ]
    [request] = [
        request
        for request in requests
        if isinstance(request, RequestFrame) and type(request.operations[0]) is Set
    ]
    monkeypatch.setattr("coterie.clients.core.core.CALLS_MAX", 1)
    client.core.close(client.now, 2.0)
    for frame in codec.encode_response("mesi", CLUSTER, 1, request.sequences, [Written(True, 7)]):
        client.core.receive(NODES[0], frame, client.now)
    assert write.completed and write.result == Written(True, 7)


def test_closing_gives_up_an_expired_lease_only_after_its_write_backs() -> None:
    client = Reader()
    client.core.nodes.supported[NODES[0]] = (1, {versions.CLUSTER: 2})
    client.core._on_leaders(NODES[0], [(1, 5, 1_000_000)], 1, client.now)
    lru = client.caches.open_lru("c", 10)
    cacher = client.caches.cacher
    assert cacher is not None
    name = ("c", "key")
    cacher.end_write(name, cacher.begin_write(name, client.now), 1, Owned(7, 5, 1), b"old", 0)
    assert lru.lines[name].write(b"new", 0, client.now)
    client.now += 2.0
    client.core.close(client.now, 2.0)
    codec = client.core._codec

    def requests() -> list[Any]:
        frames = [frame for _, frame in client.core.flush(client.now)]
        decoded = [
            codec.decode(one, CLUSTER, (Kind.REQUEST,), first_contact=True) for one in frames
        ]
        return [request for plugin, _, request in decoded if plugin == "mesi"]

    [write_back] = requests()
    assert write_back.operations[0].value == b"new"
    for frame in codec.encode_response(
        "mesi", CLUSTER, 1, write_back.sequences, [Written(True, 8)]
    ):
        client.core.receive(NODES[0], frame, client.now)
    [leave] = requests()
    assert leave.operations[0].line_requests.capacity == 0


def test_only_so_many_caches_have_near_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(core_cache, "NEAR_CACHES_MAX", 2)
    client = Reader()
    caches = client.caches
    first, second = caches.open_lru("a", 10), caches.open_lru("b", 10)
    caches.submit(near_read(("a", "key"), False), client.now)
    caches.open_lru("c", 10)
    assert (first.capacity, second.capacity) == (10, 0), "what is under way is not disturbed"
    caches.open_lru("a", 10)
    caches.open_lru("d", 10)
    assert list(client.core.subscriptions.topics) == [topic("a"), topic("d")]
    assert caches.cacher is not None and caches.cacher.status()["capacity"] == 20


def test_a_write_outlives_its_near_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    cacher = Cacher("me", lambda: 0.0, lambda name: 1)
    cacher.open_lru("a", 10)
    cacher.remove_lru("a")
    number = cacher.begin_write(("a", "k"), 0.0)
    cacher.open_lru("a", 10)
    cacher.end_write(("a", "k"), number, 1, None, b"", 0)
    assert not cacher.writes


def test_keys_that_did_not_fit_are_requested_in_smaller_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A node fetches every requested key but returns only those that fit. Requesting all remaining
    keys each time would take quadratic time."""
    requested: list[int] = []
    value = bytes(ENTRIES_BYTES // 4)

    async def of_node(channel: object, calls: Sequence[Any]) -> list[Result]:
        [call] = calls
        requested.append(count := len(call.operation.keys))
        return [Entries(tuple(Entry(1, value) if n < 4 else None for n in range(count)))]

    monkeypatch.setattr("coterie.clients.cache.bulk_reads.request_all", of_node)
    cache = coterie.AsyncClient("tcp://127.0.0.1:1").cache("c")
    keys = [f"k{number}" for number in range(22)]
    assert list(asyncio.run(cache.get_many(keys))) == keys
    assert requested == [22, 4, 4, 4, 4, 2]


def test_large_values_are_written_in_small_batches() -> None:
    """Two hundred of 400 kB at once kept the nodes so busy that they took each other for dead."""
    large = [Call("mesi", Set("c", f"k{n}", bytes(BYTES_AT_ONCE // 4))) for n in range(10)]
    assert [len(part) for part in parts(large, AT_ONCE)] == [4, 4, 2]
    small = [Call("mesi", Set("c", f"k{n}", b"v")) for n in range(AT_ONCE + 1)]
    assert [len(part) for part in parts(small, AT_ONCE)] == [AT_ONCE, 1]
    assert [call for part in parts(large, AT_ONCE) for call in part] == large


CURRENT = {versions.CLUSTER: 2, "mesi": 1}
KEYS = [f"k{number}" for number in range(HOT_KEYS + 1)]


def located(supported=CURRENT):
    """A reader that knows that NODES[group % 3] leads each of 12 partitions."""
    reader = Reader()
    for index, node in enumerate(NODES):
        reader.core.nodes.supported[node] = (0, supported)
        led = [(group, 1, 0) for group in range(13) if group % 3 == index]
        reader.core._on_leaders(node, led, 12, reader.now)
    return reader


def test_reads_go_to_their_homes_in_one_frame_per_node():
    reader = located()
    homes = {key: NODES[reader.core.group_of(partition_key(("c", key))) % 3] for key in KEYS}
    singles = [reader.caches.home_read("c", key, False) for key in KEYS]
    batches = reader.caches.home_read_many("c", KEYS, False)
    assert [reader.caches.endpoint_for(call) for call in singles] == list(homes.values())
    assert {key: call.home for call in batches for key in call.operation.keys} == homes
    for call in singles + batches:
        reader.caches.submit(call, reader.now)
    assert len(batches) == 3 and sorted(node for node, _, _ in reader.flush()) == NODES


def test_nodes_that_cannot_serve_as_homes_get_plain_reads():
    caches = located({**CURRENT, "mesi": 2}).caches
    assert caches.home_read("c", "k", True).operation == Read("c", "k", True)
    [call] = caches.home_read_many("c", KEYS, True)
    assert call.operation == ReadMany("c", tuple(KEYS), True)


@pytest.mark.parametrize("code", [Code.NOT_LEADER, Code.UNSUPPORTED, None])
def test_a_home_that_refuses_or_is_silent_is_avoided_until_it_is_found_again(code):
    reader = located()
    calls = [reader.caches.home_read("c", "k", True), *reader.caches.home_read_many("c", "k", True)]
    group = calls[0].operation.group
    for call in calls:
        reader.caches.submit(call, reader.now)
    [(home, sequences, _)] = reader.flush()
    if code is not None:
        reader.respond(home, sequences, Failure(code), Failure(code))
    reader.pass_time(0.7 if code is None else 0.06)
    [_, (other, again, _)] = reader.requested
    assert again == sequences[:1] and (code is not None or other != home)
    assert calls[0].operation == Read("c", "k", True) and calls[1].result == Entries((None,))

    later = reader.caches.home_read("c", "k", False)
    assert reader.caches.endpoint_for(later) is None
    reader.caches.submit(later, reader.now)
    assert len(reader.core.flush(reader.now)) == 1 + len(NODES), "the read, and a Locate each"
    reader.core._on_leaders(other, [(group, 2, 0)], 12, reader.now)
    reader.core._on_leaders(home, [(group, 1, 0)], 12, reader.now)
    assert reader.caches.home_read("c", "k", False).home == other


def test_a_few_hot_keys_are_read_at_one_nodes_cache():
    caches = located().caches
    kinds = [type(caches.home_read("c", "k", False).operation) for _ in range(WINDOW)]
    assert (kinds[0], kinds[-1]) == (Get, Read)
    assert len(caches.home_read_many("c", KEYS[:32], False)) == 1
    assert len(caches.home_read_many("c", KEYS, False)) == 3


def test_a_query_for_one_node_waits_for_a_slow_node_and_not_for_a_silent_one() -> None:
    reader = Reader()
    reader.core.nodes.responded_at[NODES[0]] = reader.now
    slow, silent = (ReadRequest(operation=GetCacheStats(), node=node) for node in NODES[:2])
    for call in slow, silent:
        reader.caches.submit(call, reader.now)
    reader.flush()
    reader.pass_time(1.0)
    assert reader.done == [silent] and isinstance(silent.result, Unavailable)
    reader.pass_time(1.0)
    assert reader.done == [silent, slow]


@pytest.mark.parametrize(("code", "stays"), [(Code.NOT_LEADER, False), (Code.BUSY, True)])
def test_a_node_that_cannot_serve_reads_is_left_for_another(code, stays):
    """A node with a full disk refuses users for as long as it is full."""
    reader = Reader()
    reader.read("a")
    [(node, sequences, _)] = reader.flush()
    reader.respond(node, sequences, Failure(code))
    reader.pass_time(0.06)
    [_, (retried_at, again, _)] = reader.requested
    assert again == sequences and (retried_at == node) is stays
    reader.read("b")
    assert reader.flush()[0][0] == retried_at


def test_only_a_read_that_is_late_makes_the_client_need_its_nodes() -> None:
    reader = Reader()
    reader.read("a")
    reader.flush()
    time_left_s = reader.core.needs.time_left_s
    assert [time_left_s(node, reader.now) for node in NODES] == [float("inf")] * 3
    reader.pass_time(1.0)
    assert [time_left_s(node, reader.now) for node in NODES] == [4.0] * 3


@pytest.mark.parametrize(("bytes_per_s", "copies"), [(100_000, 1), (0, 2)])
def test_a_read_is_hedged_once_in_a_stalled_link_and_never_in_a_full_one(bytes_per_s, copies):
    reader = Reader()
    reader.core.links.bytes_moved = lambda _: int(bytes_per_s * reader.now)
    [call] = reader.read("a")
    reader.flush()
    reader.pass_time(8)
    assert len(reader.requested) == copies and call.completed == (not bytes_per_s)


def test_cancelled_reads_keep_their_room_until_their_responses_arrive():
    reader = Reader()
    calls = reader.read(*map(str, range(1_000)))
    [(node, sequences, _)] = reader.flush()
    for call in calls:
        reader.caches.cancel(call, reader.now)
    reader.read("next")
    assert not reader.flush()
    reader.respond(node, sequences, *[Entry(0)] * len(sequences))
    assert reader.flush()[0][2] == ["next"] and not reader.done


@pytest.mark.parametrize(("size", "is_direct"), [(100, True), (100_000, False)])
def test_a_slow_large_value_suspends_direct_reads(size, is_direct):
    reader = located()
    reader.read("a")
    [(node, sequences, _)] = reader.flush()
    reader.pass_time(0.15)
    reader.respond(node, sequences, Entry(1, bytes(size)))
    assert bool(reader.caches.endpoint_for(reader.caches.home_read("c", "k", False))) == is_direct


@pytest.mark.parametrize(("waited_s", "first"), [(0.0, "new"), (0.4, "old")])
def test_the_newest_read_goes_first_while_callers_give_up_unless_an_old_one_stays(waited_s, first):
    reader = Reader()
    calls = reader.read(*map(str, range(1_000)))
    [(node, sequences, _)] = reader.flush()
    reader.read("old")
    reader.now += 2
    for call in calls[len(sequences) :]:
        reader.caches.cancel(call, reader.now)
    reader.now += waited_s
    reader.read("new")
    reader.respond(node, sequences, *[Entry(0)] * len(sequences))
    assert reader.flush()[0][2][0] == first


def test_each_late_response_without_a_caller_halves_the_window():
    reader = Reader()
    calls = reader.read(*"abcd")
    [(node, sequences, _)] = reader.flush()
    reader.now += 2
    for call, sequence in zip(calls, sequences, strict=True):
        reader.caches.cancel(call, reader.now)
        reader.respond(node, [sequence], Entry(1, bytes(100_000)))
    reader.read(*map(str, range(100)))
    assert len(reader.flush()[0][2]) == 2


def answer_probes(reader, seconds):
    """Every node answers what the client asks about it, but no read."""
    for _ in range(round(seconds / 0.1)):
        reader.core.nodes.responded_at.update(dict.fromkeys(NODES, reader.now))
        reader.pass_time(0.1)


def test_reads_stay_at_a_home_that_answers_until_another_node_reports_the_partition():
    reader = located()
    one, many = (
        reader.caches.home_read("c", "k", False),
        *reader.caches.home_read_many("c", "k", False),
    )
    for call in one, many:
        reader.caches.submit(call, reader.now)
    [(home, _, _)] = reader.flush()
    answer_probes(reader, 2)
    assert {node for node, _, _ in reader.requested} == {home} and reader.caches.knows_homes
    other = next(node for node in NODES if node != home)
    reader.core._on_leaders(other, [(one.operation.group, 2, 0)], 12, reader.now)
    answer_probes(reader, 0.7)
    assert one.sent_to != home and many.result == Entries((None,))


def test_a_hedged_read_takes_no_other_read_from_its_home():
    reader = located()
    reader.read("slow")
    reader.flush()
    answer_probes(reader, 0.7)
    assert len(reader.requested) == 2 and reader.caches.knows_homes


OVERLOAD = Failure(Code.BUSY, "the node is overloaded", (OVERLOADED,))


def test_an_overloaded_node_gets_ever_fewer_copies():
    reader = Reader()
    [call] = reader.read("a")
    reader.flush()
    refused = 0
    while not call.completed:
        for node, sequences, _ in reader.requested[refused:]:
            reader.respond(node, sequences, OVERLOAD)
        refused = len(reader.requested)
        assert not reader.flush()
        reader.pass_time(0.01)
    assert 5 < refused < 25 and reader.now < 105.3
    assert call.result == OVERLOAD or isinstance(call.result, Busy)
    reader.pass_time(1)
    assert len(reader.requested) == refused and reader.caches.deadline() is None


def test_a_result_ends_the_pause_after_an_overload():
    reader = Reader()
    reader.read("a", "b")
    [(node, sequences, _)] = reader.flush()
    reader.respond(node, sequences, OVERLOAD, Entry(0))
    assert reader.flush()[0][2] == ["a"]


def test_the_read_of_an_omitted_key_continues_the_timeout():
    reader = Reader()
    call = node_read("c", "a", False)
    call.submitted_at = reader.now - 4
    reader.caches.submit(call, reader.now)
    reader.flush()
    reader.pass_time(1.2)
    assert isinstance(call.result, Unavailable)
