"""Reads request bodies within a bounded amount of memory.

A large body waits for memory once its first 16 KiB have arrived. If the rest does not follow
promptly, it moves to a separate budget, so that slow uploads cannot keep the others waiting.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

from ....protocols.allowances import Allowance
from .errors import HttpError
from .pacing import BULK_BYTES, BulkWindow

BODY_S = 10.0
"""Timeout for reading a body, besides its wait for memory."""

PROMPT_S = 0.25
"""A body that takes longer to read is slow."""

Read = Callable[[int], Awaitable[bytes]]
"""Returns up to so many bytes, and none at the end."""


class Uploads:
    """The bodies that one gateway holds.

    Slow bodies beyond their allowance are refused, because they would hold memory while they wait.
    """

    def __init__(self, prompt: Allowance, slow: Allowance) -> None:
        self._prompt = BulkWindow(prompt)
        self._slow = slow
        self._slow_bytes = 0
        """What the slow bodies will take when they are complete."""
        self._slow_bodies: dict[AsyncExitStack, bytes | bytearray] = {}
        prompt.count(lambda: self._prompt.reserved_bytes)
        slow.count(lambda: sum(map(len, self._slow_bodies.values())))

    async def receive(self, read: Read, size: int, held: AsyncExitStack) -> bytes:
        """Read a body of at most `size` bytes, which keeps its memory until `held` closes.

        Raises `HttpError`.
        """
        body = bytearray()
        loop = asyncio.get_running_loop()
        deadline = loop.time() + BODY_S
        if not await _read_into(body, read, BULK_BYTES, deadline):
            raise _too_slow()
        if len(body) <= BULK_BYTES:
            return bytes(body)
        left_s = deadline - loop.time()
        async with AsyncExitStack() as prompt:
            await prompt.enter_async_context(self._prompt.reserve(size))
            deadline = loop.time() + left_s
            if await _read_into(body, read, size, loop.time() + PROMPT_S):
                held.push_async_exit(prompt.pop_all())
                return bytes(body)
        self._reserve_slow(size, held)
        self._slow_bodies[held] = body
        if not await _read_into(body, read, size, deadline):
            raise _too_slow()
        complete = self._slow_bodies[held] = bytes(body)
        return complete

    def _reserve_slow(self, size: int, held: AsyncExitStack) -> None:
        if self._slow_bytes and self._slow_bytes + size > self._slow.limit:
            raise HttpError(429, "Busy", "too many slow uploads are in progress; retry later")
        self._slow_bytes += size
        held.callback(self._release_slow, size, held)

    def _release_slow(self, size: int, held: AsyncExitStack) -> None:
        del self._slow_bodies[held]
        self._slow_bytes -= size


async def _read_into(body: bytearray, read: Read, size: int, deadline: float) -> bool:
    """Read until the body ends or exceeds `size`. False if the deadline came first."""
    try:
        async with asyncio.timeout_at(deadline):
            while len(body) <= size and (chunk := await read(size + 1 - len(body))):
                body += chunk
    except TimeoutError:
        return False
    return True


def _too_slow() -> HttpError:
    return HttpError(408, "Timeout", f"the body did not arrive within {BODY_S:g} s")
