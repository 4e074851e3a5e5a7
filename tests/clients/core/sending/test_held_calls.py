"""Calls that wait for room in a window, while something else goes wrong."""

import random
from collections import Counter

import pytest

from coterie.bench.verification.simulation.counter import AddHere, ValueHere
from coterie.clients.cache.requests import first_failure
from coterie.clients.core.cache.pacing import MISS_HOLD_S
from coterie.clients.core.cache.reads import NodeReads, ReadRequest
from coterie.clients.core.core import Call, Core
from coterie.clients.core.sending.window import WindowSizes
from coterie.clients.errors import Indeterminate, Unavailable
from coterie.clients.runtime.wire_codec import codec_for
from coterie.nodes.server.fair_queue import REFUSED, Limits
from coterie.protocols.errors import STORE_FAULT, Code
from coterie.protocols.lock.messages import Acquire
from coterie.protocols.mesi.cacher import Cacher
from coterie.protocols.mesi.messages import Entry, LineGrants, Read
from coterie.protocols.plugin import Failure

from support.client_harness import ENDPOINTS, Cluster, CoreClient
from support.partition_harness import PartitionedCluster, TallyClient

STORE_DOWN = Failure(Code.BUSY, "the store is down", (STORE_FAULT,))


class Reader:
    """Nodes answer the key "bad" with `failure`, and other keys with a value."""

    def __init__(self, failure):
        self.now = 100.0
        self.failure = failure
        self.sent = []
        core = Core(ENDPOINTS, codec_for([]), random.Random(1))
        core.query_node = lambda *request: self.sent.append(request)
        self.reads = NodeReads(core, "mesi", ENDPOINTS, random.Random(1), 5.0)

    def read(self, key, home="", may_wait=False):
        call = ReadRequest(operation=Read("c", key, False), home=home)
        self.reads.submit(call, self.now, may_wait)
        return call

    def step(self):
        self.reads.flush(self.now)
        self.now += 0.1
        while self.sent:
            node, _, sequences, reads = self.sent.pop(0)
            results = [self.failure if one.key == "bad" else Entry(1) for one in reads]
            self.reads._on_response(node, sequences, results, self.now)
        self.reads.on_deadline(self.now)


def test_a_refused_read_times_out_while_others_succeed():
    reader = Reader(REFUSED)
    refused = reader.read("bad")
    for _ in range(55):
        reader.read("good")
        reader.step()
    assert refused.result == REFUSED


def test_reads_of_a_failed_store_do_not_hold_back_others():
    reader = Reader(STORE_DOWN)
    for _ in range(300):
        reader.read("bad")
    good = reader.read("good")
    for _ in range(3):
        reader.step()
    assert good.result == Entry(1)


def test_reads_at_a_slow_node_do_not_hold_back_others():
    reader = Reader(None)
    slow = [reader.read("slow", ENDPOINTS[0]) for _ in range(1_000)]
    others = [reader.read("good", home) for home in (ENDPOINTS[1], "")]
    reader.reads.flush(reader.now)
    assert all(call.sequence for call in others)
    assert not slow[-1].sequence
    for _ in range(5):
        reader.step()
    assert all(call.result == Entry(1) for call in slow + others)


@pytest.mark.parametrize("cause", ["responses", "deadline", "batch", "plain read"])
def test_a_miss_waits_for_the_reads_in_flight(cause):
    reader = Reader(None)
    calls = []
    for _ in range(5):
        calls.append(reader.read("good", may_wait=True))
        reader.reads.flush(reader.now)
    assert [bool(call.sequence) for call in calls] == [True] * 4 + [False]
    assert reader.reads.deadline() == reader.now + MISS_HOLD_S
    if cause == "responses":
        reader.reads._on_response(ENDPOINTS[0], [calls[0].sequence], [Entry(1)], reader.now)
    elif cause == "deadline":
        reader.now += MISS_HOLD_S
    else:
        for _ in range(7 if cause == "batch" else 1):
            reader.read("good", may_wait=cause == "batch")
    reader.reads.flush(reader.now)
    assert calls[-1].sequence and reader.reads.deadline() > reader.now + MISS_HOLD_S


def test_writes_to_a_failed_store_do_not_hold_back_others():
    client = TallyClient(PartitionedCluster(), window_sizes=WindowSizes(100, 100, 100))
    client.cluster.refuse = lambda _, operation: STORE_DOWN if operation == AddHere(2) else None
    client.submit(*[Call("tally", AddHere(2), group=1) for _ in range(100)])
    client.exchange()
    client.pass_time(0.5)
    assert type(client.add(1).result) is ValueHere


@pytest.mark.parametrize("kind", ["partition", "control"])
def test_a_call_that_is_refused_after_each_wait_ends_busy(kind):
    if kind == "partition":
        client = TallyClient(PartitionedCluster())
        client.add(1)
        call = Call("tally", AddHere(2), group=1)
    else:
        client = CoreClient(Cluster())
        client.acquire("other")
        call = Call("lock", Acquire("refused", wait=False))
    waiting = []

    def delay_refusals(endpoint, frame):
        if b"overloaded" in frame:
            waiting.append((client.now + Limits().wait_s, endpoint, frame))
        return b"overloaded" in frame

    client.cluster.refuse = lambda _, operation: REFUSED if operation == call.operation else None
    client.lose_response = delay_refusals
    client.core.submit(call, client.now)
    while not call.completed:
        client.exchange()
        client.pass_time(0.05)
        while waiting and waiting[0][0] <= client.now:
            client.core.receive(*waiting.pop(0)[1:], client.now)
    assert call.result == REFUSED


def test_a_long_batch_survives_a_failover():
    client = TallyClient(PartitionedCluster(), window_sizes=WindowSizes(100, 100, 100))
    client.add(1, 0)
    late = []
    client.lose_response = lambda *response: late.append(response) is None
    calls = [Call("tally", AddHere(1), group=1, batched=True) for _ in range(3_000)]
    client.submit(*calls)
    client.exchange()
    for step in range(50):
        if step == 22:
            client.cluster.lead(1, ENDPOINTS[2])
        client.pass_time(0.5)
        while late:
            client.core.receive(*late.pop(0), client.now)
        client.exchange()
    assert Counter(type(call.result) for call in calls) == {ValueHere: 3_000}


def test_unanswered_fetches_do_not_hold_back_another_cache():
    cacher = Cacher("c", lambda: 0.0, lambda name: 1)
    cacher.open_lru("slow")
    cacher.open_lru("other")
    for number in range(100):
        cacher.read(("slow", str(number)), object(), 0.0)
    cacher.flush(0.0)
    cacher.read(("other", "key"), object(), 0.0)
    assert [len(request.fetches) for _, request in cacher.flush(0.0)] == [1]


@pytest.mark.parametrize("home_responds", [False, True])
def test_stuck_keys_give_up_their_room_unless_the_home_is_slow(home_responds):
    cacher = Cacher("c", lambda: 0.0, lambda name: 1, timeout_s=5.0)
    cacher.open_lru("c")
    cacher.fetches.on_fill(4 << 20)  # so that two fetches fill the window
    for key in ("stuck", "also stuck", "good"):
        cacher.read(("c", key), object(), 0.0)
    ((_, request),) = cacher.flush(0.0)
    if home_responds:
        cacher.granted(1, LineGrants(term=1, session=1, leased=request.number))
    assert not cacher.flush(0.0)
    cacher.on_deadline(0.1)
    keys = [key for _, request in cacher.flush(0.1) for _, key, _ in request.fetches]
    assert keys == (["good"] if home_responds else [])
    cacher.fetches.check()
    cacher.on_deadline(60.0)
    assert not cacher.flights
    cacher.fetches.check()


def test_an_earlier_scan_does_not_postpone_freeing_the_room_of_stuck_keys():
    cacher = Cacher("c", lambda: 0.0, lambda name: 2 if name[1] == "other" else 1, timeout_s=5.0)
    cacher.open_lru("c")
    cacher.fetches.on_fill(4 << 20)
    cacher.read(("c", "other"), object(), 0.0)
    cacher.flush(0.0)
    for key in ("stuck", "also stuck", "good"):
        cacher.read(("c", key), object(), 0.02)
    ((_, request),) = cacher.flush(0.02)
    cacher.granted(1, LineGrants(term=1, session=1, leased=request.number))
    cacher.on_deadline(0.1)
    cacher.on_deadline(0.13)
    assert [key for _, sent in cacher.flush(0.13) for _, key, _ in sent.fetches] == ["good"]


def test_a_batch_that_may_be_partly_applied_is_indeterminate():
    assert type(first_failure([Unavailable("held"), Indeterminate("sent")])) is Indeterminate
