"""Keeps the settings of old queues in force when a partition rises to `INHERITED_SETTINGS`.

Before version 10, a queue did not record who had chosen a value. Even a default may be an
operator's, who has lifted a limit that a program still passes. So such a queue inherits all values.

Only the rise can tell it from a newer queue whose programs have passed nothing yet. That is why a
cluster from before version 10 skips that version; see `raft/joining/upgrades.py`.
"""

from __future__ import annotations

from ...settings import Sources
from ..queue import Queue

RECORDED_SOURCES = 10
"""The first cluster version at which a queue can have `sources`."""


def convert(queue: Queue, old_version: int) -> None:
    if old_version < RECORDED_SOURCES:
        queue.set_sources(Sources(inherited=queue.stored_values()))
    elif queue.sources is not None:
        queue.set_sources(queue.sources.adopted())
