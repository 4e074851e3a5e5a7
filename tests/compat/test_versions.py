"""Version negotiation between real engines, and the errors for unknown format versions."""

import json
from collections import deque

import msgspec
import pytest

from coterie.bench.verification.simulation.counter import CounterMachine
from coterie.nodes import identity
from coterie.nodes.engine import assembly, version_gate
from coterie.nodes.local.layout import PlanDiffers, load_layout, save_layout
from coterie.nodes.storage.replay import Replay
from coterie.nodes.storage.wal import Batch
from coterie.protocols.errors import Code
from coterie.protocols.placement.messages import AddMember, Changed, FinishUpgrade
from coterie.protocols.plugin import Command, Migration, Operation, Replicated, Request, Result
from coterie.protocols.raft.consensus.membership import encode
from coterie.protocols.raft.consensus.state import group
from coterie.protocols.raft.joining import upgrades
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import COMMANDS, Configuration, Identity, Member
from coterie.protocols.registry import BadPlugin, Registry, builtin
from coterie.protocols.replica import migrations
from coterie.protocols.replica.commands import CommandCodec, Window
from coterie.protocols.replica.migrations import UnsupportedVersion
from coterie.protocols.versions import CLUSTER, OLDEST, check_support, since

from support.processes import coterie
from support.releases import FIXTURES

OLD, NEW = OLDEST, OLDEST + 1


@since(NEW, "note")
class Add(Operation, frozen=True, tag=0):
    amount: int = 1
    note: str = ""


@since(NEW)
class AddMore(Operation, frozen=True, tag=1):
    amount: int = 100


@since(NEW, "unit")
class Total(Result, frozen=True, tag=2):
    total: int
    unit: str = ""


class Counter(Replicated):
    name, placement, messages = "counter", "partitioned", (Add, AddMore, Total)

    def machine(self, group):
        return CounterMachine(Total)


class Engines:
    """Engines with a perfect network and disk, each supporting its own cluster version."""

    def __init__(self, *versions, **settings):
        self.settings = Settings(partitions=1, **settings)
        self.members = [Member(f"n{n}", 0, True) for n in range(len(versions))]
        self.records = {member.node: [] for member in self.members}
        self.engines, self.inboxes, self.results, self.stops = {}, {}, {}, {}
        self.now, self.sequence = 0.0, 0
        for member, version in zip(self.members, versions, strict=True):
            self.start(member.node, version)
        self.run()

    def start(self, node, version, incarnation=1, plugin=1):
        replay = Replay()
        replay.take(Batch(1, 0, 0, self.records[node]))
        counter = Counter()
        counter.version = plugin
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(assembly, "CLUSTER_VERSION", version)
            self.engines[node] = engine = assembly.assemble(
                Identity(0, node, incarnation), [*builtin(), counter], self.settings,
                self.members, replay.groups(), int(node[1:]),
            )  # fmt: skip
        self.inboxes[node] = deque()
        self.execute(node, engine.start(self.now))

    def execute(self, node, effects):
        self.records[node] += effects.records
        if effects.records:
            self.inboxes[node].append(("durable", effects.write_number))
        incarnation = self.engines[node].identity.incarnation
        for (to, plugin), messages in effects.messages.items():
            if to in self.engines:
                self.inboxes[to].append(("receive", node, incarnation, 0, plugin, messages))
        for request, results in effects.responses:
            self.results.update(zip(request.sequences, results, strict=True))
        if effects.stop:
            self.stops[node] = effects.stop.text
            del self.engines[node]

    def run(self, turns=400):
        for _ in range(turns):
            self.now += 0.01
            for node, engine in list(self.engines.items()):
                engine.begin(self.now)
                while self.inboxes[node]:
                    method, *arguments = self.inboxes[node].popleft()
                    getattr(engine, method)(*arguments)
                self.execute(node, engine.end())

    def leader(self, group=1):
        return next(node for node, e in self.engines.items() if e.log.leader(group)[0] == node)

    def restart_all(self, version, **options):
        for node in list(self.engines):
            self.start(node, version, **options)
        self.run(150)

    def finish(self, version, *others, node=None):
        operations = FinishUpgrade(version), *others
        return self.call(*operations, node=node, plugin="placement", group=0, turns=60)[0]

    def call(self, *operations, node=None, plugin="counter", group=1, turns=10):
        sequences = range(self.sequence, self.sequence + len(operations))
        self.sequence = sequences.stop
        request = Request(plugin, 7, 0, group, 0, 10**8, list(sequences), operations)
        self.inboxes[node or self.leader(group)].append(("on_request", request))
        self.run(turns)
        return [self.results[sequence] for sequence in sequences]

    def versions(self):
        replicas = [r for engine in self.engines.values() for r in engine.replicas.values()]
        return {replica.moment.cluster_version for replica in replicas}


def test_a_fresh_cluster_has_the_newest_version_from_its_first_entry():
    cluster = Engines(NEW, NEW, NEW)
    first = cluster.engines["n0"].log.groups[0].configurations[0]
    assert (first.at, dict(first.configuration.plugins)[CLUSTER]) == (1, NEW)
    assert len(cluster.engines["n0"].log.groups[1].configurations) == 1
    assert cluster.call(AddMore(), Add(note="x")) == [Total(100), Total(101)]


def test_new_messages_wait_for_the_last_member():
    cluster = Engines(NEW, NEW, OLD)
    del cluster.engines["n2"]
    cluster.run()
    assert cluster.versions() == {OLD}
    kind, plain, field = cluster.call(AddMore(), Add(), Add(note="x"))
    assert (kind.code, plain, field.code) == (Code.UNSUPPORTED, Total(1), Code.UNSUPPORTED)
    assert (
        f"with note needs cluster version {NEW}, but the cluster is at version {OLD}" in field.text
    )
    (follower,) = cluster.engines.keys() - {cluster.leader()}
    assert cluster.call(AddMore(), node=follower)[0].code is Code.NOT_LEADER
    cluster.start("n2", NEW)
    cluster.run()
    assert cluster.finish(NEW) == Changed()
    assert cluster.versions() == {NEW}
    assert cluster.call(AddMore()) == [Total(101)]


def test_a_plugin_cannot_propose_a_message_too_early():
    cluster = Engines(NEW, NEW, OLD)
    del cluster.engines["n2"]
    cluster.run()
    port = cluster.engines[cluster.leader()].called("counter").port
    port.propose(1, Command("counter", 0, 0, 0, 0, [-1], [AddMore()]), None)
    assert cluster.call(Add()) == [Total(1)]


def test_a_learner_holds_the_version_back():
    cluster = Engines(NEW, NEW, NEW, NEW, NEW, OLD)
    assert not cluster.engines["n0"].log.configuration().members[5].voter
    assert cluster.versions() == {OLD}


def test_all_nodes_and_their_plugins_may_go_back_until_the_upgrade_is_finished():
    cluster = Engines(OLD, OLD, OLD)
    cluster.restart_all(NEW, plugin=2)
    assert cluster.call(Add()) == [Total(1)]
    cluster.restart_all(OLD)
    assert (cluster.call(Add()), cluster.versions(), cluster.stops) == ([Total(2)], {OLD}, {})
    cluster.restart_all(NEW, plugin=2)
    assert [cluster.finish(NEW), cluster.finish(NEW), cluster.versions()] == [
        Changed(),
        Changed(),
        {NEW},
    ]
    assert dict(cluster.engines["n0"].replicas[1].versions)["counter"] == 2


def test_a_refused_finish_names_the_node_and_has_no_later_effect():
    cluster = Engines(NEW, NEW, OLD)
    refusal = cluster.finish(NEW)
    assert (refusal.code, refusal.text[-5:]) == (Code.UNSUPPORTED, "of n2")
    del cluster.engines["n2"]
    cluster.run(150)
    refusal = cluster.finish(NEW)
    assert refusal.code is Code.BUSY and "no response from n2" in refusal.text
    cluster.start("n2", NEW)
    cluster.run(150)
    assert cluster.versions() == {OLD}


def test_finish_does_not_trust_what_a_node_reported_earlier():
    cluster = Engines(NEW, NEW, OLD)
    cluster.restart_all(NEW)
    first, second = (node for node in cluster.engines if node != cluster.leader(0))
    for old, new in ((first, second), (second, first)):
        for node, version in ((old, OLD), (new, NEW)):
            cluster.start(node, version)
            cluster.run(50)
        assert cluster.finish(NEW).text.endswith(f"upgrade of {old}")


def test_finish_goes_alone_to_the_leader_and_never_enters_the_log():
    cluster = Engines(NEW, NEW, OLD)
    follower = next(node for node in cluster.engines if node != cluster.leader(0))
    assert cluster.finish(NEW, node=follower).code is Code.NOT_LEADER
    assert cluster.finish(NEW, AddMember("n9", *["tcp://host:1"] * 3)).code is Code.MALFORMED


def test_a_local_cluster_finishes_its_upgrade_by_itself():
    cluster = Engines(OLD, finishes_upgrades=True)
    cluster.restart_all(NEW)
    assert cluster.versions() == {NEW}


@pytest.mark.parametrize("wiped", [False, True])
def test_an_older_node_stops_after_the_upgrade_and_names_both_versions(wiped):
    cluster = Engines(NEW, NEW, OLD)
    cluster.start("n2", NEW)
    cluster.run()
    assert cluster.finish(NEW) == Changed()
    if wiped:
        cluster.records["n2"].clear()
    cluster.start("n2", OLD, incarnation=1 + wiped)
    cluster.run()
    assert f"version {OLD}, but the cluster's data is at version {NEW}" in cluster.stops["n2"]


def test_a_cluster_below_the_oldest_version_appends_no_command_until_it_has_risen(monkeypatch):
    cluster = Engines(OLD, OLD, OLD)
    assert cluster.call(Add()) == [Total(1)]
    for module in (group, upgrades, version_gate):
        monkeypatch.setattr(module, "OLDEST", NEW)
    lead, versions_of_commands = group.Group.lead, set()

    def record(self, kind, *arguments):
        if kind == COMMANDS:
            versions_of_commands.add(dict(self.configuration.plugins)[CLUSTER])
        return lead(self, kind, *arguments)

    monkeypatch.setattr(group.Group, "lead", record)
    del cluster.engines["n2"]  # The rise needs only a majority.
    for node in ("n0", "n1"):
        cluster.start(node, NEW)
    while not any(e.log.leader(1)[0] == node for node, e in cluster.engines.items()):
        cluster.run(1)
    assert cluster.engines[cluster.leader()].replicas[1].moment.cluster_version == OLD
    assert cluster.call(AddMore(), turns=1)[0].code is Code.BUSY
    assert cluster.call(Add(), turns=200) == [Total(2)]
    assert cluster.versions() == versions_of_commands == {NEW}


def test_a_cluster_below_the_oldest_version_skips_to_the_newest(monkeypatch):
    """At a version in between, its queues would lose what tells them from newer ones."""
    cluster = Engines(OLD, OLD, OLD)
    for module in (group, upgrades, version_gate):
        monkeypatch.setattr(module, "OLDEST", NEW)
    cluster.restart_all(NEW + 1)
    cluster.run()
    assert cluster.versions() == {NEW + 1}
    assert len(cluster.engines["n0"].log.groups[0].configurations) == 2


def test_a_leader_does_not_raise_a_majority_of_older_nodes_to_the_oldest_version(monkeypatch):
    cluster = Engines(NEW, NEW, OLD)
    follower = "n1" if cluster.leader(group=0) == "n0" else "n0"
    cluster.start(follower, OLD)
    cluster.run()
    assert cluster.leader(group=0) not in (follower, "n2")
    monkeypatch.setattr(upgrades, "OLDEST", NEW)
    cluster.run()
    assert cluster.versions() == {OLD} and not cluster.stops


def test_a_replica_refuses_an_upgrade_it_does_not_support():
    replica = assembly.replicas_of(builtin()).make(1)
    with pytest.raises(UnsupportedVersion, match=r"queue version 1, .* at version 9"):
        replica.configure(encode(Configuration(1, (), (("queue", 9),))))


def test_the_kind_of_store_is_not_an_upgrade():
    assert "--store" in check_support((("mesi", 2),), (("mesi", 1),)).text


def test_unset_new_fields_are_not_encoded():
    codec, pack = CommandCodec({"counter": Counter.messages}), msgspec.msgpack.encode
    operations = [Add(), Add(note="x")]
    payload = codec.encode([Command("counter", 1, 0, 0, 0, [1, 2], operations)])
    (frame,) = assembly.bus_codec([Counter()]).encode_request(
        "counter", *[1] * 6, [1, 2], operations
    )
    expected = pack([[0, 1], [0, 1, "x"]])
    assert expected in payload and expected in frame
    assert codec.decode(payload)[0].operations == operations
    (chunk,) = codec.encode_windows([(1, Window(1, responses={1: Total(5)}))])
    assert chunk.endswith(pack([2, 5]))
    assert encode(Configuration(1, ())) == pack([1, [], [], []])


def test_migrations_chain_and_may_skip_versions():
    plugin = Counter()
    plugin.migrations = {
        n: Migration(lambda _, n=n: [n], lambda m, n=n: [*m, n + 1]) for n in (3, 1)
    }

    def migrate(_, *arguments):
        return migrations.migrate(plugin, *arguments)

    assert [migrate("counter", 1, [5], None, n) for n in range(1, 6)] == [[1], [3], [3], [5], [5]]
    assert migrate("counter", 1, [1], 1, 5) == [1, 2, 4]
    assert migrate("counter", 1, [3], 2, 3) == [3]
    with pytest.raises(BadPlugin, match="versions below 1"):
        Registry([plugin])


def test_since_rejects_fields_that_cannot_be_omitted():
    class Wrong(Operation, frozen=True, tag=0):
        required: int
        early: int = 0
        last: int = 0

    with pytest.raises(TypeError, match="defaults"):
        since(2, "required")(Wrong)
    plugin = Counter()
    plugin.messages = (since(2, "early")(Wrong),)
    with pytest.raises(BadPlugin, match="must come last"):
        Registry([plugin])


def test_json_files_carry_a_version_and_a_newer_one_is_refused(tmp_path):
    identity.load(tmp_path, "node1")
    save_layout(tmp_path, [])
    for name in ("node.json", "cluster.json"):
        assert json.loads((tmp_path / name).read_text())["version"] == 1
        (tmp_path / name).write_text('{"version": 9}')
    both = "version 9, but this release reads version 1"
    with pytest.raises(identity.UnreadableIdentity, match=both):
        identity.load(tmp_path, "node1")
    with pytest.raises(PlanDiffers, match=both):
        load_layout(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["verify", "restore"])
def test_a_newer_backup_is_not_called_damaged(command, tmp_path):
    (tmp_path / "b").write_bytes(
        (FIXTURES / "b7ca848/backup").read_bytes().replace(b"1\n", b"12\n", 1)
    )
    result = coterie("snapshot", command, "b", cwd=tmp_path)
    assert result.returncode == 65 and "is damaged" not in result.stderr
    assert "version 12, but this release reads version 2" in result.stderr
