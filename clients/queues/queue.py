"""Queues.

A received message is leased, and is redelivered unless it is settled in time. A cancelled or
interrupted receive gives back whatever it leased.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from datetime import datetime, tzinfo
from functools import partial, wraps
from typing import Any, ParamSpec, TypeAlias, TypeVar, Unpack, cast

from msgspec.structs import replace

from ...protocols.errors import NOT_REMEMBERED, Code
from ...protocols.plugin import Failure
from ...protocols.plugin import Message as Request
from ...protocols.queue.bounds import NAME_MAX
from ...protocols.queue.messages import (
    BLOCK,
    CHANGED_MAX,
    RAISE,
    CancelMessages,
    CauseCounts,
    Configure,
    ConfigureSettings,
    CountCauses,
    Counted,
    Declaration,
    Declared,
    DeleteQueue,
    DeleteSchedule,
    Discard,
    FindMessages,
    FoundMessages,
    GetStats,
    GroupList,
    ListGroups,
    ListSchedules,
    Peek,
    Peeked,
    PeekMatches,
    Purge,
    PutSchedule,
    QueueSettings,
    QueueStats,
    QueueStatsList,
    Redrive,
    RescheduleMessages,
    ResolveByCause,
    Row,
    RowOptions,
    Scheduled,
    ScheduleList,
    Settlement,
)
from ...protocols.queue.settings import Sources, with_values
from ..arguments import (
    Duration,
    check_flag,
    check_integer,
    check_many,
    check_name,
    wait_of,
)
from ..callbacks import keywords_only
from ..codecs import Codec, encoder_of
from ..core.core import Call
from ..core.queues.declarations import Defaults, PassedSettings, declare_operation
from ..core.queues.plugin import QueueClientPlugin
from ..core.queues.records import (
    DEFAULT_SETTINGS,
    FIELDS,
    PLUGIN,
    FullSettings,
    JoinRequest,
    PutRequest,
    SettleRequest,
    Subscription,
    is_missing,
)
from ..errors import Full, Timeout, TooLarge, expect, result_of, unexpected
from ..progress import Progress
from ..runtime.channel import Channel, on_loop
from ..runtime.pickling import Named
from ..runtime.sync_api import BlockingIterator, blocking
from .batches import BatchStatus, BatchWatcher, Producer, read_batch
from .consumer import AsyncConsumer, AsyncMessages, Consumer, Messages, RetryDelay
from .inbox import Inbox
from .message import AsyncMessage, BaseMessage, Message, ack_all
from .pausing import wait_for_workers
from .requests import (
    IfExists,
    PutOptions,
    check_delay,
    check_deliverable,
    check_one_body,
    due_at,
    field_of,
    identifier,
    library_declaration,
    make_receiver,
    make_row,
    make_rows,
    options_of_many,
    row_options,
    settings_of,
    unix_time_us,
)
from .schedules import Schedule, describe_schedule, describe_schedules, schedule_row
from .selection import parse_after, parse_id, selection
from .sharing import join_put, leave_put
from .tasks.search import TaskSearch
from .views import GroupBacklog, PeekedMessage, group_backlog, peeked, stats_dict

PEEK_MAX, PEEK_BYTES = 1_000, 1 << 20
REDRIVE_MAX = 1_000
NOTHING = Counted(0)
OTHER_CAUSES = "other"
NOT_A_CAUSE = (
    "'other' only counts the rarer causes. They get their own counts once the commoner ones are "
    "gone; or choose dead letters by their `failure`, and pass their ids"
)


Edit: TypeAlias = CancelMessages | RescheduleMessages
P = ParamSpec("P")
Q = TypeVar("Q", "Queue", "AsyncQueue")


def passes_given_settings(open_queue: Callable[P, Q]) -> Callable[P, Q]:
    """Give the queue the settings that its caller named. Their values cannot tell which those are:
    `visibility=30` must take effect, and the same value as a default must not."""

    @wraps(open_queue)
    def opened(*args: P.args, **kwargs: P.kwargs) -> Q:
        queue = open_queue(*args, **kwargs)
        given = {name: value for name, value in kwargs.items() if name in FIELDS}
        defaults: Any = kwargs.get("defaults")
        if defaults is not None:
            queue._use_settings(library_declaration(given, defaults))
        elif given:
            queue._use_settings(Declaration(settings_of(given)))
        return queue

    return opened


def _peek_count(count: int) -> int:
    asks_for_all = hasattr(count, "__float__") and count > PEEK_MAX  # such as `math.inf`
    if not asks_for_all and (count := check_integer("n", count)) < 1:
        raise ValueError("n must be 1 or more")
    return min(count, PEEK_MAX)


def _check_cause(cause: str, ids: list[str] | None) -> None:
    if ids is not None:
        raise ValueError("give either ids or a cause, not both")
    if not isinstance(cause, str):
        raise TypeError(f"a cause must be a string, not {cause!r:.100}; see dead_causes()")
    if not 0 < len(cause) <= NAME_MAX:
        raise ValueError(f"{cause!r:.100} is not a cause; pass a key of dead_causes()")
    if cause == OTHER_CAUSES:
        raise ValueError(NOT_A_CAUSE)


def _put_error(name: str, settings: QueueSettings | None, result: object) -> BaseException:
    """Add the queue's limits to a refusal. Its own text is replicated state and omits them."""
    if type(result) is not Failure or result.code not in (Code.FULL, Code.TOO_LARGE):
        return unexpected(result)
    text = result.text or "limit reached"
    if result.code is Code.FULL and NOT_REMEMBERED in result.detail:  # a node's limit
        return Full(f"the queue {name!r} is full: {text}")
    if settings is not None and (settings.max_length or settings.max_bytes):
        length, size = settings.max_length or None, settings.max_bytes or None
        text += f" (last known limits: max_length={length}, max_bytes={size})"
    if result.code is Code.TOO_LARGE:
        return TooLarge(f"the put is too large for the queue {name!r}: {text}")
    blocks = settings is not None and settings.on_full == BLOCK
    change = "max_length=…" if blocks else "max_length=…, on_full='block'"
    return Full(f"the queue {name!r} is full: {text}; add consumers, or configure({change})")


class AsyncQueue(Named):
    """A durable, at-least-once queue, from `AsyncClient.queue`.

    Methods that `asyncio.Queue` also has behave alike. `async for message in queue` prefetches at
    the rate messages are handled, and ends when the client closes.

    ```python
    jobs = client.queue("jobs")
    await jobs.put(b"resize 42")
    message = await jobs.get(timeout=5)
    await message.ack()
    ```
    """

    def __init__(
        self,
        channel: Channel,
        name: str,
        defaults: Defaults = DEFAULT_SETTINGS,
        message_type: type[BaseMessage] = AsyncMessage,
        codec: Codec = None,
    ) -> None:
        check_name(name, "queue")
        self.name = name
        self._channel = channel
        channel.driver.kinds[PLUGIN] = QueueClientPlugin
        self._now, self._wall = channel.driver.now, channel.driver.host.wall
        self._defaults = defaults.as_defaults() if type(defaults) is FullSettings else defaults
        encoder = encoder_of(codec)
        self._encode = None if codec is None else encoder.encode
        self._loads = encoder.loads
        self._inbox = Inbox(channel, message_type, None if codec is None else encoder)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    async def put(
        self,
        body: Any,
        block: bool = True,
        timeout: Duration | None = None,
        *,
        delay: Duration = 0.0,
        at: datetime | None = None,
        ttl: Duration | None = None,
        priority: int = 0,
        dedup_id: str | None = None,
        group: str | None = None,
        headers: Mapping[str, str] | None = None,
        key: str | None = None,
        if_exists: IfExists = "keep",
    ) -> str:
        """Enqueue a message and return its id once a majority of replicas has it on disk.

        Args:
            body: Bytes, or a value for the queue's codec. At most 1 MiB when encoded.
            block: Wait for room if the queue is full and has `on_full="block"`.
            timeout: Seconds to wait for room; None waits indefinitely.
            delay: Seconds before the message can be received. It then goes behind the ready ones.
            at: In place of `delay`, a `datetime` with a time zone. The past means now. Either may
                be up to 100 years away.
            ttl: Seconds after the put at which the message is dropped, even if it waits for a
                retry. A worker that has it can still finish it, and a dead letter stays.
            priority: From -128 to 127; higher is delivered first. It orders groups by their next
                messages, and does not reorder the messages within a group.
            dedup_id: Puts with the same id within five minutes enqueue one message, and return its
                id. A queue remembers its last 100,000 ids.
            group: Messages in a group are delivered in order, one at a time, unless the queue has
                a higher `group_concurrency`. Groups take turns. A delayed message joins its group
                when it comes due.
            headers: Up to 64 string pairs, 16 KiB in total.
            key: Names the message, for `if_exists`, `find`, `cancel` and `reschedule`.
            if_exists: While a message with the key waits for its first run, "keep" stores nothing
                and returns that message's id. "raise" raises `KeyExists` instead. "replace" deletes
                all waiting messages with the key, and lets no running one start again. "add" always
                stores this message.

        Raises:
            Full: The queue, or a node that stores it, has no room.
            TooLarge: The body or headers exceed their limit.
            Unavailable: The message was not enqueued.
            Indeterminate: The message may have been enqueued.
        """
        if block is not True:
            check_one_body(body, block)
        if self._encode is not None:
            body = self._encode(body)
        row = make_row(body, delay, ttl, priority, dedup_id, group, headers, self._wall)
        if at is not None:
            row = due_at(row, at)
        if ttl is not None:
            check_deliverable(row)
        if key is None and at is None and if_exists == "keep":
            return str((await self._put((row,), block, timeout, False))[0])
        options = row_options(key, if_exists, at is not None)
        is_alone = options.if_exists == RAISE  # Its failure would stop the other callers' rows.
        return str((await self._put((row,), block, timeout, is_alone, (options,)))[0])

    async def put_nowait(self, /, body: Any, **same: Unpack[PutOptions]) -> str:
        """Enqueue a message without waiting for room. Takes the options of `put`."""
        same["block"] = False
        return await self.put(body, **same)

    async def put_many(
        self,
        /,
        bodies: Iterable[Any],
        *,
        keys: Iterable[str | None] | None = None,
        batch: str | None = None,
        then: Any = None,
        **same: Unpack[PutOptions],
    ) -> list[str]:
        """Enqueue all of the messages or none, and return their ids.

        `keys` has a key, or None, for each body. The other options of `put` apply to each. A
        `dedup_id` with several bodies raises ValueError. Raises `TooLarge` above 10,000 messages or
        4 MiB.

        With `batch`, the messages are the parts of a batch of that name, and the queue puts the
        body `then` once when all have ended. Up to a million parts are stored in steps, so repeat
        the call if it fails. No part is stored twice. Parts take no `keys`.
        """
        if_exists = same.pop("if_exists", "keep")
        if same.pop("key", None) is not None:
            raise ValueError("a key identifies one message; pass keys=, with one for each body")
        check_many("put_many", "bodies", bodies)
        if self._encode is not None:
            if isinstance(bodies, Mapping):
                raise TypeError("put_many takes a list of bodies; use put for a single one")
            bodies = map(self._encode, bodies)
        if batch is not None:
            if keys is not None or if_exists != "keep":
                raise ValueError("the parts of a batch take no keys; its name identifies them")
            last = then if then is None or self._encode is None else self._encode(then)
            declare = partial(self._declare, again=True)
            producer = Producer(self._channel, self.name, self._wall, self._put, declare)
            return list(map(str, await producer.put_batch(batch, bodies, last, dict(same))))
        if then is not None:
            raise ValueError("then= needs batch=, a name by which the call can be repeated")
        block, timeout = same.pop("block", True), same.pop("timeout", None)
        rows = make_rows(bodies, dict(same), self._wall)
        options = options_of_many(len(rows), keys, if_exists, same.get("at") is not None)
        ids = await self._put(rows, block, timeout, True, options)
        return [str(number) for number in ids]

    async def get(self, block: bool = True, timeout: Duration | None = None) -> AsyncMessage:
        """Lease and return the next message. A `with` block extends its lease, and acks it.

        Raises `Empty` after `timeout` seconds, or at once if not `block`. Before that, it asks the
        queue's leader whether a message is ready or on its way, which can take the client's
        `timeout`. If the leader does not respond, the error is also an `Unavailable`. A call that
        does not wait then raises only `Unavailable`.
        """
        return (await self._receive(1, wait_of(block, timeout)))[0]

    async def get_nowait(self) -> AsyncMessage:
        """Lease and return the next message, or raise `Empty` if none is ready."""
        return await self.get(False)

    async def get_many(self, n: int, timeout: Duration | None = None) -> list[AsyncMessage]:
        """Wait for a message, then return up to `n` (at most 1,000) that are ready.

        Raises `Empty` after `timeout` seconds.
        """
        return await self._receive(n, wait_of(True, timeout))

    async def join(self, timeout: Duration | None = None) -> None:
        """Wait until the queue has no ready, delayed or leased messages, across all clients.

        Raises `Timeout` after `timeout` seconds, or `Unavailable` if the cluster does not respond.
        """
        limit = wait_of(True, timeout)
        message = self._inbox.handled_message()
        if message is not None and not message._lease.receipt.settled:
            raise RuntimeError("a handler would wait for its own message; join outside the handler")
        deadline = None if limit is None else self._now() + limit
        request = JoinRequest(key=self.name, defaults=self._defaults, waits=True, deadline=deadline)
        try:
            result_of(await self._channel.request(request, True))
        except Timeout:
            # The time may have been too short for the leader's response.
            status = await self._get_stats()
            if status is not None and (left := status.ready + status.delayed + status.leased):
                text = f"the queue {self.name!r} still has {left} messages after {limit:g} s"
                raise Timeout(text) from None

    async def task_done(self) -> None:
        """Acknowledge the oldest unsettled message that this thread or task got from this object.

        Raises ValueError if there is none, or `StaleLease` if it was redelivered or refused.
        """
        await AsyncMessage.ack(cast(AsyncMessage, self._inbox.oldest()))

    def __aiter__(self) -> AsyncMessages:
        return aiter(self.messages())

    def messages(self, *, auto_extend: bool | None = None) -> AsyncMessages:
        """Return an iterator that also has `get_many(n, timeout)` and `close()`.

        Each lease is renewed until its message is settled or dropped. With `auto_extend=True`, only
        settling ends that. With False, only a `with` block renews a lease.
        """
        if auto_extend is not None:
            return self._subscribe(auto_extend)
        subscription = Subscription(self.name, self._defaults, auto_extend=True, until_dropped=True)
        return AsyncMessages(self._inbox, subscription)

    def consume(
        self,
        handler: Callable[[AsyncMessage], Any],
        *,
        concurrency: int = 1,
        auto_extend: bool = True,
        time_limit: Duration | None = None,
        retry_delay: RetryDelay = None,
    ) -> AsyncConsumer:
        """Start `concurrency` tasks that call `handler(message)` inside `async with message`.

        A finished message is acknowledged as by `ack(wait=False)`. The handler may be a coroutine
        function. With `auto_extend`, leases are renewed while it runs.

        After `time_limit` seconds the attempt fails, and its task is cancelled. `retry_delay` is
        the wait after a failure, or a list of successive waits whose last one repeats.
        """
        return AsyncConsumer(
            self._subscribe(auto_extend), handler, concurrency, time_limit, retry_delay
        )

    @keywords_only("write @queue.worker(), with parentheses")
    def worker(
        self,
        *,
        concurrency: int = 1,
        auto_extend: bool = True,
        time_limit: Duration | None = None,
        retry_delay: RetryDelay = None,
    ) -> Callable[[Callable[[AsyncMessage], Any]], AsyncConsumer]:
        """Decorator form of `consume`. It replaces the function with the running consumer."""
        return lambda handler: self.consume(
            handler,
            concurrency=concurrency,
            auto_extend=auto_extend,
            time_limit=time_limit,
            retry_delay=retry_delay,
        )

    async def qsize(self) -> int:
        """Return how many messages can be received right now."""
        status = await self._get_stats()
        if status is None or status.paused:
            return 0
        return status.ready - status.held

    async def empty(self) -> bool:
        """Return True if no message can be received right now."""
        return not await self.qsize()

    async def full(self) -> bool:
        """Return True if the queue has reached `max_length` or `max_bytes`."""
        status = await self._get_stats()
        if status is None:
            return False
        settings, length = status.settings, status.ready + status.delayed
        long = bool(settings.max_length) and length >= settings.max_length
        return long or (bool(settings.max_bytes) and status.bytes >= settings.max_bytes)

    async def configure(self, /, *, reset: Iterable[str] = (), **settings: Any) -> None:
        """Change the given settings for all clients. See `Client.queue` for their names. It also
        creates the queue, and applies the settings that this object was opened with.

        These values outrank those that programs pass to `Client.queue`. `reset` names the settings
        that follow the programs again.
        """
        check_many("configure", "settings to reset", reset)
        names = list(dict.fromkeys(reset))
        if both := [name for name in names if name in settings]:
            raise ValueError(f"give {both[0]} a value or reset it, but not both")
        change = ConfigureSettings(self.name, settings_of(settings), tuple(map(field_of, names)))
        stored = await self._create()  # only now, so that a refused call creates no queue
        if settings or names:
            stored = await self._request(change, Declared)
        await self._remember_settings(stored)

    def _use_settings(self, declaration: Declaration) -> None:
        self._defaults = PassedSettings(declaration)

    def __reduce__(self) -> tuple[Any, ...]:
        """Add the passed settings, which the queue got after its constructor."""
        make, (channel, name, *others) = super().__reduce__()
        return make, (channel, name, FullSettings.of(self._defaults), *others[1:])

    async def _create(self) -> Declared:
        stored: Declared = await self._request(
            declare_operation(self.name, self._defaults), Declared
        )
        return stored

    async def _declare(self, again: bool = False) -> None:
        """Let this object's settings take effect now, as its first put or receive would."""
        if again or not await self._is_declared():
            await self._remember_settings(await self._create())

    async def pause(self) -> None:
        """Stop deliveries until `resume`. Running jobs go on.

        It returns once the workers no longer start what they have prefetched.
        """
        await self._set_paused(True)
        await wait_for_workers(self._channel, self._get_stats)

    async def resume(self) -> None:
        """Resume deliveries after `pause`."""
        await self._set_paused(False)

    async def _set_paused(self, paused: bool) -> None:
        await self._create()
        await self._request(Configure(self.name, None, paused), Declared)

    async def peek(
        self,
        n: int = 1,
        *,
        key: str | None = None,
        group: str | None = None,
        after: str | None = None,
    ) -> list[PeekedMessage]:
        """Return the next `n` messages without leasing them (at most 1,000 and 1 MiB).

        That has only the next message of each group. With `key` or `group`, it lists all of their
        ready messages instead, in the order of their puts. To continue that, pass the last one's id
        as `after`.
        """
        if key is None and group is None and after is None:
            return await self._peek(n, False)
        return await self._matches("ready", n, key, group, after)

    async def find(
        self,
        id: str | None = None,
        *,
        key: str | None = None,
        group: str | None = None,
        task: str | None = None,
        started: bool = False,
        before: str | None = None,
    ) -> PeekedMessage | None:
        """Return the message with this id, in any state, or None if there is none.

        With `key` or `group`, it returns their newest message whose first delivery has not begun.
        With `started`, it returns their newest that is not dead. Pass that message's id as `before`
        to get the next older one.

        `task` is the id or key of a task of Celery, Dramatiq, taskiq or `django.tasks`, as its
        framework shows it. It finds that task in any state, and may have to read the whole queue.
        """
        if sum(one is not None for one in (id, key, group, task)) != 1:
            raise TypeError("find takes either an id, key= or group=, or else task=")
        if task is not None:
            if before is not None:
                raise TypeError("before= continues the search for a key or group, not for a task")
            row = await self._search(task).find()
            return None if row is None else peeked(row, self._loads, self._wall)
        ids, key, group = selection("find", None if id is None else [id], key, group)
        query = Peek(self.name, id=sum(ids), key=key, group=group)
        if not (query.id or key or group):
            return None
        query = replace(query, started=check_flag("started", started), after=parse_after(before))
        while True:
            page: Peeked = await self._request(query, Peeked, Peeked(()))
            if page.messages or not page.next_delayed:
                return next(iter(self._described(page)), None)
            query = replace(query, after=page.next_delayed)

    async def delayed(
        self,
        n: int = 100,
        *,
        key: str | None = None,
        group: str | None = None,
        after: PeekedMessage | str | None = None,
    ) -> list[PeekedMessage]:
        """Return the `n` delayed messages that are due soonest (at most 1,000 and 1 MiB), or only
        those of a `key` or `group`.

        To continue, pass the last message as `after`, until the list is empty. Its id does too, but
        the list then starts again if that message is no longer delayed.
        """
        last, due_us = (after.id, after._due_us) if isinstance(after, PeekedMessage) else (after, 0)
        if key is not None or group is not None:
            return await self._matches("delayed", n, key, group, last, due_us)
        query = Peek(self.name, _peek_count(n), delayed=parse_after(last), after=due_us)
        return await self._peeked(replace(query, soonest=True))

    async def cancel(
        self,
        ids: Iterable[str] | None = None,
        *,
        key: str | None = None,
        group: str | None = None,
        task: str | None = None,
        batch: str | None = None,
        running: bool = False,
    ) -> int:
        """Delete the ready and delayed messages with these ids, this key or this group, and return
        their count. That includes those that wait for a retry. None of them starts afterwards.

        With `running`, it also counts the messages that workers have. Those never start again, and
        their `cancelled` turns true within a second. An async handler is cancelled.

        `task` selects a framework's task by its id or key, as for `find`. `batch` selects the parts
        of a batch, also those that are not yet stored. Its `then` is still put.
        """
        cancel = CancelMessages(self.name, running=check_flag("running", running))
        if batch is None:
            return await self._edit("cancel", cancel, ids, key, group, task)
        if any(one is not None for one in (ids, key, group, task)):
            raise TypeError("cancel takes batch= alone, without ids, key=, group= or task=")
        with Progress("messages") as done:
            await self._apply_edit(replace(cancel, batch=identifier("batch", batch)), [], done)
        return done.count

    async def batch(self, name: str) -> BatchStatus | None:
        """Return the counts of a batch, or None. A finished batch is remembered for a day."""
        return await read_batch(self._channel, self.name, name)

    def watch_batch(self, name: str) -> AsyncIterator[BatchStatus]:
        """Iterate over the counts of a batch: the present ones, and the newest after each change.

        It ends with those of the finished batch. Raises KeyError if the queue has no such batch.
        """
        return BatchWatcher(self._channel, self.name, name)

    async def reschedule(
        self,
        ids: Iterable[str] | None = None,
        *,
        key: str | None = None,
        group: str | None = None,
        task: str | None = None,
        delay: Duration | None = None,
        at: datetime | None = None,
    ) -> int:
        """Make the ready and delayed messages that `cancel` would delete due in `delay` seconds, or
        `at` a time. Return their count. With 0 or a past time, they are ready at once.

        A message keeps its id. One whose `ttl` would end first stays as it is, and is not counted.
        """
        return await self._edit("reschedule", self._move(delay, at), ids, key, group, task)

    def _move(self, delay: Duration | None, at: datetime | None) -> RescheduleMessages:
        move = RescheduleMessages(self.name)
        if delay is not None and at is None:
            return replace(move, delay_us=round(check_delay("delay", delay) * 1e6))
        if at is not None and delay is None:
            return replace(move, at_us=unix_time_us(at, self._wall.time_ns() // 1_000))
        raise TypeError("reschedule takes either delay= or at=")

    async def _edit(
        self,
        call: str,
        edit: Edit,
        ids: Iterable[str] | None,
        key: str | None,
        group: str | None,
        task: str | None,
    ) -> int:
        if sum(one is not None for one in (ids, key, group, task)) != 1:
            raise TypeError(f"{call} takes either a list of ids, key= or group=, or else task=")
        with Progress("messages") as done:
            if task is None:
                numbers, key, group = selection(call, ids, key, group)
                if numbers or key or group:
                    await self._apply_edit(replace(edit, key=key, group=group), numbers, done)
            else:
                search = self._search(task)
                while not search.is_done:
                    await self._edit_step(edit, search, done)
        return done.count

    async def _edit_step(self, edit: Edit, search: TaskSearch, done: Progress) -> None:
        await self._apply_edit(edit, [row.id for row in await search.step()], done)

    async def _apply_edit(self, edit: Edit, ids: list[int], done: Progress) -> None:
        """It sends the edit even without ids. A repeated HTTP request then gets its first count,
        although its task is gone."""
        for start in range(0, len(ids) or 1, CHANGED_MAX):
            some = replace(edit, ids=tuple(ids[start : start + CHANGED_MAX]))
            counted = Counted(0, more=True)
            while counted.more:
                counted = await self._request(replace(some, last=counted.last), Counted, NOTHING)
                done.count += counted.count

    def _search(self, task: str, after: int = 0) -> TaskSearch:
        read = partial(self._request, kind=Peeked, missing=Peeked(()))
        return TaskSearch(self.name, task, read, after)

    async def schedule(
        self,
        name: str,
        body: Any,
        *,
        cron: str | None = None,
        every: Duration | None = None,
        timezone: str | tzinfo | None = None,
        ttl: Duration | None = None,
        priority: int = 0,
        group: str | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Schedule:
        """Have the cluster put a message again and again, until `unschedule`.

        Any number of processes may declare the same schedule. A new body or new options apply from
        the next run, and only new times move that run. The other options are those of `put`.

        If the clocks go forward over a run's time, it follows right after the change. If they go
        back over it, it runs once. A `cron` with `*` as its minute or hour follows the elapsed
        time.

        Args:
            name: Identifies the schedule within the queue, which may have 10,000.
            body: As for `put`, but at most 64 KiB when encoded.
            cron: When it runs, such as "30 2 * * *". A sixth field, in front, gives the seconds.
                The usual forms of crontab, Kubernetes, Sidekiq and Quartz work too.
            every: Seconds between its runs, in place of `cron`. The first is that far from now.
            timezone: The time zone of `cron`, such as "Europe/Berlin". The default is UTC.
        """
        if self._encode is not None:
            body = self._encode(body)
        row = make_row(body, 0.0, ttl, priority, None, group, headers, self._wall)
        declared = schedule_row(name, row, cron, every, timezone)
        await self._declare(again=True)
        put = Call(PLUGIN, PutSchedule(self.name, declared), key=self.name)
        result = await self._channel.request(put)
        if type(result) is Failure and result.code is Code.NO_ROOM:  # A retry would not help.
            raise Full(result.text)
        stored = expect(result, Scheduled)
        return describe_schedule(replace(declared, next_us=stored.next_us), self._loads)

    async def schedules(self) -> list[Schedule]:
        """Return the queue's schedules, sorted by name."""
        found: list[Schedule] = []
        page = ScheduleList((), more=True)
        while page.more:
            query = ListSchedules(self.name, found[-1].name if found else "")
            page = await self._request(query, ScheduleList, ScheduleList(()))
            found += describe_schedules(page, self._loads)
        return found

    async def unschedule(self, name: str) -> bool:
        """Delete a schedule, and return False if there was none. Its waiting messages stay."""
        check_name(name, "schedule")
        counted: Counted = await self._request(DeleteSchedule(self.name, name), Counted)
        return bool(counted.count)

    async def dead_letters(
        self,
        n: int = 100,
        *,
        key: str | None = None,
        group: str | None = None,
        after: str | None = None,
    ) -> list[PeekedMessage]:
        """Return the first `n` messages that were rejected or reached `max_deliveries`, in the
        order of their puts (at most 1,000 and 1 MiB), or only those of a `key` or `group`.

        To continue, pass the last one's id as `after`, until the list is empty. That message may be
        gone by then.
        """
        if key is None and group is None:
            return await self._peek(n, True, after=parse_after(after))
        return await self._matches("dead", n, key, group, after)

    async def retrying(
        self,
        n: int = 100,
        *,
        key: str | None = None,
        group: str | None = None,
        after: str | None = None,
    ) -> list[PeekedMessage]:
        """Return `n` ready, delayed or leased messages that have failed before, the latest
        `failure` first (at most 1,000 and 1 MiB). `key`, `group` and `after` are as for `peek`."""
        if key is None and group is None and after is None:
            return await self._peek(n, False, retrying=True)
        return await self._matches("retrying", n, key, group, after)

    async def dead_causes(self) -> dict[str, int]:
        """Count the dead letters by their 20 commonest causes, and the rest as "other".

        A cause is an exception's class, "lease expired", or the `reason` of a `nack` or `reject` up
        to its first ": ". That of a `reject` begins with "rejected".
        """
        found = await self._request(CountCauses(self.name), CauseCounts, CauseCounts((), 0))
        counts = dict(found.counts)
        if found.other:
            counts[OTHER_CAUSES] = counts.pop(OTHER_CAUSES, 0) + found.other
        return counts

    async def discard(self, ids: list[str] | None = None, *, cause: str | None = None) -> int:
        """Delete the dead letters with these ids and return their count.

        `discard(cause=…)` selects by a key of `dead_causes()`.
        """
        if cause is not None:
            _check_cause(cause, ids)
            return await self._resolve_by_cause(cause, discard=True)
        if ids is None:
            raise TypeError("discard takes a list of ids, or a cause; purge(dead=True) deletes all")
        check_many("discard", "ids", ids)
        return await self._apply_to_ids(Discard, [parse_id(text) for text in ids])

    async def purge(self, *, dead: bool = False) -> int:
        """Delete all ready and delayed messages and return their count. Leased messages stay.

        With `dead`, delete only the dead letters.
        """
        dead = check_flag("dead", dead)
        more = True
        with Progress("messages") as done:
            while more:
                counted = await self._request(Purge(self.name, dead), Counted, NOTHING)
                done.count += counted.count
                more = counted.more
        return done.count

    async def redrive(self, ids: list[str] | None = None, *, cause: str | None = None) -> int:
        """Requeue the dead letters with these ids, or with this `cause`, or else all of them, and
        return their count.

        Their delivery counts start again. A cause is a key of `dead_causes()`, but not "other".
        """
        if cause is not None:
            _check_cause(cause, ids)
            return await self._resolve_by_cause(cause, discard=False)
        if ids is not None:
            check_many("redrive", "ids", ids)
            return await self._apply_to_ids(Redrive, [parse_id(text) for text in ids])
        status = await self._get_stats()
        return await self._redrive_oldest(0 if status is None else status.dead)

    async def _redrive_oldest(self, left: float) -> int:
        """Stop once `left` are requeued, which ignores those that die meanwhile."""
        more, last = True, 0
        with Progress("dead letters") as done:
            while more and done.count < left:
                counted = await self._request(Redrive(self.name, above=last), Counted, NOTHING)
                done.count += counted.count
                more, last = counted.more, counted.last
        return done.count

    async def _resolve_by_cause(self, cause: str, discard: bool) -> int:
        """Pass over the dead letters once, so that one that dies again is not taken twice."""
        step = ResolveByCause(self.name, (cause,), discard=discard)
        with Progress("dead letters") as done:
            while True:
                counted: Counted = await self._request(step, Counted, NOTHING)
                done.count += counted.count
                if not counted.more:
                    return done.count
                step = replace(step, above=counted.last)

    async def _apply_to_ids(self, operation: type[Redrive | Discard], ids: list[int]) -> int:
        with Progress("dead letters") as done:
            for start in range(0, len(ids), REDRIVE_MAX):
                some = tuple(ids[start : start + REDRIVE_MAX])
                counted = await self._request(operation(self.name, some), Counted, NOTHING)
                done.count += counted.count
        return done.count

    async def ack_many(self, messages: Iterable[BaseMessage]) -> None:
        """Acknowledge several messages in one request.

        If some were redelivered, the rest are still acknowledged and `StaleLease` is raised with a
        note of how many failed.
        """
        check_many("ack_many", "messages", messages)
        messages = list(messages)
        for message in messages:
            if not hasattr(message, "_lease"):  # It may be wrapped.
                raise TypeError(f"{message!r:.100} has no lease; pass messages that get returned")
        for message in messages:
            if message._lease.receipt.refusal is not None:
                await message._refuse_as_noted()
        await self._channel.run(partial(ack_all, self._channel.driver, messages))

    async def groups(self, n: int = 10, *, group: str | None = None) -> list[GroupBacklog]:
        """Return up to `n` groups, those with the most waiting jobs first. With `group`, return
        only that one. A group that has no ready or running job is left out.

        ```python
        for tenant in queue.groups(5):
            print(tenant.name, tenant.waiting, tenant.running, tenant.oldest)
        ```
        """
        named = "" if group is None else selection("groups", None, None, group)[2]
        query = ListGroups(self.name, _peek_count(n), named)
        found: GroupList = await self._request(query, GroupList, GroupList(()))
        return list(map(group_backlog, found.groups))

    async def stats(self) -> dict[str, Any]:
        """Return the queue's counts, its partition and its `settings`.

        - `ready`, `delayed`, `leased`, `dead`: The messages in each state.
        - `oldest`: The seconds for which the oldest ready message has waited, since its put, its
          redrive or the end of its delay.
        - `held`: Ready messages that wait for their group's limits or for memory, or
          whose body is `unreadable`.
        - `retrying`: Ready or delayed messages that have been delivered before.
        - `running`, `longest`: How many leased messages a program's code has, and for how many
          seconds it has had the oldest.
        - `consumers`, `idle`: How many consumers there are, and how many wait for a message. All
          `get` calls of one client count as one, and so do all HTTP callers of one node.
        - `put`, `delivered`, `redelivered`, `acked`, `failed`, `dropped`, `expired`, `duplicates`:
          Lifetime totals. A delivery has `failed` if it ended in a nack, a rejection or an expired
          lease.
        - `failing`: Whether recent failures outnumber recent acks by at least three. Consecutive
          failures of one message count as one.
        - `full`: The limit that leaves no room for puts, such as "max_length" or "memory", or else
          "".
        - `configured`: The names of the settings that programs cannot change, because `configure`
          has set them or the queue has kept them from a release before 0.9.
        """
        status = await self._get_stats()
        if status is None:
            sources = Sources()
            if isinstance(self._defaults, PassedSettings):
                sources = sources.declared(self._defaults.declaration)
            values = sources.in_force()
            settings, retention_us = with_values(DEFAULT_SETTINGS, values)
            status = QueueStats(self.name, settings, False, *(0,) * 13)
            status = replace(
                status,
                dead_retention_us=retention_us,
                idle=0,
                group_concurrency=values["group_concurrency"],
                group_order=values["group_order"],
                group_rate=values["group_rate"],
                max_rate=values["max_rate"],
            )
        return {**stats_dict(status), **await self._location()}

    async def delete(self) -> bool:
        """Delete the queue and its messages. Return False if it did not exist.

        Stop its consumers first, or they create it again.
        """
        missing = Counted(0, found=False)
        counted: Counted = await self._request(DeleteQueue(self.name), Counted, missing)
        await self._forget_prefetched()
        return counted.found

    async def _delete_if_empty(self) -> bool:
        """Return False if the queue stays, because it has a message in any state."""
        deletion = DeleteQueue(self.name, if_empty=True)
        counted: Counted = await self._request(deletion, Counted, Counted(0, found=False))
        if counted.count:
            return False
        await self._forget_prefetched()
        return True

    async def _get_stats(self) -> QueueStats | None:
        response = await self._request(GetStats(self.name, exact=True), QueueStatsList)
        return response.queues[0] if response.queues else None

    async def _peek(
        self, count: int, dead: bool, retrying: bool = False, after: int = 0
    ) -> list[PeekedMessage]:
        query = Peek(self.name, _peek_count(count), dead, retrying, after=after)
        return await self._peeked(query)

    async def _matches(
        self,
        state: str,
        count: int,
        key: str | None,
        group: str | None,
        after: str | None,
        after_due_us: int = 0,
    ) -> list[PeekedMessage]:
        if (key is None) == (group is None):
            raise TypeError("give this listing either key= or group=")
        _, key, group = selection("a listing", None, key, group)
        query = PeekMatches(
            self.name, state, _peek_count(count), key, group, parse_after(after), after_due_us
        )
        found: list[PeekedMessage] = []
        total = 0
        while True:  # The leader looks at a bounded number of messages for each page.
            page: Peeked = await self._request(query, Peeked, Peeked(()))
            found += self._described(page)
            total += sum([len(one.body) for one in page.messages])
            left = query.count - len(page.messages)
            if not (page.next_delayed and left) or 2 * total > PEEK_BYTES:
                return found
            query = replace(query, count=left, after=page.next_delayed, after_due_us=0)

    async def _peeked(self, query: Peek) -> list[PeekedMessage]:
        return self._described(await self._request(query, Peeked, Peeked(())))

    def _described(self, page: Peeked) -> list[PeekedMessage]:
        return [peeked(seen, self._loads, self._wall) for seen in page.messages]

    async def _request(self, request: Request, kind: type[Any], missing: Any = None) -> Any:
        """Return a result of type `kind`, or `missing` if the queue does not exist."""
        result = await self._channel.request(Call(PLUGIN, request, key=self.name))
        if missing is not None and is_missing(result):
            return missing
        return expect(result, kind)

    async def _put(
        self,
        rows: tuple[Row, ...],
        block: bool,
        timeout: Duration | None,
        atomic: bool,
        options: tuple[RowOptions, ...] = (),
        part_of: tuple[str, int] | None = None,
    ) -> tuple[int, ...]:
        limit = wait_of(block, timeout)
        driver = self._channel.driver
        if limit is None and not atomic and not driver.is_sync:
            future = driver.future()
            own = options[0] if options else None
            request, place = join_put(driver, future, self.name, self._defaults, rows[0], own)
            try:
                result = await future
            except BaseException:
                leave_put(driver, request, place)
                raise
        else:
            request = PutRequest(
                key=self.name,
                defaults=self._defaults,
                rows=list(rows),
                waits=limit != 0.0,
                deadline=None if limit is None or not block else self._now() + limit,
                atomic=atomic,
                options=dict(enumerate(options)) if options else {},
                part_of=part_of,
            )
            result = await self._channel.request(request, True)
        if type(result) is tuple:
            return result
        raise _put_error(self.name, request.queue.settings, result)

    async def _put_row(self, row: Row, block: bool = True) -> str:
        """For Celery, whose messages may expire before they are due."""
        return str((await self._put((row,), block, None, False))[0])

    async def _may_hold(self, ids: list[int]) -> tuple[int, ...]:
        """Takes up to 1,000 ids."""
        find = FindMessages(self.name, tuple(ids))
        found: FoundMessages = await self._request(find, FoundMessages, FoundMessages(()))
        return found.ids

    def _receive(self, count: int, limit: float | None) -> Awaitable[list[AsyncMessage]]:
        return self._inbox.receive(
            make_receiver(self.name, self._defaults, count, limit, self._now)
        )

    def _subscribe(self, auto_extend: bool) -> AsyncMessages:
        auto_extend = check_flag("auto_extend", auto_extend)
        return AsyncMessages(self._inbox, Subscription(self.name, self._defaults, auto_extend))

    @on_loop()
    async def _remember_settings(self, stored: Declared) -> None:
        plugin = self._channel.driver.plugin(QueueClientPlugin)
        plugin.on_configured(self.name, self._defaults, stored)

    @on_loop()
    async def _is_declared(self) -> bool:
        return self._channel.driver.plugin(QueueClientPlugin).is_declared(self.name, self._defaults)

    @on_loop()
    async def _forget_prefetched(self) -> None:
        self._channel.driver.plugin(QueueClientPlugin).deleted(self.name)
        self._channel.driver.flush_soon()

    @on_loop()
    async def _location(self) -> dict[str, Any]:
        core = self._channel.driver.core
        assert core is not None
        group = core.group_of(self.name)
        return {"partition": group, "primary": core.primary(group)}

    # For the HTTP gateway, which builds rows itself and keeps no message objects.

    async def _put_rows(
        self, rows: tuple[Row, ...], options: tuple[RowOptions, ...] = ()
    ) -> list[str]:
        ids = await self._put(rows, False, None, len(rows) > 1 or bool(options), options)
        return [str(number) for number in ids]

    async def _receive_for_another(self, count: int, limit: float) -> list[AsyncMessage]:
        """The leases must outlast this node, so their starts are committed first."""
        receiver = make_receiver(self.name, self._defaults, count, limit, self._now)
        receiver.confirms = True
        return await self._inbox.receive(receiver)

    async def _settle(
        self, message: int, token: int, verb: int, argument_us: int, reason: str
    ) -> None:
        row = Settlement(message, token, verb, argument_us, reason)
        request = SettleRequest(key=self.name, defaults=self._defaults, rows=[row], leases=[None])
        result_of(await self._channel.request(request))


class Queue:
    """A durable, at-least-once queue, from `Client.queue`. Thread-safe.

    Methods that `queue.Queue` also has behave alike. `for message in queue` iterates over
    `messages()`. The methods that list messages lease none of them.

    ```python
    jobs = client.queue("jobs")
    jobs.put(b"resize 42")
    message = jobs.get(timeout=5)
    message.ack()
    ```
    """

    def __init__(self, channel: Channel, name: str, codec: Codec = None) -> None:
        self.name = name
        self._impl = AsyncQueue(channel, name, message_type=Message, codec=codec)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    def _use_settings(self, declaration: Declaration) -> None:
        self._impl._use_settings(declaration)

    put = blocking(AsyncQueue.put)
    put_nowait = blocking(AsyncQueue.put_nowait)
    put_many = blocking(AsyncQueue.put_many)
    _declare = blocking(AsyncQueue._declare)
    _delete_if_empty = blocking(AsyncQueue._delete_if_empty)
    _put_row = blocking(AsyncQueue._put_row)
    _may_hold = blocking(AsyncQueue._may_hold)
    _get_stats = blocking(AsyncQueue._get_stats)
    join = blocking(AsyncQueue.join)
    _get = blocking(AsyncQueue.get)
    _get_many = blocking(AsyncQueue.get_many)
    task_done = blocking(AsyncQueue.task_done)

    # Spelled out because their return type differs from the async one.

    def get(self, block: bool = True, timeout: Duration | None = None) -> Message:
        """Lease and return the next message. A `with` block extends its lease, and acks it.

        Raises `Empty` after `timeout` seconds, or at once if not `block`.
        """
        return self._get(block, timeout)  # type: ignore[return-value]

    def get_nowait(self) -> Message:
        """Lease and return the next message, or raise `Empty` if none is ready."""
        return self.get(False)

    def get_many(self, n: int, timeout: Duration | None = None) -> list[Message]:
        """Wait for a message, then return up to `n` (at most 1,000) that are ready.

        Raises `Empty` after `timeout` seconds.
        """
        return self._get_many(n, timeout)  # type: ignore[return-value]

    def __iter__(self) -> Messages:
        return iter(self.messages())

    def messages(self, *, auto_extend: bool | None = None) -> Messages:
        """Return an iterator that also has `get_many(n, timeout)` and `close()`. It ends when the
        client closes.

        It prefetches at the rate at which messages are handled. A message's `visibility` counts
        from when your code gets it. Closing or dropping the iterator returns the prefetched
        messages, which count no delivery.

        Each lease is renewed until its message is settled or dropped. `enumerate` or a generator
        keeps a message until the next one arrives, so `nack` one that you skip, with a delay. With
        `auto_extend=True`, only settling ends the renewal, as `itertools.batched` needs. With
        False, only a `with` block renews a lease.

        By default the renewal also ends 30 minutes after the loop has gone on to the next message,
        unless a `with` block has the message.
        """
        return Messages(self._impl.messages(auto_extend=auto_extend))

    def consume(
        self,
        handler: Callable[[Message], Any],
        *,
        concurrency: int = 1,
        auto_extend: bool = True,
        time_limit: Duration | None = None,
        retry_delay: RetryDelay = None,
    ) -> Consumer:
        """Start `concurrency` threads that call `handler(message)` inside `with message`.

        A finished message is acknowledged as by `ack(wait=False)`. With `auto_extend`, leases are
        renewed while the handler runs. A handler that calls `sys.exit()` has failed, like one that
        raises.

        `retry_delay` is the wait after a failure, or a list of waits whose last one repeats. By
        default it doubles from 1 s to 60 s. The consumer adds up to a quarter at random, so that
        jobs that failed together do not return together.

        After `time_limit` seconds, the delivery fails with `TimeLimitExceeded`. The handler's
        thread is abandoned: it runs on, its result is ignored, and `join` does not wait for it. If
        over 100 abandoned handlers still run, or over `concurrency` if that is higher, the consumer
        ends and `join` raises.

        With an `AsyncClient`, each call of the handler runs in its own task. At the `time_limit`
        that task is cancelled, and abandoned if it has not ended a second later.
        """
        return Consumer(
            self._impl._subscribe(auto_extend), handler, concurrency, time_limit, retry_delay
        )

    @keywords_only("write @queue.worker(), with parentheses")
    def worker(
        self,
        *,
        concurrency: int = 1,
        auto_extend: bool = True,
        time_limit: Duration | None = None,
        retry_delay: RetryDelay = None,
    ) -> Callable[[Callable[[Message], Any]], Consumer]:
        """Decorator form of `consume`. It replaces the function with the running consumer."""
        return lambda handler: self.consume(
            handler,
            concurrency=concurrency,
            auto_extend=auto_extend,
            time_limit=time_limit,
            retry_delay=retry_delay,
        )

    def watch_batch(self, name: str) -> Iterator[BatchStatus]:
        """Iterate over the counts of a batch: the present ones, and the newest after each change.

        It ends with those of the finished batch. Raises KeyError if the queue has no such batch.
        """
        return BlockingIterator(self._impl._channel, self._impl.watch_batch(name))

    batch = blocking(AsyncQueue.batch)
    qsize = blocking(AsyncQueue.qsize)
    empty = blocking(AsyncQueue.empty)
    full = blocking(AsyncQueue.full)
    configure = blocking(AsyncQueue.configure)
    pause = blocking(AsyncQueue.pause)
    resume = blocking(AsyncQueue.resume)
    peek = blocking(AsyncQueue.peek)
    find = blocking(AsyncQueue.find)
    delayed = blocking(AsyncQueue.delayed)
    cancel = blocking(AsyncQueue.cancel)
    reschedule = blocking(AsyncQueue.reschedule)
    schedule = blocking(AsyncQueue.schedule)
    schedules = blocking(AsyncQueue.schedules)
    unschedule = blocking(AsyncQueue.unschedule)
    dead_letters = blocking(AsyncQueue.dead_letters)
    retrying = blocking(AsyncQueue.retrying)
    dead_causes = blocking(AsyncQueue.dead_causes)
    discard = blocking(AsyncQueue.discard)
    purge = blocking(AsyncQueue.purge)
    redrive = blocking(AsyncQueue.redrive)
    ack_many = blocking(AsyncQueue.ack_many)
    groups = blocking(AsyncQueue.groups)
    stats = blocking(AsyncQueue.stats)
    delete = blocking(AsyncQueue.delete)
