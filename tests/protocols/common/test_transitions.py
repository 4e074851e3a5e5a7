"""Each transition table lists exactly the changes of state that the code makes.

A seeded random walk drives the real code, and a `Recorder` notes what each event does.
"""

import itertools
import random
from contextlib import contextmanager
from functools import partial

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.mesi.cacher import Cacher
from coterie.protocols.mesi.cacher import states as holder_states
from coterie.protocols.mesi.cacher.dirty import DirtyLines, OwnedLine
from coterie.protocols.mesi.cacher.eviction import CAPACITY, Lease, Line
from coterie.protocols.mesi.cacher.invalidation import Invalidator
from coterie.protocols.mesi.home import states as home_states
from coterie.protocols.mesi.home.directory import Directory
from coterie.protocols.mesi.home.home import Home
from coterie.protocols.mesi.home.invalidation import InvalidationTracker
from coterie.protocols.mesi.home.writes import WriteScheduler
from coterie.protocols.mesi.messages import INVALID, MODIFIED, LineRequests, Set
from coterie.protocols.plugin import FOREVER, Failure
from coterie.protocols.queue.messages import (
    DROP_OLDEST,
    CancelMessages,
    Configure,
    DeleteQueue,
    Discard,
    DropDeadLetters,
    Expire,
    Purge,
    Recall,
    Redrive,
    RescheduleMessages,
)
from coterie.protocols.queue.state import states as message_states
from coterie.protocols.raft.consensus.state import progress
from coterie.protocols.records import Snapshot

from support.cache_harness import CACHE, CacheHarness, Reader
from support.queue_partition import SECOND, VERBS, Partition

NAME = (CACHE, "k")
WALKS_MIN, WALKS_MAX = 200, 3_000


class Recorder:
    """Collects (source, event, target). A change belongs to the innermost event in progress, or
    with `outermost` to that one."""

    def __init__(self, *, outermost=False):
        self.seen = set()
        self._outermost = outermost
        self._events = []
        self.follow(dict)

    def follow(self, read_states):
        """`read_states` returns a dict with the state of each machine."""
        self._read_states = read_states
        self._states = read_states()

    def _sample(self):
        before, self._states = self._states, self._read_states()
        event = self._events[-1] if self._events else "an event that the table lacks"
        for key, target in self._states.items():
            if before[key] is not target:
                self.seen.add((before[key].name, event, target.name))

    @contextmanager
    def event(self, name):
        if self._outermost and self._events:
            yield
            return
        self._sample()
        self._events.append(name)
        yield
        self._sample()
        self._events.pop()

    def watch(self, monkeypatch, events):
        """Make each call of these methods an event."""
        for (owner, method), name in events.items():
            monkeypatch.setattr(owner, method, self.event(name)(getattr(owner, method)))


def listed(table):
    return {
        (source.name, row.event, target.name)
        for row in table
        for source in row.sources
        for target in row.targets
        if source is not target
    }


def compare(table, seen, walk):
    """Repeat `walk`, which adds to `seen`, until it has made even the rarest transition."""
    expected = listed(table)
    for count in range(WALKS_MAX):
        walk()
        if count >= WALKS_MIN and seen >= expected:
            break
    assert seen == expected


def test_follower_progress_follows_its_table():
    rng, recorder = random.Random(1), Recorder()
    peer = progress.Progress(
        "n2",
        1,
        voter=True,
        next_index=5,
        beat=0,
        node_inflight=progress.BytesInFlight(),
        link=progress.FollowerLink(0),
    )
    recorder.follow(lambda: {"peer": peer.state})

    def count_as_dead():
        if peer.state is progress.REPLICATE:
            peer.suspend(1)

    events = {
        "follower counts as dead": count_as_dead,
        "append sent": lambda: peer.sent(peer.next, 100, 1),
        "append acknowledged": lambda: peer.appended(rng.randint(0, peer.next)),
        "later heartbeat acknowledged": peer.retry,
        "rewind": lambda: peer.probe(rng.randint(0, peer.next)),
        "no usable snapshot": lambda: peer.pause(1),
    }
    for name in rng.choices(list(events), k=2_000):
        with recorder.event(name):
            events[name]()
        assert peer.match < peer.next
        assert peer.state is progress.REPLICATE or not peer.inflight
        assert peer.node_inflight.bytes == sum(size for _, size in peer.inflight)
    assert recorder.seen == listed(progress.PROGRESS_TRANSITIONS)


def test_snapshot_transfer_follows_its_table():
    rng, recorder = random.Random(1), Recorder()
    sending = progress.SnapshotTransfer(Snapshot(index=1, term=1, size=100, digest=b""))
    recorder.follow(lambda: {"transfer": sending.state})
    events = {
        "request sent": lambda: sending.state is progress.QUERY and sending.queried(),
        "offset received": lambda: sending.acknowledge(rng.randint(0, 100)),
        "later heartbeat acknowledged": sending.retry,
    }
    for name in rng.choices(list(events), k=200):
        with recorder.event(name):
            events[name]()
        assert sending.received <= sending.sent
    assert recorder.seen == listed(progress.SENDING_TRANSITIONS)


def walk_message(rng):
    """Yield the transitions of one message, in a queue that has room for one."""
    partition = Partition()
    partition.declare(
        visibility_us=2 * SECOND,
        max_deliveries=rng.choice([1, 2, 20]),
        max_length=1,
        on_full=DROP_OLDEST,
    )
    partition.apply(Configure("q", dead_retention_us=rng.choice([0, 0, 2 * SECOND])))
    row = {"delay_us": rng.choice([0, SECOND]), "ttl_us": rng.choice([0, 3 * SECOND])}
    (message,) = partition.put(b"body", **row).ids
    jobs, leases = partition.queue(), []

    def state():
        deleted = "q" not in partition.table.queues
        return message_states.ABSENT if deleted else message_states.state_of(jobs.store, message)

    def settle(verb):
        if leases:
            partition.settle(verb, leases[-1], argument_us=rng.choice([0, SECOND]))

    def pass_time():
        partition.pass_time(rng.choice([1.1, 2.1]), expire=False)
        partition.apply(Expire(partition.table.passed(partition.moment.time_us, 1)))

    def overflow():
        partition.put(b"newer")
        partition.settle("reject", *partition.lease())
        partition.apply(DropDeadLetters("q", count=1, kept=1))

    events = {
        **{verb: partial(settle, verb) for verb in VERBS},
        "lease": lambda: leases.extend(partition.lease(begun=rng.random() < 0.5)),
        "deadline": pass_time,
        "recall": lambda: leases and partition.apply(Recall("q", 7, 1, leases[-1].token)),
        "redrive": lambda: partition.apply(Redrive("q")),
    }
    last_events = {
        "overflow": overflow,
        "cancel": lambda: partition.apply(CancelMessages("q", (message,))),
        "reschedule": lambda: partition.apply(
            RescheduleMessages("q", (message,), delay_us=rng.choice([0, SECOND]))
        ),
        "discard": lambda: partition.apply(Discard("q", (message,))),
        "purge": lambda: partition.apply(Purge("q", dead=rng.random() < 0.5)),
        "delete": lambda: partition.apply(DeleteQueue("q")),
    }
    names = rng.choices([*events, *["lease", "deadline"] * 2], k=rng.randrange(20))
    if rng.random() < 0.3:  # often makes a suspect
        names[:0] = ["lease", "deadline"] * rng.choice([2, 3, 4])
    yield "ABSENT", "put", state().name
    for name in [*names, rng.choice(list(last_events))]:
        before, expired = state(), jobs.expired
        (events | last_events)[name]()
        if state() is not before:
            # The end of a retention is counted as an expiry too.
            ttl_ended = jobs.expired > expired and before is not message_states.DEAD
            yield before.name, "TTL ends" if ttl_ended else name, state().name


@pytest.mark.slow
def test_message_follows_its_table():
    rng, seen = random.Random(1), set()
    compare(message_states.TRANSITIONS, seen, lambda: seen.update(walk_message(rng)))


class CacheWalk:
    """Two near caches and a plain writer use one key, over a network that reorders messages.

    Each near cache has one request in flight at a time.
    """

    def __init__(self, rng, recorder, volatile=False):
        self.rng, self.recorder = rng, recorder
        self.harness = CacheHarness((), volatile=volatile)
        self.harness.readers = {name: Reader(self.harness, name, capacity=1) for name in "12"}
        self.sequences = itertools.count(1_000)

    def run(self, actions):
        harness, rng = self.harness, self.rng
        for action in rng.choices(actions, k=40):
            action(harness.readers[rng.choice("112")])
            for _ in range(rng.choice([0, 2, 12])):
                if rng.random() < 0.15:
                    harness.confirm()
                    harness.commit()
                elif harness.wire:
                    harness.deliver(rng.randrange(len(harness.wire)))

    def read(self, reader):
        if NAME not in reader.cacher.writes:
            self.harness.read(reader.name)

    def set_owned(self, reader):
        cacher = self.harness.readers["1"].cacher  # The harness models one write-back client.
        if NAME not in cacher.writes and not cacher.flights:
            self.harness.set_owned("1", b"owned")

    def set_near(self, reader):
        cacher = reader.cacher
        if NAME in cacher.writes or cacher.flights:
            return
        line = reader.lru.lines.get(NAME)
        if line is None or line.state != MODIFIED:
            self.harness.write_near(reader.name, Set(*NAME, b"near"), next(self.sequences))

    def set_plain(self, reader):
        self.harness.set(b"plain", next(self.sequences))

    def write_back(self, reader):
        self.harness.write_back(reader.name)

    def pass_time(self, reader):
        if self.harness.volatile:
            return  # The harness allows for the loss of a dirty line only in a durable cache.
        with self.recorder.event("lease expires"):
            self.harness.now += self.rng.choice([0.1, 0.6, 1.2])
        self.harness.tick(0, wake=self.rng.random() < 0.5)

    def common_actions(self):
        return [
            *[self.read, self.set_owned] * 4,
            *[self.pass_time] * 2,
            self.set_near,
            self.set_plain,
            self.write_back,
            lambda reader: self.harness.clear(next(self.sequences)),
        ]


def walk_holders(rng, recorder):
    walk = CacheWalk(rng, recorder)
    readers = walk.harness.readers
    recorder.follow(
        lambda: {name: holder_states.state_of(one.cacher, NAME) for name, one in readers.items()}
    )

    def evict(reader):
        other = Line(b"", 0, 0, INVALID, Lease(0, 0, 0), FOREVER, FOREVER)
        with recorder.event("eviction"):
            reader.lru.put((CACHE, "other"), other)
        walk.harness.turn_of(reader)

    def refuse(reader):
        number = reader.cacher.number
        if rng.random() < 0.5:
            walk.read(reader)
        reader.cacher.refused(number, Failure(Code.BUSY, "refused"))
        walk.harness.turn_of(reader)

    walk.run([*walk.common_actions(), evict, refuse, refuse])


@pytest.mark.slow
def test_mesi_holder_follows_its_table(monkeypatch):
    rng, recorder = random.Random(1), Recorder(outermost=True)
    events = {
        (Cacher, "read"): "read misses",
        (Cacher, "_fill"): "fill",
        (Cacher, "_unpark"): "lease renewed",
        (Cacher, "_fail"): "fetch fails",
        (Cacher, "_share"): "downgrade",
        (Invalidator, "invalidate"): "invalidation",
        (Cacher, "begin_write"): "write sent",
        (CacheHarness, "_written"): "write response",
        (OwnedLine, "write"): "local write",
        (DirtyLines, "release"): "release",
    }
    recorder.watch(monkeypatch, events)
    compare(holder_states.TRANSITIONS, recorder.seen, lambda: walk_holders(rng, recorder))


def walk_home(rng, recorder):
    walk = CacheWalk(rng, recorder, volatile=rng.random() < 0.3)
    harness = walk.harness
    recorder.follow(lambda: {"line": home_states.state_of(harness.home, NAME)})

    def read_bounded(reader):
        harness.read(reader.name, bounded=True)

    def leave(name):
        reader = harness.readers.pop(name)
        harness.home.on_line_requests(
            name, name, LineRequests(reader.cacher.number + 1, capacity=0)
        )

    faults = [lambda reader: harness.evict(), lambda reader: harness.refuse_proposals()]
    walk.run([*walk.common_actions(), *faults, read_bounded])
    harness.run()
    shared = home_states.state_of(harness.home, NAME) is home_states.S
    leave("2")
    if shared and rng.random() < 0.5:
        harness.readers["1"].lru.drop(NAME, CAPACITY)
        harness.read("1")
        harness.run()
    leave("1")


@pytest.mark.slow
def test_mesi_home_follows_its_table(monkeypatch):
    rng, recorder = random.Random(1), Recorder()
    events = {
        (Home, "fill"): "fetch",
        (Directory, "renew_lease"): "lease renewed",
        (WriteScheduler, "_start"): "write",
        (WriteScheduler, "_execute_waiting_clear"): "write",
        (WriteScheduler, "invalidate"): "eviction",
        (WriteScheduler, "_recall"): "recall",
        (WriteScheduler, "_finish"): "completion",
        (Home, "_respond"): "grant to the writer",
        (InvalidationTracker, "acknowledge"): "holder leaves",
    }
    recorder.watch(monkeypatch, events)
    compare(home_states.TRANSITIONS, recorder.seen, lambda: walk_home(rng, recorder))
