"""Takes a node's memory for queues or caches away for a while, as other data does in practice."""

from __future__ import annotations

from .....protocols.mesi.plugin import MesiPlugin
from .....protocols.queue.plugin import QueuePlugin
from ..node import SimulatedNode
from .process import Process

PAUSE_MAX_S, LASTS_MAX_S = 6.0, 1.5

SQUEEZED_CACHE_BYTES = 800


async def squeeze(process: Process) -> None:
    source, scheduler, checker = process.random, process.scheduler, process.checkers.queues
    while True:
        await process.linger(source.random() * PAUSE_MAX_S)
        if process.finishing:
            return
        node = source.choice(list(checker.nodes.values()))
        _set_limit(node, source.choice((1, 3_000)))
        scheduler.at(scheduler.now + source.random() * LASTS_MAX_S, _set_limit, node, 0)


def _set_limit(node: SimulatedNode, limit: int) -> None:
    if node.engine is not None:
        plugin = node.engine.called(QueuePlugin.name)
        assert isinstance(plugin, QueuePlugin)
        plugin.quotas.memory.limit = limit


async def squeeze_caches(process: Process) -> None:
    source, scheduler = process.random, process.scheduler
    while True:
        await process.linger(source.random() * LASTS_MAX_S)
        if process.finishing:
            return
        node = source.choice(list(process.checkers.queues.nodes.values()))
        _set_cache_limit(node, SQUEEZED_CACHE_BYTES)
        ends_s = scheduler.now + source.random() * LASTS_MAX_S
        scheduler.at(ends_s, _set_cache_limit, node, process.scenario.caches.memory_bytes)


def _set_cache_limit(node: SimulatedNode, limit: int) -> None:
    if node.engine is not None:
        plugin = node.engine.called(MesiPlugin.name)
        assert isinstance(plugin, MesiPlugin)
        plugin.memory.limit = limit
