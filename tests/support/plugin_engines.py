"""Real engines on a perfect network and disk, each with its own third-party plugins."""

import lzma
from collections import deque
from hashlib import blake2b

import msgspec

from coterie.nodes.engine.assembly import assemble, versions_of
from coterie.nodes.storage.replay import Replay
from coterie.nodes.storage.snapshots import BLOCK_BYTES
from coterie.nodes.storage.wal import Batch
from coterie.protocols.allowances import Allowances
from coterie.protocols.plugin import Command, Request
from coterie.protocols.plugin_hosting.faults import PluginError, UnsupportedVersion
from coterie.protocols.plugin_hosting.journal import JOURNAL_BYTES
from coterie.protocols.plugin_hosting.replica_plugins import plugins_of
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import (
    CLUSTER_VERSION,
    COMMANDS,
    EntryRecord,
    Identity,
    Member,
    Record,
    Snapshot,
)
from coterie.protocols.registry import builtin
from coterie.protocols.replica.restoring import restore
from coterie.protocols.versions import CLUSTER, common_versions

from support.releases import FIXTURES

NODES = ("n0", "n1", "n2")

DISKS = dict[str, tuple[dict[str, list[Record]], list[tuple[Snapshot, bytes]], int]]


def recorded_disks(name):
    """Each node's records, the snapshots and the last sequence number of an old cluster.

    `compat/write_plugin_clusters.py` says what happened in it.
    """
    packed = (FIXTURES / "7f05062f" / "plugin_clusters.msgpack.xz").read_bytes()
    records, files, sequence = msgspec.msgpack.decode(lzma.decompress(packed), type=DISKS)[name]
    return records, dict(files), sequence


def recorded_entries(name, group):
    """The log of one group in `recorded_disks`."""
    replay = Replay()
    replay.take(Batch(1, 0, 0, recorded_disks(name)[0]["n0"]))
    return replay.groups()[group].entries


def _read(stream):
    try:
        return b"".join(stream)
    except PluginError:
        return b""


class Engines:
    """Raft's messages of the groups in `cut` are lost. `stops` says why nodes stopped.

    The nodes in `down` do not start. With `recording`, they have the `recorded_disks` of that name.
    """

    keeps_entries = False
    """Whether the disk still has the entries that a snapshot covers."""

    def __init__(
        self,
        *plugins,
        version=CLUSTER_VERSION,
        recording=None,
        nodes=NODES,
        down=(),
        partitions=1,
        journal_bytes=JOURNAL_BYTES,
        **settings,
    ):
        self.journal_bytes = journal_bytes
        self.settings = Settings(partitions=partitions, **settings)
        self.nodes = nodes
        self.version = version
        self.records = {node: [] for node in nodes}
        self.incarnations = dict.fromkeys(nodes, 1)
        self.engines, self.inboxes, self.results, self.stops, self.files = {}, {}, {}, {}, {}
        self.now, self.sequence, self.cut = 0.0, 0, ()
        self.warnings, self.allowances = [], {}
        if recording:
            self.records, self.files, self.sequence = recorded_disks(recording)
        self.restart(*plugins, nodes=[node for node in nodes if node not in down])

    def restart(self, *plugins, nodes=None, turns=300):
        for node in self.nodes if nodes is None else nodes:
            replay = Replay()
            replay.take(Batch(1, 0, 0, self.records[node]))
            allowances = self.allowances[node] = Allowances()
            installed = [*builtin(allowances=allowances), *(plugin() for plugin in plugins)]
            self.engines[node] = engine = assemble(
                Identity(0, node, self.incarnations[node]), installed, self.settings,
                [Member(name, 0, True) for name in self.nodes], replay.groups(), int(node[1:]),
                lambda replica, snapshot: restore(replica, self._blocks(snapshot)),
                common_versions(versions_of(installed), [((CLUSTER, self.version),)]),
                journal_bytes=self.journal_bytes, allowances=allowances,
            )  # fmt: skip
            self.inboxes[node] = deque()
            self.stops.pop(node, None)
            self._turn(node, engine.start, self.now)
        self.run(turns)

    def _blocks(self, snapshot):
        data = self.files[snapshot]
        return (data[at : at + BLOCK_BYTES] for at in range(0, len(data), BLOCK_BYTES))

    def wipe(self, node):
        self.records[node].clear()
        self.incarnations[node] += 1

    def run(self, turns):
        for _ in range(turns):
            self.now += 0.01
            for node, engine in list(self.engines.items()):
                engine.begin(self.now)
                while self.inboxes[node]:
                    method, *arguments = self.inboxes[node].popleft()
                    method(*arguments)
                self._turn(node, engine.end)

    def _turn(self, node, step, *arguments):
        try:
            effects = step(*arguments)
            self._execute(node, effects)
            stop = effects.stop and effects.stop.text
        except UnsupportedVersion as error:
            stop = str(error)
        if stop:
            self.stops[node] = stop
            del self.engines[node]

    def _execute(self, node, effects):
        engine, inbox = self.engines[node], self.inboxes[node]
        self.records[node] += effects.records
        self.warnings += effects.warnings
        if effects.records:
            inbox.append((engine.durable, effects.write_number))
        for (to, plugin), messages in effects.messages.items():
            kept = [one for one in messages if getattr(one, "group", None) not in self.cut]
            if to in self.engines:
                sender = (node, self.incarnations[node])
                self.inboxes[to].append((self.engines[to].receive, *sender, 0, plugin, kept))
        for request, results in effects.responses:
            self.results.update(zip(request.sequences, results, strict=True))
        for task in effects.disk_tasks:
            match task:
                case "save", (group, index, term, stream):
                    if not (data := _read(stream)):
                        inbox.append((engine.log.on_save_failed, group))
                        continue
                    snapshot = Snapshot(index, term, len(data), blake2b(data).digest())
                    self.files[snapshot] = data
                    inbox.append((engine.log.on_saved, group, snapshot))
                case "digest", (group, index, stream):
                    inbox.append((engine.log.on_digested, group, index, _read(stream)))
                case "fetch", (group, first, _):
                    written = [r for r in self.records[node] if type(r) is EntryRecord]
                    log = {r.entry.index: r.entry for r in written if r.group == group}
                    held = engine.log.groups.get(group)
                    is_compacted = held and held.snapshot and first <= held.snapshot.index
                    is_kept = self.keeps_entries or not is_compacted
                    entries = [log[n] for n in sorted(log) if n >= first and is_kept]
                    inbox.append((engine.log.on_fetched, group, first, entries))
                case "fetch_snapshot", (group, snapshot, offset, size):
                    data = self.files[snapshot][offset : offset + size]
                    inbox.append((engine.log.on_snapshot_fetched, group, snapshot, offset, data))

    def leader(self, group):
        return next(node for node, e in self.engines.items() if e.log.leader(group)[0] == node)

    def call(self, plugin, group, operation, *, client=7, session=0, turns=10, key=None):
        """The response, or None if there is none yet. All responses stay in the window."""
        self.sequence += 1
        request = Request(plugin, client, session, group, 0, 10**8, [self.sequence], [operation])
        request.keys = key and {self.sequence: key}
        if all(engine.log.leader(group)[0] != node for node, engine in self.engines.items()):
            self.run(turns)  # A transfer is under way.
        node = self.leader(group)
        self.inboxes[node].append((self.engines[node].on_request, request))
        self.run(turns)
        return self.results.get(self.sequence)

    def propose(self, group, plugin, operation, session):
        """Append an operation that the leader would refuse, as its predecessor may have."""
        command = Command(plugin, 7, session, 0, 0, [0], [operation])
        group = self.engines[self.leader(group)].log.groups[group]
        group.lead(COMMANDS, group.replica.codec.encode([command]))
        self.run(10)

    def assert_equal(self):
        self.run(30)
        assert not self.stops
        for group in range(self.settings.partitions + 1):
            replicas = [e.replicas[group] for e in self.engines.values() if group in e.replicas]
            assert len({b"".join(r.snapshot(0, 0, b"", to_compare=True)) for r in replicas}) == 1
            for name in replicas[0].hosting.guests:
                machines = [plugins_of(replica).machine(name) for replica in replicas]
                assert len({one and b"".join(one.snapshot()) for one in machines}) == 1

    def guest(self, node, name="sales", group=1):
        return self.engines[node].replicas[group].hosting.guests[name]

    def machine(self, node, name="sales", group=1):
        return plugins_of(self.engines[node].replicas[group]).machine(name)
