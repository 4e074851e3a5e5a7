"""Deploys, an operator and another program change the settings of a queue, and a model checks
which values are in force.

The queue belongs to one process, whose steps do not overlap. After a step that fails, the outcome
is unknown, so the process goes on with a new queue.
"""

from __future__ import annotations

from typing import Any

from .....protocols.placement.ring import partition_of
from .....protocols.queue.messages import Declare, DeleteQueue, QueueSettings
from ..violation import Violation
from .process import Process

DEFAULTS = {"visibility": 30, "max_deliveries": 20}
VALUES = (5, 20, 30)


class SettingsUser:
    def __init__(self, process: Process) -> None:
        self._process = process
        self._queues = 0
        self._is_known = False
        self._passed: dict[str, int] = {}
        self._configured: dict[str, int] = {}

    @property
    def _name(self) -> str:
        return f"settings-{self._process.name}-{self._queues}"

    async def step(self) -> None:
        if not self._is_known:
            self._queues += 1
            self._passed, self._configured = {}, {}
        self._is_known, source = False, self._process.random
        change = source.choice((self._deploy, self._configure, self._reset, self._recreate))
        await change(source.choice(list(DEFAULTS)), source.choice(VALUES))
        await self._check()
        self._is_known = True

    async def _deploy(self, setting: str, value: int) -> None:
        self._passed[setting] = value
        await self._put()

    async def _configure(self, setting: str, value: int) -> None:
        self._configured[setting] = value
        await self._process.client.queue(self._name).configure(reset=(), **{setting: value})

    async def _reset(self, setting: str, value: int) -> None:
        self._configured.pop(setting, None)
        await self._process.client.queue(self._name).configure(reset=[setting])

    async def _recreate(self, setting: str, value: int) -> None:
        """Another program, of the previous release, deletes the queue and creates it again."""
        process = self._process
        group = partition_of(self._name, process.checkers.queues.partitions)
        await process.request("queue", DeleteQueue(self._name), group)
        await process.request(
            "queue", Declare(self._name, QueueSettings(max_deliveries=value)), group
        )
        self._configured = {} if value == DEFAULTS["max_deliveries"] else {"max_deliveries": value}
        await self._put()

    async def _put(self) -> None:
        passed: dict[str, Any] = self._passed
        await self._process.client.queue(self._name, **passed).put(b"")

    async def _check(self) -> None:
        stats = await self._process.client.queue(self._name).stats()
        found = {setting: stats["settings"][setting] for setting in DEFAULTS}
        expected = DEFAULTS | self._passed | self._configured
        if (found, sorted(stats["configured"])) != (expected, sorted(self._configured)):
            raise Violation(
                f"{self._name} has {found} with {stats['configured']} configured, but a program "
                f"passed {self._passed}, and an operator configured {self._configured}"
            )
        if not self._passed.items() <= expected.items():
            self._process.reach("outranked_setting")
