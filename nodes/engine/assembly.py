"""Builds an engine from plugins, replicas and Raft.

Real and simulated nodes both use `assemble`, so the simulator tests the production wiring.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TypeAlias

from ...bus.codec import Codec, MessageTypes
from ...protocols.bodies.messages import MESSAGES as BODY_MESSAGES
from ...protocols.bodies.service import BodyService
from ...protocols.bodies.settings import BodySettings
from ...protocols.bodies.store import Bodies
from ...protocols.body_files import FileName
from ...protocols.commands import CommandCodec
from ...protocols.mesi.plugin import MesiPlugin
from ...protocols.migrations import Migrations
from ...protocols.placement.plugin import PlacementPlugin
from ...protocols.plugin import CONTROL, Plugin
from ...protocols.queue.plugin import QueuePlugin
from ...protocols.raft.consensus.application import Application
from ...protocols.raft.consensus.state.detector import ConnectionAge, no_connection
from ...protocols.raft.messages import MESSAGES as RAFT_MESSAGES
from ...protocols.raft.messages import Introduce, Introduced
from ...protocols.raft.plugin import Raft
from ...protocols.raft.settings import Settings
from ...protocols.records import CONFIGURATION, GroupId, GroupState, Identity, Member, Snapshot
from ...protocols.registry import Registry
from ...protocols.replica import DIGEST_OPERATIONS, Replica, Replicas
from ...protocols.session.plugin import SessionPlugin
from ...protocols.topic.plugin import TopicPlugin
from ...protocols.users.permissions import third_party
from ...protocols.users.plugin import UsersPlugin
from ...protocols.versions import CLUSTER, CLUSTER_VERSION, Versions
from .engine import Engine, machines_of

RestoreSnapshot: TypeAlias = Callable[[Replica, Snapshot], None]
"""Loads a snapshot that the WAL refers to into an empty replica."""


LOG_MESSAGES = (*RAFT_MESSAGES, *BODY_MESSAGES)
"""The messages that travel under Raft's name."""


def replicas_of(plugins: Sequence[Plugin], digest_operations: int = DIGEST_OPERATIONS) -> Replicas:
    """An empty replica collection that creates state machines from these plugins."""
    commands = CommandCodec({plugin.name: plugin.messages for plugin in plugins})
    migrations = Migrations(plugins, versions_of(plugins))
    return Replicas(
        lambda group: machines_of(plugins, group), commands, digest_operations, migrations
    )


def versions_of(plugins: Sequence[Plugin]) -> Versions:
    """The versions that a node with these plugins supports."""
    # Users and topics came with cluster versions 2 and 4, and have no version of their own.
    versioned = [
        (p.name, p.version) for p in plugins if not isinstance(p, UsersPlugin | TopicPlugin)
    ]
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
) -> Engine:
    """Build an unstarted engine from fresh `plugins`, which exclude Raft.

    `restore_snapshot` is required if `recovered` names a snapshot; its errors propagate.
    With `supported`, the node claims these versions in place of its own, as an older release would.
    """
    replicas = replicas_of(plugins, settings.digest_operations)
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
    store = Bodies(body_settings or BodySettings(repair_timeout_s=timeout_s), body_files)
    application = _application(plugins, store, configured, lambda: engine.can_serve())
    raft = Raft(
        identity,
        settings,
        replicas,
        recovered,
        configured,
        supported,
        application,
        connection_age_s,
    )
    bodies = BodyService(store, raft.upgrades.supported_by)
    engine: Engine = Engine(
        identity, plugins, raft, bodies, replicas, (Introduce, Introduced), seed
    )
    for plugin in plugins:
        if isinstance(plugin, PlacementPlugin):
            plugin.attach(
                raft.hosted,
                store,
                identity.incarnation,
                settings.partitions,
                settings.partitions_required,
                settings.return_s,
            )
        elif isinstance(plugin, SessionPlugin):
            plugin.supported = raft.supported
            plugin.disk_full = engine.disk_full
        elif isinstance(plugin, MesiPlugin):
            plugin.handovers.attach(raft.hosted, partial(engine.called, plugin.name))
        elif isinstance(plugin, QueuePlugin):
            plugin.attach(store, bodies.repair, partial(engine.called, plugin.name))
        elif isinstance(plugin, UsersPlugin):
            plugin.kinds += tuple(other.name for other in third_party(plugins))
    return engine


def _application(
    plugins: Sequence[Plugin],
    store: Bodies,
    configured: Sequence[Member],
    can_serve: Callable[[], bool],
) -> Application:
    """Without the placement plugin, the configured nodes are the voters."""
    names = [member.node for member in configured]
    policies = (one.may_promote for one in plugins if isinstance(one, PlacementPlugin))
    steps = (one.handovers for one in plugins if isinstance(one, MesiPlugin))
    return Application(
        store, next(policies, lambda _, node: node in names), next(steps, None), can_serve
    )


def bus_codec(plugins: Sequence[Plugin]) -> Codec:
    """The codec of a node with these plugins and raft."""
    types_by_plugin = {
        name: MessageTypes(**roles) for name, roles in Registry(plugins).types_by_plugin().items()
    }
    types_by_plugin[Raft.name] = MessageTypes(peer=LOG_MESSAGES)
    return Codec(types_by_plugin)
