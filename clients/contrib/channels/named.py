"""Named channels, which workers share. Each is a queue, and a cache has their group memberships.

Everything here runs on the client's loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import time
from collections import Counter
from collections.abc import Callable
from functools import cached_property
from typing import TypeAlias

from ....bus import timers
from ...aio import AsyncClient
from ...cache.cache import AsyncCache
from ...core.records import remember
from ...errors import TRANSIENT_ERRORS, Full, StaleLease
from ...queues.message import AsyncMessage
from ...queues.queue import AsyncQueue

Deliver: TypeAlias = Callable[[str, bytes], object]

RETRY_S = 0.2
HOLD_S = 0.2
"""How long a message waits for the next `receive` after a cancelled one. Then it is given back."""

VISIBILITY_S = 2.0
"""A message is settled at once, so this only delays those of a worker that has just exited."""

QUEUES_MAX = 1_024
"""Queue objects that are kept for reuse."""


class NamedChannels:
    def __init__(
        self,
        client: AsyncClient,
        prefix: str,
        expiry_s: float,
        group_expiry_s: float,
        capacity_of: Callable[[str], int],
        deliver: Deliver,
    ) -> None:
        self._client = client
        self._prefix = f"{prefix}.channel."
        self._expiry_s = expiry_s
        self._group_expiry_s = group_expiry_s
        self._capacity_of = capacity_of
        self._deliver = deliver
        self._fetches: dict[str, asyncio.Task[None]] = {}
        self._receivers: Counter[str] = Counter()
        self._receiver_came = asyncio.Event()
        self._queues: dict[str, AsyncQueue] = {}
        self._cache_name = f"{prefix}.groups"

    @cached_property
    def _groups(self) -> AsyncCache:
        """By group, the Unix time at which each membership ends."""
        return self._client.cache(self._cache_name, codec="json")

    def _queue(self, channel: str) -> AsyncQueue:
        queue = self._queues.get(channel)
        if queue is None:
            queue = self._client.queue(
                self._prefix + channel,
                max_length=self._capacity_of(channel),
                defaults={"visibility": VISIBILITY_S},
            )
            remember(self._queues, channel, queue, QUEUES_MAX)
        return queue

    async def send(self, channel: str, data: bytes) -> bool:
        """Return False if the channel is full."""
        try:
            await self._queue(channel).put(data, ttl=self._expiry_s)
        except Full:
            return False
        return True

    async def fetch(self, channel: str) -> None:
        """Wait, through any outage, until a message has been delivered or given back.

        A channel's receivers share one task, which outlives them. If a cancelled call withdrew its
        request, the next call could overtake the message that was on its way.
        """
        if channel not in self._fetches:
            task = asyncio.create_task(self._fetch(channel), context=contextvars.Context())
            task.add_done_callback(_ignore_error)
            self._fetches[channel] = task
        self._receivers[channel] += 1
        self._receiver_came.set()
        try:
            await asyncio.shield(self._fetches[channel])
        finally:
            self._receivers -= Counter([channel])

    async def _fetch(self, channel: str) -> None:
        try:
            message = await self._get(channel)
            # Without a confirmed ack, another worker may get the message.
            with contextlib.suppress(StaleLease, *TRANSIENT_ERRORS):
                if await self._is_wanted(channel):
                    await message.ack()
                    self._deliver(channel, message.body)
                else:
                    await message.release()
        finally:
            del self._fetches[channel]

    async def _get(self, channel: str) -> AsyncMessage:
        while True:
            try:
                return await self._queue(channel).get()
            except TRANSIENT_ERRORS:
                await asyncio.sleep(RETRY_S)

    async def _is_wanted(self, channel: str) -> bool:
        with contextlib.suppress(TimeoutError):
            async with timers.timeout(HOLD_S):
                while channel not in self._receivers:
                    self._receiver_came.clear()
                    await self._receiver_came.wait()
        return channel in self._receivers

    async def group_send(self, group: str, data: bytes) -> None:
        ends: dict[str, float] = await self._groups.get(_key(group), {})
        members = [channel for channel, end in ends.items() if end > time.time()]
        await asyncio.gather(*(self.send(channel, data) for channel in members))

    async def set_member(self, group: str, channel: str, is_member: bool) -> None:
        while True:
            try:
                ends, version, _ = await self._groups.get_with_meta(_key(group))
            except KeyError:
                ends = {}
                version = 0
            if not is_member and channel not in ends:
                return
            ends[channel] = time.time() + self._group_expiry_s if is_member else 0.0
            ends = {name: end for name, end in ends.items() if end > time.time()}
            if await self._groups.cas(_key(group), ends, version, self._group_expiry_s) is not None:
                return

    async def flush(self) -> None:
        await self._groups.clear()
        for stats in await self._client.queues():
            if stats["name"].startswith(self._prefix):
                await self._client.queue(stats["name"]).purge()


def _key(group: str) -> str:
    return f"group.{group}"  # "." is a valid group, but not a valid key


def _ignore_error(task: asyncio.Task[None]) -> None:
    """The task's receivers raise it, if any are left."""
    if not task.cancelled():
        task.exception()
