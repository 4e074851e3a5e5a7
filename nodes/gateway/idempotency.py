"""Requests that are repeated under an Idempotency-Key at the node that answered them before.

The law: what was answered is answered again for a while, and nothing is done a second time. Another
node does not know of it.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from functools import partial

from ...clients.runtime.clock import now
from . import paths
from .routing import Answered, Asked

REMEMBERED_MAX, REMEMBERED_BYTES = 1_000, 16 * 1024 * 1024
REMEMBERED_S = 60.0
"""Answers to requests with an Idempotency-Key that a node gives again, and for how long."""


class Remembered:
    """An answer that is given again: when it was first given, its bytes, about, and how it went:
    to how many callers, and whether it came to one of them."""

    def __init__(self, answered: Answered) -> None:
        self.at = now()
        self.content = answered.content
        self.size = _size(answered.content)
        self.confirm = answered.confirm
        self.given = self.failed = 0
        self.written = False


class Repetitions:
    """The answers of one room that are given again."""

    def __init__(self) -> None:
        self._remembered: dict[bytes, Remembered] = {}
        self._remembered_bytes = 0
        self._under_way: dict[bytes, asyncio.Task[Answered]] = {}

    async def to_its_end(
        self, asked: Asked, what: str, answer: Callable[[], Awaitable[Answered]]
    ) -> Answered:
        """As `once`, for what cannot be taken back: under a key it goes on though its caller hangs
        up, and who repeats it meanwhile waits for the same answer."""
        key = asked.idempotency_key()
        if not key:
            return await answer()
        place = place_of(asked, what, key)
        task = self._under_way.get(place)
        if task is None:
            task = asyncio.ensure_future(self.once(asked, what, answer))
            self._under_way[place] = task
            task.add_done_callback(partial(self._ended, place))
        return await asyncio.shield(task)

    def _ended(self, place: bytes, task: asyncio.Future[Answered]) -> None:
        del self._under_way[place]
        if not task.cancelled():
            task.exception()  # told to the caller, if there still is one

    async def once(
        self, asked: Asked, what: str, answer: Callable[[], Awaitable[Answered]]
    ) -> Answered:
        """Answer, or say again what was answered to the same key."""
        key = asked.idempotency_key()
        if not key:
            return await answer()
        place = place_of(asked, what, key)
        found = self._found(place)
        if found is None:
            answered = await answer()
            found = self._found(place)
            # Of two that came at once under one key, one may have been left with nothing.
            if found is None or getattr(answered.content, "messages", True):
                found = Remembered(answered)
                self._remember(place, found)
        return self._given(place, found)

    def _found(self, place: bytes) -> Remembered | None:
        found = self._remembered.get(place)
        return found if found is not None and now() - found.at < REMEMBERED_S else None

    def _given(self, place: bytes, remembered: Remembered) -> Answered:
        """The answer for one more caller. It is taken back if it came to none of them."""
        remembered.given += 1

        def confirm(written: bool) -> None:
            remembered.failed += not written
            if remembered.written:
                return
            remembered.written = written
            if remembered.confirm is not None and (
                written or remembered.failed == remembered.given
            ):
                remembered.confirm(written)
                if not written and self._remembered.get(place) is remembered:
                    self._forget(place)

        return Answered(remembered.content, confirm=confirm)

    def _remember(self, place: bytes, remembered: Remembered) -> None:
        self._forget(place)
        self._remembered[place] = remembered
        self._remembered_bytes += remembered.size
        while len(self._remembered) > REMEMBERED_MAX or self._remembered_bytes > REMEMBERED_BYTES:
            self._forget(next(iter(self._remembered)))

    def _forget(self, place: bytes) -> None:
        found = self._remembered.pop(place, None)
        if found is not None:
            self._remembered_bytes -= found.size


def place_of(asked: Asked, what: str, key: str) -> bytes:
    """Where the answer to a request is remembered: another body is another request."""
    path = paths.decode(asked.target.rest or "")
    known_by = f"{path}\n{what}\n{key}\n".encode("utf-8", "surrogateescape")
    return hashlib.blake2b(known_by + asked.body, digest_size=16).digest()


def _size(content: object) -> int:
    """Only what was received from a queue has much to say."""
    messages = getattr(content, "messages", ())
    return 256 + sum(256 + len(m.body or m.body_base64 or "") for m in messages)
