"""Builds an engine from plugins, replicas and Raft.

Real and simulated nodes both use `assemble`, so the simulator tests the production wiring.
Only here do plugins get more than their `Port`: those of group 0 that run the cluster, and those
that use body files, show clients' names or hand their memory to the next leader.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Literal, TypeAlias

import msgspec

from ...bus.codec import Codec, MessageTypes
from ...protocols.access import policy_of
from ...protocols.allowances import Allowances
from ...protocols.bodies.messages import MESSAGES as BODY_MESSAGES
from ...protocols.bodies.service import BodyService
from ...protocols.bodies.settings import BodySettings
from ...protocols.bodies.store import Bodies
from ...protocols.limits.shortages import ReportShortages
from ...protocols.placement.messages import Capacity, Labels
from ...protocols.plugin import CONTROL, ClientId, Plugin
from ...protocols.plugin_hosting.instance import Installed
from ...protocols.plugin_hosting.journal import JOURNAL_BYTES
from ...protocols.plugin_hosting.node_plugins import NodePlugins
from ...protocols.plugin_hosting.replica_plugins import ReplicaPlugins
from ...protocols.plugin_hosting.resyncs import PluginState
from ...protocols.raft.consensus.application import Application
from ...protocols.raft.consensus.state.detector import ConnectionAge, no_connection
from ...protocols.raft.hosting_port import RaftPort
from ...protocols.raft.messages import MESSAGES as RAFT_MESSAGES
from ...protocols.raft.messages import Introduce, Introduced
from ...protocols.raft.plugin import Raft
from ...protocols.raft.settings import Settings
from ...protocols.records import (
    CONFIGURATION,
    Configuration,
    GroupId,
    GroupState,
    Identity,
    Member,
    Snapshot,
)
from ...protocols.registry import Registry
from ...protocols.replica.body_files import FileName
from ...protocols.replica.commands import CommandCodec
from ...protocols.replica.migrations import Migrations, machines_of
from ...protocols.replica.replica import DIGEST_OPERATIONS, SESSIONS, Replica, Replicas
from ...protocols.users.messages import PLUGIN as USERS
from ...protocols.versions import CLUSTER, CLUSTER_VERSION, Versions, is_removable, raised
from ...protocols.wire import BUILTIN_MESSAGES
from .capacity import capacity_report
from .engine import Engine

RestoreSnapshot: TypeAlias = Callable[[Replica, Snapshot], None]
"""Loads a snapshot that the WAL refers to into an empty replica."""

_BuiltInHook: TypeAlias = Literal[
    "attach_body_files",
    "can_send",
    "identify",
    "leadership_handover",
    "may_promote",
    "promotes_jointly",
]

LOG_MESSAGES: tuple[type, ...] = (*RAFT_MESSAGES, *BODY_MESSAGES, PluginState, ReportShortages)
"""The messages that travel under Raft's name."""


def replicas_of(
    plugins: Sequence[Plugin],
    digest_operations: int = DIGEST_OPERATIONS,
    committed: Versions = (),
    journal_bytes: int = JOURNAL_BYTES,
    has_disk: bool = False,
    claimed: Versions | None = None,
) -> Replicas:
    """An empty replica collection that creates state machines from these plugins.

    `committed` are the cluster's latest known versions. With `has_disk`, an engine runs the
    replicas, and can read their snapshots and logs. They also accept the versions that a simulated
    node has `claimed` beyond its own.
    """
    ours = [plugin for plugin in plugins if not is_removable(plugin.name)]
    theirs = {plugin.name: Installed(plugin) for plugin in plugins if is_removable(plugin.name)}
    commands = CommandCodec({plugin.name: plugin.messages for plugin in ours})
    migrations = Migrations(plugins, raised(versions_of(plugins), [claimed or ()]))
    migrations.foresee(committed)
    hosting = partial(ReplicaPlugins, theirs, migrations, journal_bytes, has_disk)
    return Replicas(partial(machines_of, ours), commands, digest_operations, migrations, hosting)


def versions_of(plugins: Sequence[Plugin]) -> Versions:
    """The versions that a node with these plugins supports."""
    # Users and topics came with cluster versions 2 and 4, and have no version of their own.
    versioned = [(p.name, p.version) for p in plugins if not hasattr(p, "follows_cluster_version")]
    return tuple(sorted([(CLUSTER, CLUSTER_VERSION), *versioned]))


def assemble(
    identity: Identity,
    plugins: Sequence[Plugin],
    settings: Settings,
    configured: Sequence[Member],
    recovered: Mapping[GroupId, GroupState],
    seed: int,
    restore_snapshot: RestoreSnapshot | None = None,
    supported: Versions | None = None,
    *,
    body_files: Sequence[FileName] = (),
    body_settings: BodySettings | None = None,
    connection_age_s: ConnectionAge = no_connection,
    journal_bytes: int = JOURNAL_BYTES,
    allowances: Allowances | None = None,
    capacity: Callable[[int], Capacity] = lambda _: Capacity(),
) -> Engine:
    """Build an unstarted engine from fresh `plugins`, which exclude Raft.

    `restore_snapshot` is required if `recovered` names a snapshot; its errors propagate.
    With `supported`, the node claims these versions in place of its own, to simulate an upgrade.
    `allowances` are those that `plugins` have got. `capacity` is `MemoryBudget.capacity`.
    """
    allowances = allowances or Allowances()
    committed = _committed_versions(recovered.get(CONTROL) or GroupState())
    replicas = replicas_of(
        plugins,
        settings.digest_operations,
        committed,
        journal_bytes,
        has_disk=True,
        claimed=supported,
    )
    held = [group for group, state in recovered.items() if state.held]
    for group in sorted({CONTROL, *held}):
        replica = replicas[group] = replicas.make(group)
        state = recovered.get(group)
        if state is not None and state.snapshot is not None:
            assert restore_snapshot is not None
            restore_snapshot(replica, state.snapshot)
        elif state is not None and state.entries and state.entries[0].kind == CONFIGURATION:
            # Partitions need group 0's initial versions before its log is applied.
            replica.configure(state.entries[0].payload)
    supported = supported or versions_of(plugins)
    timeout_s = 2 * settings.election_timeout_max_s
    body_settings = body_settings or BodySettings(repair_timeout_s=timeout_s)
    store = Bodies(body_settings, body_files, allowances.unwritten_bodies)
    application = dataclasses.replace(
        _application(plugins, store, configured),
        can_serve=lambda group: engine.can_serve() and hosted.can_serve(group),
        may_lead=lambda group: hosted.may_lead(group),
        on_applied=lambda groups: hosted.review(group.group for group in groups),
        offered=lambda supported, in_force: hosted.code.offered(supported, in_force),
    )
    raft: Raft = Raft(
        identity,
        settings,
        replicas,
        recovered,
        configured,
        supported,
        application,
        allowances,
        connection_age_s,
    )
    bodies = BodyService(store)
    hosted: NodePlugins = NodePlugins(
        RaftPort(raft), allowances.plugin_outlines, allowances.plugin_snapshots
    )
    engine: Engine = Engine(
        identity,
        plugins,
        raft,
        bodies,
        hosted,
        replicas,
        (Introduce, Introduced),
        seed,
        allowances.idempotency_records,
    )
    named: dict[str, Any] = {plugin.name: plugin for plugin in plugins}
    if queue := named.get("queue"):
        allowances.unused.follow(lambda _: engine.called("queue"))
    if "mesi" in named:
        allowances.caches.follow(lambda _: engine.called("mesi"))
    if placement := named.pop("placement", None):
        placement.attach(
            raft.hosted,
            store,
            identity.incarnation,
            settings.partitions,
            settings.partitions_required,
            settings.return_s,
            Labels(settings.zone, settings.avoids_leading),
            settings.repair_s,
            own_report=lambda: capacity_report(
                capacity(queue.quotas.disk.most if queue else 0),
                engine.shortages.memory,
                allowances.volatile_caches.used(),
                raft.snapshots,
            ),
        )
        raft.hosted.avoids_leading = placement.avoids_leading
        hosted.code.gone = placement.gone
        engine.postponed_moves = placement.capacities.postponed
    if sessions := named.pop(SESSIONS, None):
        sessions.supported = raft.supported
        sessions.disk_full = engine.disk_full
    if users := named.pop(USERS, None):
        users.kinds = (*dict.fromkeys(policy_of(one).kind for one in named.values()), *users.kinds)
    for plugin in _having("leadership_handover", plugins):
        plugin.leadership_handover.attach(raft.hosted, partial(engine.called, plugin.name))
    for plugin in _having("attach_body_files", plugins):
        plugin.attach_body_files(store, bodies.repair, partial(engine.called, plugin.name))
        bodies.owners[plugin.name] = plugin.quotas.set_room
    return engine


def attach_client_names(
    plugins: Sequence[Plugin], identify: Callable[[ClientId], tuple[str, str] | None]
) -> None:
    """Only the server knows a client's name and address."""
    for plugin in _having("identify", plugins):
        plugin.identify = identify


def attach_output(plugins: Sequence[Plugin], can_send: Callable[[], bool]) -> None:
    """`can_send` tells whether the sockets take a large frame. They open after the engine."""
    for plugin in _having("can_send", plugins):
        plugin.can_send = can_send


def _having(attribute: _BuiltInHook, plugins: Sequence[Plugin]) -> list[Any]:
    """A third party's attribute of that name would mean something else."""
    return [one for one in plugins if hasattr(one, attribute) and not is_removable(one.name)]


def _committed_versions(control: GroupState) -> Versions:
    for entry in reversed(control.entries):
        if entry.kind == CONFIGURATION and entry.index <= control.commit:
            return msgspec.msgpack.decode(entry.payload, type=Configuration).plugins
    return ()


def _application(
    plugins: Sequence[Plugin], store: Bodies, configured: Sequence[Member]
) -> Application:
    """Without the placement plugin, the configured nodes are the voters."""
    names = [member.node for member in configured]
    policies = (one.may_promote for one in _having("may_promote", plugins))
    steps = (one.leadership_handover for one in _having("leadership_handover", plugins))
    jointly = (one.promotes_jointly for one in _having("promotes_jointly", plugins))
    return Application(
        store,
        next(policies, lambda _, node: node in names),
        next(steps, None),
        promotes_jointly=next(jointly, lambda _: False),
    )


def bus_codec(plugins: Sequence[Plugin]) -> Codec:
    """The codec of a node with these plugins and raft."""
    types_by_plugin = {
        name: MessageTypes(**roles) for name, roles in Registry(plugins).types_by_plugin().items()
    }
    types_by_plugin[Raft.name] = MessageTypes(peer=LOG_MESSAGES)
    return Codec(types_by_plugin, trusted=BUILTIN_MESSAGES)
