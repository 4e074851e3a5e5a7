"""Opens a node's data directory, and builds its engine from what is stored there."""

from __future__ import annotations

import os
import time
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple

import msgspec

from ...bus.codec import Codec
from ...protocols.plugin import Plugin
from ...protocols.raft.consensus.state.detector import ConnectionAge
from ...protocols.raft.plugin import Raft
from ...protocols.records import Identity
from ..config.configuration import NodeConfiguration
from ..engine.assembly import assemble, bus_codec
from ..engine.engine import Engine
from ..memory.budget import MemoryBudget
from ..plugins import installed
from ..start_progress import StartProgress
from ..storage.data_directory import Storage, open_storage
from ..system import monotonic_s
from . import bootstrap_files
from .store_choice import choose_store


class LoadedNode(NamedTuple):
    """A node that has its state, but has not started."""

    configuration: NodeConfiguration
    storage: Storage
    store_urls: tuple[str, ...]
    plugins: list[Plugin]
    codec: Codec
    engine: Engine
    raft: Raft
    progress: StartProgress


def load(
    configuration: NodeConfiguration,
    budget: MemoryBudget,
    connection_age_s: ConnectionAge,
    held: ExitStack,
) -> LoadedNode:
    """Load the node. Its data directory stays open until `held` closes."""
    progress = StartProgress(configuration.data_dir, monotonic_s)
    storage = open_storage(configuration, progress.step)
    held.callback(storage.disk.close)
    if storage.identity.cluster:
        bootstrap_files.delete_request(configuration.bootstrap_file)
    store_urls = choose_store(configuration, storage)
    plugins = installed(configuration, external=bool(store_urls), allowances=budget.allowances)
    codec = bus_codec(plugins)
    sizes = [state.snapshot.size for state in storage.recovered.values() if state.snapshot]
    advance = progress.step("loading snapshots", sum(sizes))
    engine = assemble(
        _identity(configuration, storage),
        plugins,
        configuration.raft_settings,
        configuration.members,
        storage.recovered,
        seed=int.from_bytes(os.urandom(8), "big"),
        restore_snapshot=partial(storage.snapshots.restore, advance=advance),
        body_files=storage.body_files,
        connection_age_s=connection_age_s,
        allowances=budget.allowances,
        capacity=budget.capacity,
    )
    engine.clock = monotonic_s
    engine.wall_clock = time.time
    raft = engine.log
    assert isinstance(raft, Raft)
    # Raft has copied what it needs; free the rest of the recovered log.
    storage = storage._replace(recovered={}, body_files=())
    return LoadedNode(configuration, storage, store_urls, plugins, codec, engine, raft, progress)


def _identity(configuration: NodeConfiguration, storage: Storage) -> Identity:
    own = next(m for m in configuration.members if m.node == configuration.name)
    return msgspec.structs.replace(
        storage.identity,
        client_endpoint=own.client_endpoint,
        peer_endpoint=own.peer_endpoint,
        publish_endpoint=own.publish_endpoint,
        key=configuration.keys.current.own_public if configuration.keys else "",
    )
