"""Reads one page of a queue's messages, in the state and order that a query names."""

from __future__ import annotations

import re
from functools import partial
from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, UnsetType

from ....clients.queues.queue import AsyncQueue
from ....clients.queues.views import PeekedMessage, peeked
from ....protocols.queue.messages import LAST_POSITION, Peek, Peeked
from ..http.errors import HttpError, as_bad_request
from ..routes.jobs import FrameworkTask, search_from, task_in
from ..routes.locks import operation_number
from ..routes.queries import Limit, Named
from .previews import PREVIEW_BYTES, preview

PEEK_MAX = 1_000
_STATES = ("ready", "dead", "retrying", "delayed")
_NAMES = ("id", "key", "group", "task")


class MessageQuery(Named):
    dead: bool = False
    offset: Annotated[int, Meta(ge=0, lt=PEEK_MAX)] = 0
    limit: Limit = 20
    full: bool = False
    retrying: bool = False
    after: str | UnsetType = UNSET
    newest: bool = False
    delayed: bool = False
    id: str | UnsetType = UNSET
    key: str | UnsetType = UNSET
    started: bool = False
    group: str | UnsetType = UNSET
    ready: bool = False
    task: str | UnsetType = UNSET


class MessageFailure(msgspec.Struct):
    """A message's last failure, `at` a Unix time. `state` is where the message is now."""

    type: str
    text: str
    worker: str
    at: float
    state: str


class MessageRow(msgspec.Struct):
    """`body` is the first 2 KiB of `size` bytes, or all with `full`, in base64 if `binary`.

    `state` is "ready", "delayed", "leased" or "dead". A delay ends at the Unix time `due_at`.
    A leased message that `is_marked` was cancelled or replaced, and never starts again.
    """

    id: str
    body: str
    binary: bool
    size: int
    headers: dict[str, str]
    deliveries: int
    enqueued_at: float
    reason: str
    failure: MessageFailure | None
    state: str
    due_at: float | None
    key: str | None
    group: str | None
    priority: int
    is_marked: bool
    task: FrameworkTask | None


class MessagePage(msgspec.Struct):
    """`offset` and `more` cover only 1,000 messages, or 1 MiB. If further dead letters, delayed
    messages or those of a key or group follow the page, `next` is the `after` that lists them.
    The search for a task may have a `next` and no items."""

    items: list[MessageRow]
    more: bool
    next: str | UnsetType = UNSET


async def read_messages(queue: AsyncQueue, query: MessageQuery) -> MessagePage:
    """Return the page that the query asks for. Raises `HttpError` if it contradicts itself."""
    _check(query)
    if isinstance(query.task, str):
        return await _tasks(queue, query, query.task)
    if query.id is not UNSET or query.started or (query.key is not UNSET and not _state(query)):
        return await _one(queue, query)
    if query.key is not UNSET or query.group is not UNSET:
        return await _matches(queue, query)
    if query.delayed:
        return await _soonest(queue, query)
    if query.newest:
        return await _newest_dead(queue, query)
    if query.dead:
        return await _dead_by_id(queue, query)
    read = queue.retrying if query.retrying else queue.peek
    return _page(await read(_count(query) + 1), query)


def _state(query: MessageQuery) -> str:
    return next((name for name in _STATES if getattr(query, name)), "")


def _check(query: MessageQuery) -> None:
    states = [name for name in (*_STATES, "started") if getattr(query, name)]
    names = [name for name in _NAMES if getattr(query, name) is not UNSET]
    is_selected = "group" in names or "task" in names or bool("key" in names and _state(query))
    in_any_state = [name for name in names if name in ("id", "task")]
    if query.started and not {"key", "group"}.intersection(names):
        problem = "`started` widens the search for a key or a group; add `key`"
    elif len(both := max(names, states + in_any_state, key=len)) > 1:
        problem = f"give either `{both[0]}` or `{both[1]}`, not both"
    elif query.after is not UNSET and not (query.dead or query.delayed or is_selected):
        problem = "`after` continues a listing; add `dead=true` or `delayed=true`"
    elif query.newest and (names or not query.dead):
        problem = "`newest` orders all dead letters; add `dead=true`, and no `key` or `group`"
    else:
        return
    raise HttpError(400, "BadRequest", problem)


def _names(query: MessageQuery) -> tuple[str | None, str | None]:
    key, group = query.key, query.group
    return key if isinstance(key, str) else None, group if isinstance(group, str) else None


async def _one(queue: AsyncQueue, query: MessageQuery) -> MessagePage:
    if isinstance(query.id, str):
        found = await queue.find(str(operation_number(query.id, "message id")))
    else:
        key, group = _names(query)
        with as_bad_request():
            found = await queue.find(key=key, group=group, started=query.started)
    return _page([found] if found else [], query)


async def _tasks(queue: AsyncQueue, query: MessageQuery, task: str) -> MessagePage:
    """Search one step far, so that the request is bounded."""
    with as_bad_request():
        search = search_from(queue, task, query.after if isinstance(query.after, str) else None)
    page = _page([peeked(row, None, queue._wall) for row in await search.step()], query)
    if page.more:
        page.next = page.items[-1].id
    elif not search.is_done:
        page.more, page.next = True, str(search.after)
    return page


async def _matches(queue: AsyncQueue, query: MessageQuery) -> MessagePage:
    """List the messages of a key or a group. The cursor is as for `_soonest`."""
    read = partial(queue._matches, _state(query) or "ready")
    due_us, last = _cursor(query)
    with as_bad_request():
        found = await read(_count(query), *_names(query), str(last), due_us)
    page = _page(found, query)
    if found and await read(1, *_names(query), found[-1].id, found[-1]._due_us):
        page.more, page.next = True, f"{found[-1]._due_us}-{found[-1].id}"
    return page


def _cursor(query: MessageQuery) -> tuple[int, int]:
    cursor = re.fullmatch(r"([0-9]{1,18})-([0-9]{1,18})", _after(query, "0-0"))
    if cursor is None:
        raise HttpError(400, "BadRequest", "`after` must be the `next` of an earlier page")
    return int(cursor[1]), int(cursor[2])


async def _soonest(queue: AsyncQueue, query: MessageQuery) -> MessagePage:
    """The cursor has the last message's time besides its id, so that message may change or go."""
    due_us, last = _cursor(query)
    peek = Peek(queue.name, _count(query), delayed=last, soonest=True, after=due_us)
    found, following = await _read(queue, peek)
    page = _page(found, query)
    if following:
        page.more = True
        page.next = f"{found[-1]._due_us}-{found[-1].id}" if found else f"0-{following}"
    return page


async def _newest_dead(queue: AsyncQueue, query: MessageQuery) -> MessagePage:
    position = operation_number(_after(query, str(LAST_POSITION)), "value of `after`")
    peek = Peek(queue.name, _count(query), dead=True, newest=position)
    found, following = await _read(queue, peek)
    page = _page(found, query)
    if following:
        page.more, page.next = True, str(following)
    return page


async def _dead_by_id(queue: AsyncQueue, query: MessageQuery) -> MessagePage:
    after = None if query.after is UNSET else str(operation_number(query.after, "message id"))
    page = _page(await queue.dead_letters(_count(query) + 1, after=after), query)
    if page.items and (page.more or await queue.dead_letters(1, after=page.items[-1].id)):
        page.next = page.items[-1].id
    return page


def _after(query: MessageQuery, first: str) -> str:
    return query.after if isinstance(query.after, str) else first


def _count(query: MessageQuery) -> int:
    return min(query.offset + query.limit, PEEK_MAX)


async def _read(queue: AsyncQueue, peek: Peek) -> tuple[list[PeekedMessage], int]:
    """Return the messages, and where the next page begins."""
    found: Peeked = await queue._request(peek, Peeked, Peeked(()))
    return [peeked(row, None, queue._wall) for row in found.messages], found.next_delayed


def _page(found: list[PeekedMessage], query: MessageQuery) -> MessagePage:
    end = query.offset + query.limit
    items = [_row(one, query.full) for one in found[query.offset : end]]
    return MessagePage(items, more=len(found) > end)


def _row(message: PeekedMessage, full: bool) -> MessageRow:
    size = len(message.body)
    body, binary = preview(message.body, size if full else PREVIEW_BYTES)
    return MessageRow(
        message.id, body, binary, size, message.headers, message.deliveries, message.enqueued_at,
        message.reason, MessageFailure(*message.failure) if message.failure else None,
        message.state, message.due_at, message.key, message.group, message.priority,
        message.is_marked, task_in(message.body, message.headers, message.enqueued_at, message.key),
    )  # fmt: skip
