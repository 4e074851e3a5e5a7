"""Deploys, an operator and another program change the settings of a queue, and a model checks
which values are in force. A sweep deletes the queue if it is empty.

The queue belongs to one process, whose steps do not overlap. After a step that fails, the outcome
is unknown, so the process goes on with a new queue.
"""

from __future__ import annotations

import asyncio
from typing import Any

from .....protocols import features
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
        self._messages = 0
        self._passed: dict[str, int] = {}
        self._configured: dict[str, int] = {}
        self._inherited: dict[str, int] = {}
        self._was_passed = False
        """Whether a program has passed the inherited value. There is at most one."""

    @property
    def _name(self) -> str:
        return f"settings-{self._process.name}-{self._queues}"

    async def step(self) -> None:
        if not self._is_known:
            self._queues += 1
            self._passed, self._configured, self._inherited, self._messages = {}, {}, {}, 0
        self._is_known, source = False, self._process.random
        changes = (self._deploy, self._configure, self._reset, self._recreate, self._sweep)
        await source.choice(changes)(source.choice(list(DEFAULTS)), source.choice(VALUES))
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
        self._inherited.pop(setting, None)
        await self._process.client.queue(self._name).configure(reset=[setting])

    async def _recreate(self, setting: str, value: int) -> None:
        """Another program deletes the queue and creates it again."""
        process = self._process
        group = partition_of(self._name, process.checkers.queues.partitions)
        await process.request("queue", DeleteQueue(self._name), group)
        await process.request(
            "queue", Declare(self._name, QueueSettings(max_deliveries=value)), group
        )
        self._inherited = {} if value == DEFAULTS["max_deliveries"] else {"max_deliveries": value}
        self._configured, self._was_passed, self._messages = {}, False, 0
        await self._put()

    async def _sweep(self, setting: str, value: int) -> None:
        """Celery's sweep deletes the queue if it is empty, while a sender may be putting to it."""
        process = self._process
        queue = process.client.queue(self._name)
        if process.chance(0.5):
            await queue.purge()
            self._messages = 0
        was_empty, is_racing = not self._messages, process.chance(0.5)
        steps = [queue._delete_if_empty, self._put] if is_racing else [queue._delete_if_empty]
        process.random.shuffle(steps)
        outcomes = await asyncio.gather(*(step() for step in steps), return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise outcome
        is_deleted = any(outcomes)
        if is_deleted != was_empty and not (is_racing and was_empty):
            raise Violation(f"{self._name}: {is_deleted=}, although {was_empty=}")
        process.reach("swept_queue" if is_deleted else "spared_queue")
        if is_deleted:
            self._configured, self._inherited = {}, {}
            await self._put()

    async def _put(self) -> None:
        passed: dict[str, Any] = self._passed
        await self._process.client.queue(self._name, **passed).put(b"")
        self._messages += 1

    async def _check(self) -> None:
        stats = await self._process.client.queue(self._name).stats()
        if stats["ready"] != self._messages:
            raise Violation(f"{self._name} has {stats['ready']} of {self._messages} messages")
        found = {setting: stats["settings"][setting] for setting in DEFAULTS}
        self._adopt(stats["configured"])
        outranking = self._inherited | self._configured
        expected = DEFAULTS | self._passed | outranking
        if (found, sorted(stats["configured"])) != (expected, sorted(outranking)):
            raise Violation(
                f"{self._name} has {found} with {stats['configured']} configured, but a program "
                f"passed {self._passed}, and {outranking} outrank that"
            )
        if not self._passed.items() <= expected.items():
            self._process.reach("outranked_setting")

    def _adopt(self, configured: list[str]) -> None:
        """An inherited value goes once it is passed. During an upgrade, it may go later."""
        self._was_passed |= self._inherited.items() <= self._passed.items()
        is_new = self._process.scenario.deployment.first_version >= features.INHERITED_SETTINGS
        if self._was_passed and (is_new or not self._inherited.keys() <= set(configured)):
            self._inherited = {}
