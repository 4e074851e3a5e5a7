"""Chooses and opens a node's store.

`--initial-store` is a store for new clusters that leaves an existing embedded one as it is.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from importlib import import_module
from typing import cast

import msgspec

from ...protocols.mesi.messages import EXTERNAL
from ...protocols.plugin import CONTROL
from ...protocols.records import CONFIGURATION, Configuration
from ...protocols.replica.snapshot import DamagedSnapshot, Reader, UnknownFormat
from ..config.configuration import NodeConfiguration
from ..descriptors import with_descriptors
from ..engine.engine import Engine
from ..storage.data_directory import Storage
from ..stores.dispatcher import Store

PROBE_TIMEOUT_S = 1.0


def open_store(
    urls: tuple[str, ...], engine: Engine, loop: asyncio.AbstractEventLoop
) -> Store | None:
    """None for the embedded store."""
    if not urls:
        return None
    # Imported only when needed, to keep start-up fast.
    store = with_descriptors(import_module, "..stores.redis_store", __package__)
    opened = store.RedisStore(urls, lambda: engine.identity.cluster, lambda: os.urandom(8).hex())
    opened.start_monitor(loop)
    return cast(Store, opened)


def choose_store(configuration: NodeConfiguration, storage: Storage) -> tuple[str, ...]:
    """The URLs of the store to use; empty for the embedded one."""
    if not configuration.initial_store:
        return configuration.store
    if recorded := _recorded_configuration(storage):
        external = ("mesi", EXTERNAL) in msgspec.msgpack.decode(
            recorded, type=Configuration
        ).plugins
    else:
        # If no member answers and this is wrong, the node is refused before it stores anything.
        from ..admin.probe import running_members

        peers = [p.client_endpoint for p in configuration.peers if p.name != configuration.name]
        members = running_members(peers, configuration.keys or "", PROBE_TIMEOUT_S)
        external = all(("mesi", EXTERNAL) in member.supported for member in members)
    return configuration.initial_store if external else ()


def _recorded_configuration(storage: Storage) -> bytes:
    state = storage.recovered.get(CONTROL)
    if state is None:
        return b""
    if state.snapshot is not None:
        reader = Reader(CONTROL)
        with contextlib.suppress(DamagedSnapshot, UnknownFormat):  # reported when it is loaded
            for block in storage.snapshots.open(CONTROL, state.snapshot):
                list(reader.feed(block))
                if reader.header is not None:
                    return reader.header.configuration
    return next((entry.payload for entry in state.entries if entry.kind == CONFIGURATION), b"")
