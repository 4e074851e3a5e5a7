"""What a third-party plugin may do while a node is short of memory."""

import functools

import msgspec
import pytest

from coterie.protocols.allowances import NO_LIMIT, Allowance, Allowances
from coterie.protocols.errors import Code
from coterie.protocols.limits.shortages import DELAY_S, Level
from coterie.protocols.placement.sizes import sizes_of
from coterie.protocols.plugin import (
    Failure,
    Internal,
    Operation,
    Replicated,
    Result,
    StateMachine,
    leader_command,
)
from coterie.protocols.plugin_hosting import node_plugins, state_size
from coterie.protocols.plugin_hosting.state_size import StateSize
from coterie.protocols.raft.snapshotting.rewriting import Rewriter
from coterie.protocols.traits import declare

from support.simulated_fleet import Fleet

ALLOWANCE = 10_000
RESERVE = 4 * ALLOWANCE
LIMIT = 10 * RESERVE
SHORT, EXHAUSTED = Level(LIMIT - 1, LIMIT, RESERVE), Level(LIMIT + 1, LIMIT, RESERVE)
LARGE = bytes(2 * ALLOWANCE)


class Found(Result, frozen=True, tag=0):
    value: bytes = b""


@declare(adds_state=True)
class Store(Operation, frozen=True, tag=1):
    name: str
    value: bytes


@declare(adds_state=False, undo=lambda take, found: Store(take.name, found.value))
class Take(Operation, frozen=True, tag=2):
    name: str


class Undeclared(Operation, frozen=True, tag=3):
    name: str


class Fill(Internal, frozen=True, tag=4):
    name: str


@declare(adds_state=False)
class Drop(Internal, frozen=True, tag=5):
    name: str


class Expire(Internal, frozen=True, tag=6):
    name: str


class Rows(StateMachine):
    def __init__(self):
        self.rows = {}

    def apply(self, moment, operation):
        if isinstance(operation, Store | Fill):
            self.rows[operation.name] = getattr(operation, "value", b"")
            return Found()
        return Found(self.rows.pop(operation.name, b""))

    def next_internal(self):
        return (0, Expire("expires")) if "expires" in self.rows and "due" in self.rows else None

    def snapshot(self):
        return [msgspec.msgpack.encode(self.rows)]

    def restore(self, chunk):
        self.rows = msgspec.msgpack.decode(chunk)

    def size(self):
        return len(self.rows)


class Blobs(Replicated):
    name = "blobs"
    placement = "partitioned"
    messages = (Found, Store, Take, Undeclared, Fill, Drop, Expire)

    def machine(self, group):
        return Rows()


class Site(Fleet):
    def __init__(self):
        super().__init__(plugins=lambda: [Blobs()])
        self.client = self.worker()
        self.client.core.set_codec(self.scenario.codec, ["blobs"])

    def call(self, operation):
        call = self.client.submit("blobs", operation, None, key="k")
        self.client.turn()
        self.until(lambda: call.completed, 5)
        return call.result

    def is_refused(self, operation):
        result = self.call(operation)
        return type(result) is Failure and result.code is Code.FULL

    def measure(self, use):
        for node in self.nodes.values():
            node.engine.on_memory_measured(use, node.engine.now)
        self.wait(DELAY_S + 0.5)

    @property
    def port(self):
        return self.leader(1).engine.hosted.guards["blobs"].port

    @property
    def rows(self):
        return self.port.machine(1).rows

    def propose(self, message):
        self.port.propose(1, leader_command("blobs", [message]), None)
        self.call(Take("wakes the node"))


@pytest.fixture
def site():
    return Site()


def test_a_small_plugin_uses_the_reserve_however_often_it_overwrites(site):
    for _ in range(30):
        site.call(Store("a", bytes(ALLOWANCE // 10)))
    site.measure(SHORT)
    assert not site.is_refused(Store("b", b"small"))
    assert site.is_refused(Store("c", LARGE))
    site.measure(EXHAUSTED)
    assert site.is_refused(Store("d", b"small"))


def test_a_plugin_with_one_large_row_is_small_again_once_that_is_deleted(site):
    site.call(Store("a", LARGE))
    site.measure(SHORT)
    assert site.is_refused(Store("b", b"small"))
    assert site.call(Take("a")) == Found(LARGE)
    assert not site.is_refused(Store("b", b"small"))


def test_the_refusal_of_an_operation_that_declares_nothing_names_the_step(site):
    site.measure(EXHAUSTED)
    assert "must declare adds_state=False" in site.call(Undeclared("a")).text
    assert "adds_state" not in site.call(Store("a", b"")).text


@pytest.mark.parametrize("leader_crashes", [False, True])
def test_an_undo_gets_through_once(site, leader_crashes):
    site.call(Store("a", LARGE))
    site.call(Take("a"))
    site.measure(EXHAUSTED)
    if leader_crashes:
        site.leader(1).crash()
        site.call(Take("finds the new leader"))
    assert site.is_refused(Store("another", LARGE))
    assert not site.is_refused(Store("a", LARGE))
    assert site.is_refused(Store("a", LARGE))


def test_a_plugins_own_commands_may_only_free_state(site):
    site.call(Store("a", LARGE))
    site.measure(SHORT)
    site.propose(Fill("b"))
    assert list(site.rows) == ["a"]
    site.propose(Drop("a"))
    site.propose(Fill("b"))
    assert list(site.rows) == ["b"]


def test_an_expiry_gets_through_without_a_declaration(site):
    site.call(Store("expires", LARGE))
    site.measure(EXHAUSTED)
    site.rows["due"] = b""
    site.call(Take("wakes the node"))
    site.until(lambda: "expires" not in site.rows, 1)


def test_measured_memory_is_charged_to_the_partition_with_the_plugins_data(site):
    site.call(Store("a", LARGE))
    measured = 3 * len(LARGE)
    sizes = sizes_of(site.leader(1).engine.replicas, measured)
    assert sizes[1].other > 0.9 * measured
    assert sizes[0].other + sizes[1].other == pytest.approx(measured, abs=4)


@pytest.mark.parametrize(("placement", "copies"), [("partitioned", 0), ("control", 1)])
def test_a_node_keeps_memory_for_a_second_copy_of_group_0s_plugins(monkeypatch, placement, copies):
    monkeypatch.setattr(Blobs, "placement", placement)
    site = Site()
    where = {"key": "k"} if placement == "partitioned" else {}
    call = site.client.submit("blobs", Store("a", LARGE), None, **where)
    site.client.turn()
    site.until(lambda: call.completed, 5)
    site.wait(1)
    needs = [node.engine.hosted._snapshot_bytes() for node in site.nodes.values()]
    assert [need // len(LARGE) for need in needs] == [copies] * 3


def test_a_snapshot_corrects_the_estimate():
    size = StateSize()
    size.on_applied(1_000_000)
    assert size.estimate(rows=2) > 1_000_000
    chunks = size.measure([bytes(100)], rows=2, is_lazy=True)
    size.on_applied(1_000)
    list(chunks)
    assert 1_100 <= size.estimate(rows=3) < 2_000


@pytest.mark.parametrize(("limit", "is_corrected"), [(len(LARGE), True), (NO_LIMIT, False)])
def test_overwrites_that_look_like_growth_get_a_snapshot_if_memory_is_scarce(
    monkeypatch, limit, is_corrected
):
    snapshots = Allowance()  # of all three nodes
    allowances = functools.partial(Allowances, plugin_snapshots=snapshots)
    monkeypatch.setattr("coterie.bench.verification.simulation.shares.Allowances", allowances)
    for module in (node_plugins, state_size):
        monkeypatch.setattr(module, "SMALL_BYTES", 2 * len(LARGE))
    # The simulator's small WAL segments would cause snapshots too.
    monkeypatch.setattr(Rewriter, "on_pinning", lambda *_: None)
    site = Site()
    for n in range(5):
        site.call(Store(f"small{n}", b""))
        site.call(Store("overwritten", LARGE))
    site.wait(0.5)
    snapshots.set_limit(limit)
    site.call(Take("wakes the nodes"))
    site.wait(1)
    assert (snapshots.used() < len(LARGE)) is is_corrected
