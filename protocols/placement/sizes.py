"""Divides the memory that a node has measured among its replicas.

Queues and caches count their own data. Nothing counts the rest, such as locks, empty queues and the
objects of plugins. So that is charged by weight: first the estimate of each third-party plugin, and
then what is left in proportion to all records. A node's sizes therefore add up to what it measures.
"""

from __future__ import annotations

from collections.abc import Mapping

from ..hooks import RECORD_BYTES, MachineHooks, hook
from ..plugin import GroupId
from ..replica.replica import Replica
from .messages import Size


def sizes_of(replicas: Mapping[GroupId, Replica], measured_bytes: int) -> dict[GroupId, Size]:
    """`measured_bytes` leave out the idle process, the buffers and the volatile caches."""
    counted = {group: replica.memory_bytes() for group, replica in replicas.items()}
    plugins = {group: _plugin_bytes(replica) for group, replica in replicas.items()}
    uncounted = max(0, measured_bytes - sum(counted.values()))
    for_plugins = min(uncounted, sum(plugins.values()))
    weights = {group: plugins[group] + _record_bytes(one) for group, one in replicas.items()}
    first, rest = _divide(for_plugins, plugins), _divide(uncounted - for_plugins, weights)
    sizes = {}
    for group, replica in replicas.items():
        caches = hook(replica.machines.get("mesi"), MachineHooks.memory_bytes)()
        other = first[group] + rest[group]
        sizes[group] = Size(counted[group] - caches, caches, replica.body_files.bytes, other)
    return sizes


def _plugin_bytes(replica: Replica) -> int:
    return sum(guest.estimate_bytes() for guest in replica.hosting.guests.values())


def _record_bytes(replica: Replica) -> int:
    """An empty replica counts as one record."""
    return RECORD_BYTES * (1 + replica.size(without=replica.hosting.guests))


def _divide(total: int, weights: Mapping[GroupId, int]) -> dict[GroupId, int]:
    whole = max(1, sum(weights.values()))
    return {group: total * weight // whole for group, weight in weights.items()}
