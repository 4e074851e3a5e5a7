"""Puts the parts of a named batch, and reads its counts."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from hashlib import blake2b
from itertools import islice
from typing import Any, NamedTuple

from msgspec.structs import replace

from ...protocols.errors import Code
from ...protocols.plugin import Failure
from ...protocols.queue.bounds import BATCH_PARTS_MAX, BATCH_RANGES_MAX
from ...protocols.queue.messages import (
    BatchOpened,
    BatchRow,
    FoundBatch,
    GetBatch,
    OpenBatch,
    Row,
    RowOptions,
)
from ..core.core import Call
from ..core.policy import LINGER_US
from ..core.queues.puts import size_of
from ..core.queues.records import PLUGIN, is_missing
from ..errors import Full, TooLarge, expect
from ..runtime.channel import Channel
from ..runtime.host import WallClock
from ..runtime.long_polls import long_poll
from .requests import MANY_BYTES_MAX, checked_body, identifier, make_rows

PARTS_PER_PUT = 1_000


class BatchStatus(NamedTuple):
    """The counts of a batch, from `Queue.batch`.

    - `total`: Its parts. `stored` is lower until its producer has put them all.
    - `done`: The parts that were acked.
    - `dead`: Those that became dead letters.
    - `cancelled`: Those that were cancelled, purged or dropped, or whose ttl ended.
    - `finished`: Whether all have ended, so that `then` was put. The counts are then final.

    ```python
    status = queue.batch("import/7")
    ```
    """

    name: str
    total: int
    stored: int
    done: int
    dead: int
    cancelled: int
    finished: bool


def status_of(row: BatchRow) -> BatchStatus:
    return BatchStatus(row.name, *row.counts)


class Producer(NamedTuple):
    """Puts batches into one queue. `put` and `declare` are that queue's."""

    channel: Channel
    queue: str
    wall: WallClock
    put: Callable[..., Awaitable[tuple[int, ...]]]
    declare: Callable[[], Awaitable[None]]

    async def put_batch(
        self, name: str, bodies: Iterable[bytes], then: bytes | None, same: dict[str, Any]
    ) -> list[int]:
        """Store the parts that are not yet stored, and return the ids of all.

        `same` has the options of `put`. Every part is checked before any is stored.
        """
        wait = same.pop("block", True), same.pop("timeout", None)
        rows, is_at = self._parts(bodies, same), same.get("at") is not None
        last = None if then is None else self._then(then, same)
        name = identifier("batch", name)
        opening = OpenBatch(self.queue, name, len(rows), _digest(rows, last), last)
        while True:
            opened = await self._open(opening)
            ids = [one for first, count in opened.ranges for one in range(first, first + count)]
            if not opened.is_incomplete:
                return ids
            for some in _puts(rows, len(ids)):
                options = (RowOptions(is_at=True),) * len(some) if is_at else ()
                if not (stored := await self.put(some, *wait, True, options, (name, len(ids)))):
                    break  # The batch was cancelled, or a repeat of this call has got further.
                ids += stored
            else:
                return ids

    def _parts(self, bodies: Iterable[bytes], same: dict[str, Any]) -> list[Row]:
        if same.get("dedup_id") is not None:
            raise ValueError("a batch takes no dedup_id; its name makes the call safe to repeat")
        [model] = make_rows([b""], dict(same), self.wall)
        given = islice(bodies, BATCH_PARTS_MAX + 1)
        rows = [replace(model, body=checked_body(body)) for body in given]
        if len(rows) > BATCH_PARTS_MAX:
            raise TooLarge(f"a batch has at most {BATCH_PARTS_MAX:,} parts; make each part larger")
        if sum(1 for _ in _puts(rows, 0)) > BATCH_RANGES_MAX:
            raise TooLarge("the parts of this batch are too large; store them, and put references")
        return rows

    def _then(self, body: bytes, same: dict[str, Any]) -> Row:
        """It has no delay and no ttl, so that it always runs."""
        options = {name: same[name] for name in same if name in ("priority", "group", "headers")}
        return make_rows([body], options, self.wall)[0]

    async def _open(self, opening: OpenBatch) -> BatchOpened:
        result = await self.channel.request(Call(PLUGIN, opening, key=self.queue))
        if is_missing(result):
            await self.declare()
            result = await self.channel.request(Call(PLUGIN, opening, key=self.queue))
        if type(result) is Failure and result.code is Code.NO_ROOM:  # A retry would not help.
            raise Full(result.text)
        opened = expect(result, BatchOpened)
        if (opened.total, opened.digest) != (opening.total, opening.digest):
            raise ValueError(
                f"the queue {self.queue!r} has a batch {opening.name!r} with other parts, which it"
                " remembers for a day after the end; repeat that call exactly, or use another name"
            )
        return opened


def _digest(rows: Sequence[Row], then: Row | None) -> int:
    state = blake2b(digest_size=7)
    for row in (*rows, *([then] if then else [])):
        state.update(b"%d:%b" % (len(row.body), row.body))
    return int.from_bytes(state.digest())


def _puts(rows: Sequence[Row], start: int) -> Iterator[tuple[Row, ...]]:
    while start < len(rows):
        some = rows[start : start + PARTS_PER_PUT]
        while len(some) > 1 and size_of(some) > MANY_BYTES_MAX:
            some = some[: len(some) // 2]
        yield tuple(some)
        start += len(some)


async def read_batch(channel: Channel, queue: str, name: str) -> BatchStatus | None:
    query = GetBatch(queue, identifier("batch", name))
    found = expect(await channel.request(Call(PLUGIN, query, key=queue)), FoundBatch)
    return None if found.batch is None else status_of(found.batch)


class BatchWatcher(AsyncIterator[BatchStatus]):
    """The `watch_batch` stream."""

    def __init__(self, channel: Channel, queue: str, name: str) -> None:
        self._channel = channel
        self._query = GetBatch(queue, identifier("batch", name), None, LINGER_US)
        self._is_finished = False

    async def __anext__(self) -> BatchStatus:
        if self._is_finished:
            raise StopAsyncIteration
        query = self._query
        while not self._is_new(found := await self._poll()):
            pass
        if (row := found.batch) is None:
            raise KeyError(f"the queue {query.queue!r} has no batch {query.name!r}")
        self._query, self._is_finished = replace(query, known=row.counts), row.is_finished
        return status_of(row)

    async def _poll(self) -> FoundBatch:
        query = self._query
        return await long_poll(self._channel, PLUGIN, query, FoundBatch, self._is_new, query.queue)

    def _is_new(self, found: FoundBatch) -> bool:
        return found.batch is None or found.batch.counts != self._query.known
