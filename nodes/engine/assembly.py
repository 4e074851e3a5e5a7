"""Builds an engine from plugins, replicas and Raft.

Real and simulated nodes both use `assemble`, so the simulator tests the production wiring.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TypeAlias

from ...bus.codec import Codec, Vocabulary
from ...protocols.commands import CommandCodec
from ...protocols.placement.plugin import PlacementPlugin
from ...protocols.plugin import CONTROL, Plugin
from ...protocols.raft.bootstrap import PluginSet
from ...protocols.raft.messages import MESSAGES as RAFT_MESSAGES
from ...protocols.raft.messages import Introduce, Introduced
from ...protocols.raft.plugin import Raft
from ...protocols.raft.settings import Settings
from ...protocols.records import GroupId, GroupState, Identity, Member, Snapshot
from ...protocols.registry import Registry
from ...protocols.replica import DIGEST_OPERATIONS, Replica, Replicas
from ...protocols.restoring import restore
from ...protocols.snapshot import DamagedSnapshot
from ..storage.disk import disk_error
from ..storage.snapshots import CorruptSnapshot
from .engine import Engine, machines_of

OpenSnapshot: TypeAlias = Callable[[GroupId, Snapshot], Iterable[bytes]]
"""Reads a snapshot that the WAL refers to. Raises `CorruptSnapshot` or `OSError`."""


def no_snapshots(group: GroupId, snapshot: Snapshot) -> Iterable[bytes]:
    """The `OpenSnapshot` of a node that has no snapshots."""
    raise CorruptSnapshot(group, snapshot, "is not there")


def replicas_of(plugins: Sequence[Plugin], digest_operations: int = DIGEST_OPERATIONS) -> Replicas:
    """An empty replica collection that creates state machines from these plugins."""
    commands = CommandCodec({plugin.name: plugin.messages for plugin in plugins})
    return Replicas(lambda group: machines_of(plugins, group), commands, digest_operations)


def versions_of(plugins: Sequence[Plugin]) -> PluginSet:
    """The sorted (name, version) pairs, as a configuration records them."""
    return tuple(sorted((plugin.name, plugin.version) for plugin in plugins))


def assemble(
    identity: Identity,
    plugins: Sequence[Plugin],
    settings: Settings,
    configured: Sequence[Member],
    recovered: Mapping[GroupId, GroupState],
    seed: int,
    open_snapshot: OpenSnapshot = no_snapshots,
) -> Engine:
    """Build an unstarted engine from fresh `plugins`, which exclude Raft.

    Raises `CorruptSnapshot` or `DiskFailed`.
    """
    replicas = replicas_of(plugins, settings.digest_operations)
    held = [group for group, state in recovered.items() if state.held]
    for group in sorted({CONTROL, *held}):
        replica = replicas[group] = replicas.make(group)
        state = recovered.get(group)
        if state is not None and state.snapshot is not None:
            _restore(replica, state.snapshot, open_snapshot(group, state.snapshot))
    raft = Raft(identity, settings, replicas, recovered, configured, versions_of(plugins))
    for plugin in plugins:
        if isinstance(plugin, PlacementPlugin):
            plugin.attach(raft.hosted, identity.incarnation, settings.partitions, settings.return_s)
    return Engine(identity, plugins, raft, replicas, (Introduce, Introduced), seed)


def _restore(replica: Replica, snapshot: Snapshot, stream: Iterable[bytes]) -> None:
    """Restore a replica. Damage may surface as a decoding error before the digest is checked."""
    try:
        restore(replica, stream)
    except DamagedSnapshot as damage:
        raise CorruptSnapshot(replica.group, snapshot, f"is damaged: {damage}") from damage
    except OSError as error:
        raise disk_error("reading a snapshot", error) from error


def bus_codec(plugins: Sequence[Plugin]) -> Codec:
    """The codec of a node with these plugins and raft."""
    vocabularies = {
        name: Vocabulary(**roles) for name, roles in Registry(plugins).vocabularies().items()
    }
    vocabularies[Raft.name] = Vocabulary(peer=RAFT_MESSAGES)
    return Codec(vocabularies)
