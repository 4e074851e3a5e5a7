"""The bare path of `coterie bench lock`."""

from __future__ import annotations

from ...workloads.bare import bare_nodes, drive
from ..workloads import LOCK_TASKS
from .base import System


class Bare(System):
    durability = "3 nodes, fsync on a majority; ZeroMQ and disk only, no protocol"

    async def start(self) -> None:
        self.endpoint, _ = self.stack.enter_context(bare_nodes("fsync"))

    async def lock_tasks(self, seconds: float) -> float:
        operations = await drive(self.endpoint, LOCK_TASKS, seconds)
        return len(operations) / 2 / seconds
