"""Queues, for tasks and for threads.

The law: what is put and confirmed is kept; what is got is leased, and comes back unless it is
settled in time. What ends a call before its answer, a cancellation or a signal at any moment,
leaves nothing leased to nobody.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from ...protocols.plugin import Message as Request
from ...protocols.queue.messages import (
    Configure,
    Counted,
    Declare,
    Declared,
    DeleteQueue,
    Look,
    Looked,
    Peek,
    Peeked,
    Purge,
    QueueSettings,
    Redrive,
    Standing,
)
from ..core.core import Call
from ..errors import CoterieError, result_of
from ..runtime.driver import Driver
from ..runtime.faces import awaited, waited
from ..runtime.sync_api import mirrored
from . import requests as asking
from .consumer import AsyncConsumer, AsyncMessages, Consumer, Messages
from .core.records import PLUGIN, Lease, Subscription, is_missing
from .message import AsyncMessage, Message, Received, ack_all
from .requests import Asking, settings_of
from .views import PeekedMessage, peeked, settings_shown, standing_shown

if TYPE_CHECKING:
    from ..runtime.loop_thread import LoopThread

PEEK_MAX = 1_000
REDRIVE_MAX = 1_000
NOTHING = Counted(0)

_thread = threading.local()


def _number(text: str) -> int:
    """Of a message, by its id. Raises ValueError."""
    try:
        return int(text)
    except ValueError:
        raise ValueError(f"{text!r} is no message id") from None


class AsyncQueue(Asking[AsyncMessage]):
    """A queue of the whole cluster for asyncio, made by `AsyncClient.queue`.

    As `asyncio.Queue` where names are shared. `async for message in queue` takes messages as fast
    as they are handled.
    """

    def __init__(self, driver: Driver, name: str, wish: QueueSettings) -> None:
        super().__init__(name, wish)
        self._driver = driver

    put = awaited(asking.put, asking.id_put)
    put_nowait = awaited(asking.put_nowait, asking.id_put)
    put_many = awaited(asking.put_many, asking.ids_put)
    get = awaited(asking.get, asking.message_got)
    get_nowait = awaited(asking.get_nowait, asking.message_got)
    get_many = awaited(asking.get_many, asking.messages_got)
    join = awaited(asking.join, asking.joined)
    _get_within = awaited(asking.get_within, asking.messages_got)
    _put_rows = awaited(asking.put_rows, asking.ids_put)
    _settle = awaited(asking.settle, asking.settled)

    async def task_done(self) -> None:
        """Ack the oldest message not acked that this task got from this object. Raises ValueError
        if there is none, `StaleLease` if that was delivered again."""
        await self._oldest().ack()

    def __aiter__(self) -> AsyncMessages:
        return AsyncMessages(self, Subscription(self.name, self._wish))

    def consume(
        self,
        handler: Callable[[AsyncMessage], Any],
        *,
        concurrency: int = 1,
        auto_extend: bool = True,
    ) -> AsyncConsumer:
        """Call (and await) `handler(message)` for each message, `concurrency` at a time, each
        within `async with message`. `auto_extend`: messages stay leased while they are handled."""
        return AsyncConsumer(self, handler, concurrency, auto_extend)

    def worker(
        self, *, concurrency: int = 1, auto_extend: bool = True
    ) -> Callable[[Callable[[AsyncMessage], Any]], AsyncConsumer]:
        """A decorator: consume with the function below; it becomes the consumer."""
        return lambda handler: self.consume(
            handler, concurrency=concurrency, auto_extend=auto_extend
        )

    async def qsize(self) -> int:
        """How many messages `get` could return now, anywhere."""
        standing = await self._standing()
        if standing is None or standing.paused:
            return 0
        return standing.ready - standing.held

    async def empty(self) -> bool:
        """True if `get` had nothing to return."""
        return not await self.qsize()

    async def full(self) -> bool:
        """True if a put of one byte more had no room."""
        standing = await self._standing()
        if standing is None:
            return False
        settings, length = standing.settings, standing.ready + standing.delayed
        long = bool(settings.max_length) and length >= settings.max_length
        return long or (bool(settings.max_bytes) and standing.bytes >= settings.max_bytes)

    async def configure(self, /, **settings: Any) -> None:
        """Change settings of the queue: `visibility`, `max_deliveries`, `max_length`, `max_bytes`,
        `on_full`, as of `Client.queue`. Those not named stay."""
        stored = await self._ask(Declare(self.name, self._wish), Declared)
        shown = settings_shown(stored.settings)
        unknown = [name for name in settings if name not in shown]
        if unknown:
            raise TypeError(f"a queue has no setting {unknown[0]!r}; it has {', '.join(shown)}")
        wanted = None
        while stored.settings != wanted:  # another may change others meanwhile
            before = stored.settings
            wanted = settings_of(**{**settings_shown(before), **settings})
            stored = await self._ask(Configure(self.name, wanted, before=before), Declared)
        self._driver.queues().configured(self.name, stored.settings)

    async def pause(self) -> None:
        """Deliver nothing until `resume`; what is leased stays so."""
        await self._set_paused(True)

    async def resume(self) -> None:
        """Deliver again."""
        await self._set_paused(False)

    async def _set_paused(self, paused: bool) -> None:
        await self._ask(Declare(self.name, self._wish), Declared)
        await self._ask(Configure(self.name, None, paused), Declared)

    async def peek(self, n: int = 1) -> list[PeekedMessage]:
        """The next messages, at most 1,000 and 1 MiB, without taking them."""
        return await self._peek(n, False)

    async def dead_letters(self, n: int = 100) -> list[PeekedMessage]:
        """The oldest dead letters, at most 1,000 and 1 MiB: rejected, or delivered too often."""
        return await self._peek(n, True)

    async def purge(self) -> int:
        """Drop all that is ready or delayed; how many that were. What is leased stays."""
        count, more = 0, True
        while more:
            counted = await self._ask(Purge(self.name), Counted, NOTHING)
            count, more = count + counted.count, counted.more
        return count

    async def redrive(self, ids: list[str] | None = None) -> int:
        """Make dead letters ready again, their deliveries forgotten: those with these ids, or all
        there are; how many that were."""
        if isinstance(ids, str):
            raise TypeError(f"ids is a list of ids, not {ids!r}")
        if ids is not None:
            return await self._redrive_those([_number(text) for text in ids])
        standing = await self._standing()
        left = 0 if standing is None else standing.dead  # not those that die again meanwhile
        count, more, last = 0, True, 0
        while more and count < left:
            counted = await self._ask(Redrive(self.name, above=last), Counted, NOTHING)
            count, more, last = count + counted.count, counted.more, counted.last
        return count

    async def _redrive_those(self, ids: list[int]) -> int:
        count = 0
        for start in range(0, len(ids), REDRIVE_MAX):
            some = tuple(ids[start : start + REDRIVE_MAX])
            counted = await self._ask(Redrive(self.name, some), Counted, NOTHING)
            count += counted.count
        return count

    async def ack_many(self, messages: Iterable[Received]) -> None:
        """Ack messages that `get_many` brought, in one step. Those that can be are acked; if others
        were delivered again since, `StaleLease` is raised, with a note of how many they are."""
        await ack_all(self._driver, list(messages))

    async def stats(self) -> dict[str, Any]:
        """How the queue stands: `ready`, `delayed`, `leased`, `dead`, `oldest` (seconds), counts
        since it was made, its settings and its partition."""
        standing = await self._standing()
        if standing is None:
            standing = Standing(self.name, self._wish, False, *[0] * 13)
        core = self._driver.core
        assert core is not None
        group = core.group_of(self.name)
        return {**standing_shown(standing), "partition": group, "primary": core.primary(group)}

    async def delete(self) -> bool:
        """Delete the queue with all that is in it; false if there was none."""
        missing = Counted(0, found=False)
        counted: Counted = await self._ask(DeleteQueue(self.name), Counted, missing)
        return counted.found

    async def _standing(self) -> Standing | None:
        looked = await self._ask(Look(self.name, exact=True), Looked)
        return looked.queues[0] if looked.queues else None

    async def _peek(self, count: int, dead: bool) -> list[PeekedMessage]:
        if count < 1:
            raise ValueError("n must be 1 or more")
        peek = Peek(self.name, min(count, PEEK_MAX), dead)
        found = await self._ask(peek, Peeked, Peeked(()))
        return [peeked(seen) for seen in found.messages]

    async def _ask(self, request: Request, kind: type[Any], missing: Any = None) -> Any:
        """`missing`: what is answered where there is no such queue."""
        result = await self._driver.request(Call(PLUGIN, request, key=self.name))
        if missing is not None and is_missing(result):
            return missing
        if type(result_of(result)) is not kind:
            raise CoterieError(f"the cluster answered {result!r} about a queue")
        return result

    def _message(self, held: Lease) -> AsyncMessage:
        return AsyncMessage(held, self, self._driver)

    def _taker(self) -> object:
        return self._driver.task()


class Queue(Asking[Message]):
    """A queue of the whole cluster, made by `Client.queue`; honours `queue.Queue` where names are
    shared. `for message in queue` takes messages as fast as they are handled."""

    def __init__(self, runner: LoopThread, mirrored: AsyncQueue) -> None:
        super().__init__(mirrored.name, mirrored._wish)
        self._channel = runner
        self._impl = mirrored

    put = waited(asking.put, asking.id_put)
    put_nowait = waited(asking.put_nowait, asking.id_put)
    put_many = waited(asking.put_many, asking.ids_put)
    get = waited(asking.get, asking.message_got)
    get_nowait = waited(asking.get_nowait, asking.message_got)
    get_many = waited(asking.get_many, asking.messages_got)
    join = waited(asking.join, asking.joined)

    def task_done(self) -> None:
        """Ack the oldest message not acked that this thread got from this object. Raises
        ValueError if there is none, `StaleLease` if that was delivered again."""
        self._oldest().ack()

    def __iter__(self) -> Messages:
        return Messages(self, Subscription(self.name, self._wish))

    def consume(
        self,
        handler: Callable[[Message], Any],
        *,
        concurrency: int = 1,
        auto_extend: bool = True,
    ) -> Consumer:
        """Call `handler(message)` for each message on `concurrency` worker threads, each within
        `with message`. `auto_extend`: messages stay leased while they are handled."""
        return Consumer(self, handler, concurrency, auto_extend)

    def worker(
        self, *, concurrency: int = 1, auto_extend: bool = True
    ) -> Callable[[Callable[[Message], Any]], Consumer]:
        """A decorator: consume with the function below; it becomes the consumer."""
        return lambda handler: self.consume(
            handler, concurrency=concurrency, auto_extend=auto_extend
        )

    qsize = mirrored(AsyncQueue.qsize)
    empty = mirrored(AsyncQueue.empty)
    full = mirrored(AsyncQueue.full)
    configure = mirrored(AsyncQueue.configure)
    pause = mirrored(AsyncQueue.pause)
    resume = mirrored(AsyncQueue.resume)
    peek = mirrored(AsyncQueue.peek)
    dead_letters = mirrored(AsyncQueue.dead_letters)
    purge = mirrored(AsyncQueue.purge)
    redrive = mirrored(AsyncQueue.redrive)
    ack_many = mirrored(AsyncQueue.ack_many, many="messages")
    stats = mirrored(AsyncQueue.stats)
    delete = mirrored(AsyncQueue.delete)

    def _message(self, held: Lease) -> Message:
        return Message(held, self, self._channel)

    def _taker(self) -> object:
        try:
            return _thread.mark
        except AttributeError:
            # Not its ident, which the next thread may get while our messages are not acked.
            _thread.mark = object()
            return _thread.mark
