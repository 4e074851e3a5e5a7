"""What a watch costs, and how it arrives at the last value after each fault."""

import random
from collections import Counter

import pytest

from coterie.bench.verification.simulation import scenario
from coterie.bench.verification.simulation.host import SimulatedHost
from coterie.bench.verification.simulation.mix import CacheSetup
from coterie.bus.frame import Kind
from coterie.clients.cache.watching import EntryWatcher
from coterie.clients.core.cache.watches import Watches
from coterie.clients.core.policy import QUIET_S
from coterie.protocols.mesi.home import watchers
from coterie.protocols.mesi.home.directory import WATCHER_IDLE_S
from coterie.protocols.mesi.messages import CheckWatches, Entry, KeyChanged

from support.simulated_fleet import Fleet

pytestmark = pytest.mark.slow


class Site:
    """One partition, a writer and a watcher. `cut` has the nodes that the watcher cannot reach."""

    def __init__(self):
        self.fleet = fleet = Fleet()
        self.writer, self.watcher = self._host("writer"), self._host("watcher")
        self.send, fleet.network.send = fleet.network.send, self._send
        self.cut, self.sent = set(), Counter()
        fleet.wait(3)

    def _host(self, name):
        host = SimulatedHost(self.fleet.cluster, name, random.Random(name))
        self.fleet.clients.hosts[name] = host
        return host

    def _send(self, now, sender, to, frame, *more):
        if "watcher" in (sender, to) and self.cut & {sender, to}:
            return None
        if sender == "watcher":
            codec = self.fleet.scenario.codec
            plugin, _, request = codec.decode(frame, 0, (Kind.REQUEST,), first_contact=True)
            self.sent.update(map(type, request.operations if plugin == "mesi" else []))
        return self.send(now, sender, to, frame, *more)

    @property
    def home(self):
        return self.fleet.leader(1).engine._plugins["mesi"].homes[1]

    def set(self, key, value):
        """Return how long it took."""
        began = self.fleet.scheduler.now
        task = self.writer.spawn(self.writer.client.cache("c").set(key, value))
        self.fleet.until(task.done, 20)
        task.result()
        return self.fleet.scheduler.now - began

    def watch(self, *keys):
        """Return the values of each key, and the tasks that append them."""

        async def follow(key):
            async for value in self.watcher.client.cache("c").watch(key):
                seen[key].append(value)

        seen = {key: [] for key in keys}
        self.tasks = [self.watcher.spawn(follow(key)) for key in keys]
        self.fleet.until(lambda: all(seen.values()), 5)
        self.fleet.wait(0.5)
        return seen


@pytest.fixture
def site(monkeypatch):
    caches = CacheSetup(random.Random(1), groups=1)  # with the embedded store
    caches.memory_bytes = 0
    monkeypatch.setattr(scenario, "CacheSetup", lambda *_: caches)
    one = Site()
    yield one
    one.fleet.clients.discard()


def test_a_change_arrives_within_twice_the_time_of_its_set(site):
    site.set("k", b"0")
    seen = site.watch("k")
    set_s = site.set("k", b"1")
    site.fleet.until(lambda: seen["k"] == [b"0", b"1"], set_s)


def test_idle_watches_cost_one_check_and_no_commit(site):
    before = site.fleet.leader(1).engine.replicas[1].moment.number
    site.watch(*map(str, range(1_000)))
    site.sent.clear()
    site.fleet.wait(2 * WATCHER_IDLE_S)
    assert site.sent == {CheckWatches: pytest.approx(2 * WATCHER_IDLE_S / QUIET_S, abs=1)}
    assert site.fleet.leader(1).engine.replicas[1].moment.number == before
    assert not site.home.machine.listed


def test_a_silent_watcher_delays_no_writer_and_is_forgotten(site):
    site.set("k", b"0")
    site.watch("k", "other")
    site.cut.update(site.fleet.nodes)
    assert site.set("k", b"1") < 0.1
    site.fleet.until(lambda: not site.home.directory.held, WATCHER_IDLE_S + 6)


@pytest.mark.parametrize("is_last", [True, False])
def test_a_lost_notification_is_made_up_for(site, monkeypatch, is_last):
    seen = site.watch("k", "other")
    site.fleet.wait(QUIET_S - site.watcher.now() % QUIET_S + 0.1)  # just after a check
    with monkeypatch.context() as patch:
        port, notify = type(site.home.port), type(site.home.port).notify
        patch.setattr(port, "notify", lambda *a: type(a[-1]) is KeyChanged or notify(*a))
        site.set("k", b"1")
    site.fleet.wait(0.2)
    assert seen["k"] == [None]
    if not is_last:
        site.set("other", b"")
    site.fleet.until(lambda: seen["k"] == [None, b"1"], QUIET_S if is_last else 0.2)


def test_a_read_that_a_notification_overtakes_is_repeated(site, monkeypatch):
    seen, late = site.watch("k"), []
    with monkeypatch.context() as patch:
        patch.setattr(Watches, "_on_read", lambda *arguments: late.append(arguments))
        task = site.writer.spawn(site.writer.client.cache("c").delete("k"))  # changes nothing
        site.fleet.until(lambda: task.done() and late, 1)
    site.set("k", b"1")
    site.fleet.wait(0.1)
    Watches._on_read(*late.pop())
    site.fleet.until(lambda: seen["k"] == [None, b"1"], QUIET_S)


def test_a_watch_follows_a_new_home_at_once(site):
    seen = site.watch("k")
    site.fleet.wait(QUIET_S - site.watcher.now() % QUIET_S + 0.1)
    site.fleet.leader(1).crash()
    site.set("k", b"1")
    site.fleet.until(lambda: seen["k"] == [None, b"1"], 0.3)


def test_a_watch_reads_through_another_node_if_its_home_is_out_of_reach(site):
    seen = site.watch("k")
    site.cut.add(site.fleet.leader(1).name)
    site.set("k", b"1")
    site.fleet.until(lambda: seen["k"] == [None, b"1"], 20)


def test_a_watch_waits_out_an_outage(site):
    seen = site.watch("k")
    site.cut.update(site.fleet.nodes)
    site.set("k", b"1")
    site.fleet.wait(45)
    site.cut.clear()
    site.fleet.until(lambda: seen["k"] == [None, b"1"], 10)


def test_a_home_forgets_the_keys_that_nobody_watches_any_more(site, monkeypatch):
    monkeypatch.setattr(watchers, "SPARE_ROWS", 2)
    seen = site.watch(*"abcdefgh")
    for task in site.tasks[1:]:
        task.cancel()
    site.watcher.loop.wake()
    site.fleet.until(lambda: list(site.home.directory.held) == [("c", "a")], 2 * QUIET_S)
    site.set("a", b"1")
    site.fleet.until(lambda: seen["a"] == [None, b"1"], 0.2)


def test_a_value_that_was_seen_to_expire_does_not_return(site, monkeypatch):
    """A handover can lengthen a volatile value's TTL by the time of its transfer."""
    versions = iter([5, 0, 5, 0, 6])

    async def read(_):
        return Entry(next(versions))

    async def three():
        entries = site.watcher.client.cache("c")._watch_entries("k")
        return [(await anext(entries)).version for _ in range(3)]

    monkeypatch.setattr(EntryWatcher, "_read", read)
    task = site.watcher.spawn(three())
    site.fleet.until(task.done, 5)
    assert task.result() == [5, 0, 6]
