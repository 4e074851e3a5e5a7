"""Finds the messages of a task, by the id or key that its framework shows.

A key on every task would cost each one time and memory. So the queue's index of keys has only some
tasks, and the others are found by reading the queue. The leader serves one bounded page at a time,
and decodes nothing.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from operator import attrgetter
from typing import TypeAlias
from uuid import UUID

from ....protocols.queue.bounds import NAME_MAX
from ....protocols.queue.messages import SCHEDULE_HEADER, Peek, Peeked, PeekedRow, PeekMatches
from . import django_ids
from .calls import TEXT_MAX
from .envelopes import decode

PAGE, STEP_PAGES = 1_000, 10
"""Messages of a page, which also ends at 1 MiB; and pages of a step."""

STEP_BYTES = 1 << 20
"""A step ends early once its matches have this size."""

INDEXED_MAX = 16
"""The index gives one message per request, so a key with more is left to the scan."""

_LITERAL = re.compile(r"[\w .:@-]+", re.ASCII)
"""A text that no encoder escapes."""

Read: TypeAlias = Callable[[Peek | PeekMatches], Awaitable[Peeked]]


class TaskSearch:
    """One search, in bounded steps. Another search can go on from its `after`, until `is_done`."""

    def __init__(self, queue: str, task: str | UUID, read: Read, after: int = 0) -> None:
        if not isinstance(task, str | UUID):
            raise TypeError(f"task must be a task's id or key, as a string; not {task!r:.100}")
        self._text = str(task)
        if not 0 < len(self._text) <= TEXT_MAX:
            raise ValueError(f"task must be a task's id or key, of 1 to {TEXT_MAX} characters")
        self.after = after
        self.is_done = False
        self._queue = queue
        self._read = read
        self._django_id = django_ids.normalized(self._text)
        texts = [self._text, *filter(None, [self._django_id])]
        self._literals = [one.encode() for one in texts] if _LITERAL.fullmatch(self._text) else []
        self._size = len(self._text.encode())  # It refuses a lone surrogate.

    async def step(self) -> list[PeekedRow]:
        """Return the next matches, in the order of their ids. There may be none yet."""
        if not self.after and (indexed := await self._indexed()):
            self.is_done = True
            return sorted(indexed, key=attrgetter("id"))
        found: list[PeekedRow] = []
        for _ in range(STEP_PAGES):
            page = await self._read(PeekMatches(self._queue, "all", PAGE, after=self.after))
            found += filter(self._matches, page.messages)
            self.after, self.is_done = page.next_delayed, not page.next_delayed
            if self.is_done or sum(len(row.body) for row in found) >= STEP_BYTES:
                break
        return found

    async def find(self) -> PeekedRow | None:
        """Return a match. It is a dead letter only if there is no other."""
        dead = None
        while not self.is_done:
            for row in reversed(await self.step()):
                if row.state != "dead":
                    return row
                dead = dead or row
        return dead

    async def _indexed(self) -> list[PeekedRow]:
        """Return the live matches that the index of keys has."""
        keys = [self._text] if self._size <= NAME_MAX else []
        if self._django_id:
            keys.append(django_ids.message_key(self._django_id))
        for key in dict.fromkeys(keys):
            if found := list(filter(self._matches, await self._with_key(key))):
                return found
        return []

    async def _with_key(self, key: str) -> list[PeekedRow]:
        rows: list[PeekedRow] = []
        before = 0
        for _ in range(INDEXED_MAX):
            page = await self._read(Peek(self._queue, key=key, started=True, after=before))
            rows += page.messages
            if not (before := page.messages[0].id if page.messages else page.next_delayed):
                return rows
        return []

    def _matches(self, row: PeekedRow) -> bool:
        if row.key == self._text:
            return True
        headers = dict(row.headers)
        may_match = not self._literals or any(one in row.body for one in self._literals)
        if not may_match and SCHEDULE_HEADER not in headers:  # The id of a run is not in its body.
            return False
        if (task := decode(row.body, headers, row.wall_us / 1e6)) is None:
            return False
        is_same_uuid = task.framework == "django" and task.id == self._django_id
        return is_same_uuid or self._text in (task.id, task.key)
