"""What a `get_many` sends when its homes are slow, have changed or are out of reach."""

import random
from collections import Counter

import pytest

import coterie
from coterie.bench.verification.simulation import scenario
from coterie.bench.verification.simulation.host import SimulatedHost
from coterie.bench.verification.simulation.mix import CacheSetup
from coterie.bus.frame import Kind
from coterie.clients.cache.bulk_reads import SEARCHES_MAX
from coterie.protocols.errors import Code
from coterie.protocols.mesi.messages import GetMany, Read, ReadMany
from coterie.protocols.mesi.reads import HomeReads
from coterie.protocols.plugin import Failure

from support.simulated_fleet import Fleet

VALUES = {f"key{number}": b"%2000d" % number for number in range(300)}


class Reader:
    """A client that knows the homes. `passes` decides on each frame that it sends."""

    def __init__(self):
        self.fleet = fleet = Fleet(partitions=3)
        self.host = SimulatedHost(fleet.cluster, "reader", random.Random(1))
        fleet.clients.hosts["reader"] = self.host
        self.cache = self.host.client.cache("pages")
        self.send, fleet.network.send = fleet.network.send, self._send
        self.passes = lambda to, frame, operations: True
        self.sent = Counter()
        fleet.wait(3)
        self.run(self.cache.set_many(VALUES))
        self.get_many()
        self.get_many()
        self.homes = self.sent[GetMany]
        assert self.sent == {GetMany: self.homes}

    def _send(self, now, sender, to, frame, *more):
        if sender == "reader":
            codec = self.fleet.scenario.codec
            plugin, _, request = codec.decode(frame, 0, (Kind.REQUEST,), first_contact=True)
            operations = request.operations if plugin == "mesi" else []
            self.sent.update(map(type, operations))
            if not self.passes(to, frame, operations):
                return None
        return self.send(now, sender, to, frame, *more)

    def run(self, call):
        task = self.host.spawn(call)
        self.fleet.until(task.done, 20)
        return task.result()

    def get_many(self):
        self.sent.clear()
        assert self.run(self.cache.get_many(VALUES)) == VALUES


@pytest.fixture
def reader(monkeypatch):
    caches = CacheSetup(random.Random(1), groups=1)  # with the embedded store
    caches.memory_bytes = 0
    monkeypatch.setattr(scenario, "CacheSetup", lambda *_: caches)
    one = Reader()
    yield one
    one.fleet.clients.discard()


def test_a_slow_home_gets_one_request(reader):
    scheduler = reader.fleet.scheduler

    def delay(to, frame, operations):
        if operations:
            at = scheduler.now + 2
            scheduler.at(at, lambda: reader.send(scheduler.now, "reader", to, frame))
        return not operations

    reader.passes = delay
    reader.get_many()
    assert reader.sent == {GetMany: reader.homes}


def test_a_lost_request_is_repeated_at_its_home(reader):
    reader.passes = lambda to, frame, operations: not operations or reader.sent[GetMany] > 1
    reader.get_many()
    assert reader.sent == {GetMany: reader.homes + 1}


def test_keys_follow_their_homes_in_bulk(reader):
    endpoints = reader.host.driver.plugins["mesi"]._reads.homes._endpoints
    endpoints[1] = next(name for name in reader.fleet.nodes if name != endpoints[1])
    reader.get_many()
    assert reader.sent[Read] == 1 and not reader.sent[ReadMany]
    assert reader.sent[GetMany] <= 2 * reader.homes


def test_a_home_that_is_out_of_reach_is_read_through_another_node(reader):
    home = reader.fleet.leader(1).name
    reader.passes = lambda to, frame, operations: to != home
    reader.get_many()
    assert reader.sent.total() <= reader.homes + 4


def test_a_home_that_always_refuses_is_not_asked_for_ever(reader, monkeypatch):
    monkeypatch.setattr(HomeReads, "get_many", lambda *_: Failure(Code.NOT_LEADER))
    reader.get_many()
    assert reader.sent[Read] <= SEARCHES_MAX + 1 and reader.sent[ReadMany] <= 2


def test_an_outage_takes_one_timeout(reader):
    began = reader.fleet.scheduler.now
    reader.passes = lambda to, frame, operations: False

    async def fail():
        with pytest.raises(coterie.Unavailable):
            await reader.cache.get_many(VALUES)

    reader.run(fail())
    assert reader.fleet.scheduler.now - began < reader.host.driver.settings.timeout + 0.3
