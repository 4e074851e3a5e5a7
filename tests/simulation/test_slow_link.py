"""A follower catches up under steady writes, through a link of little bandwidth."""

import pytest

from coterie.bench.verification.simulation.network import Conditions
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.nodes.storage.log import RETAINED_SEGMENTS, SEGMENTS_MAX
from coterie.nodes.storage.snapshots import KEPT
from coterie.protocols.errors import Code
from coterie.protocols.mesi.messages import Set, Written
from coterie.protocols.plugin import Failure
from coterie.protocols.raft.consensus.messages import AppendEntries, InstallSnapshot
from coterie.protocols.raft.settings import Settings

KEYS = 20
VALUE_BYTES = 10_000
SEGMENT_BYTES = 32_768
WRITE_S = 0.5


class SlowLink:
    """The follower has missed all writes so far. Frames to it queue up, as they do in TCP."""

    def __init__(self, bytes_per_s, missed=30, **settings):
        sim = self.sim = Simulation(1, Options(seconds=300, groups=2))
        sizes = {"piece_bytes": 5_000, "append_bytes": 20_000, "window_bytes": 80_000} | settings
        sim.scenario.settings = Settings(partitions=1, tail_bytes=30_000, **sizes)
        sim.scenario.drawn.segment_bytes = SEGMENT_BYTES
        sim.scenario.drawn.forgetful = sim.scenario.drawn.encode = False
        sim.scenario.caches.external = False
        sim.scenario.caches.memory_bytes = 0
        sim.network.conditions = Conditions()
        for node in sim.nodes.values():
            node.storage.stall_share = 0.0
            node.start()
        self.run(3)
        self.leader = next(node for node in sim.nodes.values() if node.leads(1))
        self.follower = next(n for n in sim.nodes.values() if not (n.leads(0) or n.leads(1)))
        self.follower.crash()
        self.writes = 0
        for _ in range(missed):
            self.write(0.01)
        self.bytes_per_s = bytes_per_s
        self.free_s = 0.0
        self.indexes = []
        self._send = sim.network.send
        sim.network.send = self._throttle
        self.follower.storage.sync_s = 0.05  # its heartbeat responses overtake its acks
        self.follower.start()

    def _throttle(self, now, sender, to, frame):
        if (sender, to) == (self.leader.name, self.follower.name):
            messages = frame.envelope.messages if hasattr(frame, "envelope") else ()
            appends = [m for m in messages if type(m) is AppendEntries and m.group == 1]
            self.indexes += [entry.index for append in appends for entry in append.entries]
            now = self.free_s = max(now, self.free_s) + sum(map(size, messages)) / self.bytes_per_s
        self._send(now, sender, to, frame)

    def run(self, seconds):
        self.sim.scheduler.run_until(self.sim.scheduler.now + seconds)

    def write(self, seconds=WRITE_S):
        self.writes += 1
        write = Set("cache", str(self.writes % KEYS), bytes(VALUE_BYTES))
        operator = self.sim.operator
        operator.leader_hint = self.leader.name
        results = []
        operator.request("mesi", 1, write, results.append, operator.log_time_us(1) + 5_000_000)
        self.run(seconds)
        while not results:
            self.run(0.01)
        assert type(results[0]) is Written
        if self.writes % 4 == 0:  # as when other groups fill the WAL
            raft = self.leader.engine.log
            raft.snapshots.request(raft.groups[1])

    def write_until(self, condition, writes_max=150):
        for _ in range(writes_max):
            self.write()
            if condition():
                return
        pytest.fail(f"lag {self.lag()}, {self.segments()} segments")

    def lag(self):
        return self.leader.engine.replicas[1].applied - self.follower.engine.replicas[1].applied

    def segments(self):
        return sum(name.endswith(".wal") for name in self.leader.storage.disk.names())

    def is_compact(self):
        names = self.leader.storage.snapshot_disk.names()
        snapshots = sum(name.startswith("1-") for name in names)
        return snapshots <= KEPT and self.segments() <= SEGMENTS_MAX + 1


def size(message):
    if type(message) is AppendEntries:
        return sum(len(entry.payload) for entry in message.entries)
    return len(message.data) if type(message) is InstallSnapshot else 0


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"piece_bytes": 50_000, "incoming_idle_s": 1.0},
        {"append_bytes": 60_000, "window_bytes": 240_000},
        {"append_bytes": 60_000, "window_bytes": 1},
    ],
    ids=["short messages", "slow pieces", "an append outlasts the grace", "a full window"],
)
@pytest.mark.slow
def test_one_snapshot_suffices_if_the_link_is_faster_than_the_writes(settings):
    link = SlowLink(1.5 * VALUE_BYTES / WRITE_S, **settings)
    link.write_until(lambda: link.follower.engine.log.snapshots.incoming)
    link.indexes.clear()
    link.write_until(lambda: link.lag() <= 1)
    assert len(link.indexes) == len(set(link.indexes))
    assert link.follower.engine.log.snapshots.installed == 1
    link.write_until(link.is_compact, 10)


@pytest.mark.slow
def test_the_log_is_bounded_if_the_link_is_slower_than_the_writes():
    link = SlowLink(0.2 * VALUE_BYTES / WRITE_S)
    for _ in range(130):
        link.write()
        assert link.segments() <= RETAINED_SEGMENTS + 2 * KEYS * VALUE_BYTES / SEGMENT_BYTES + 3


@pytest.mark.slow
def test_a_dead_follower_retains_nothing():
    link = SlowLink(VALUE_BYTES, transfer_silence_s=2.0)
    link.write_until(lambda: link.segments() > 3 * SEGMENTS_MAX)
    link.follower.crash()
    link.write_until(link.is_compact, 15)


@pytest.mark.slow
def test_a_full_disk_retains_nothing():
    link = SlowLink(VALUE_BYTES)
    link.write_until(lambda: link.segments() > 3 * SEGMENTS_MAX)
    assert link.leader.storage.log.retained
    link.leader._space.failure = Failure(Code.DISK_FULL)
    link.run(3)
    assert not link.leader.leads(1) and not link.leader.storage.log.retained


@pytest.mark.slow
def test_a_transfer_that_waits_for_its_turn_moves_to_the_newest_snapshot():
    link = SlowLink(VALUE_BYTES, incoming_snapshots=0)
    for _ in range(30):
        link.write()
    link.write_until(link.is_compact, 10)


@pytest.mark.slow
@pytest.mark.parametrize("missed", [33, 37, 41])
def test_the_snapshot_may_end_anywhere_in_a_segment(missed):
    link = SlowLink(1.5 * VALUE_BYTES / WRITE_S, missed)
    link.write_until(lambda: link.lag() <= 5)
    assert link.follower.engine.log.snapshots.installed == 1
