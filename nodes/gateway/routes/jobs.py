"""Cancels and moves waiting messages, and manages a queue's schedules."""

from __future__ import annotations

import base64
from time import time_ns
from typing import Annotated, Any

import msgspec

from ....clients.progress import Progress
from ....clients.queues.keyed import KeyedQueue
from ....clients.queues.queue import AsyncQueue, Edit
from ....clients.queues.schedules import Schedule, describe_schedules
from ....clients.queues.tasks.envelopes import decode
from ....clients.queues.tasks.search import TaskSearch
from ....protocols.queue.bounds import EVERY_MIN_US, LATER_MAX_US
from ....protocols.queue.messages import (
    SCHEDULE_HEADER,
    CancelMessages,
    ListSchedules,
    Row,
    ScheduleList,
)
from ..cluster import Cluster
from ..http.errors import HttpError, as_bad_request
from ..http.idempotency import digest_of
from ..http.openapi import query
from ..http.routing import Request, Response, route
from .batches import text_or_binary
from .locks import operation_number
from .queries import NAME, name_in_query
from .queue_batches import Label, Priority, Ttl
from .queues import AT, DELAY_MAX_S, require_queue, time_in_query

Every = Annotated[float, msgspec.Meta(ge=EVERY_MIN_US / 1e6, le=LATER_MAX_US / 1e6)]

_LABEL: dict[str, Any] = {"minLength": 1, "maxLength": 255}
SELECTION = (
    query("id", "the ids of the messages, separated by commas"),
    query("key", "in place of `id`, the key of the messages", **_LABEL),
    query("group", "in place of `id`, the group of the messages", **_LABEL),
    query("task", "in place of `id`, a framework's id or key of a task", minLength=1),
    query("after", "with `task`, the `next` of the previous response", pattern="^[0-9]{1,18}$"),
)
BATCH = query("batch", "in place of `id`, the batch of the messages", **_LABEL)
DELAY = query(
    "delay", "seconds from now until the messages are due",
    type="number", minimum=0, maximum=DELAY_MAX_S,
)  # fmt: skip
RUNNING = query(
    "running",
    "true also marks the leased messages, which never start again",
    enum=["true", "false"],
)
SCHEDULE = query("schedule", "the name of the schedule", required=True, **_LABEL)
AFTER = query("after", "the `next` of the previous page", **_LABEL)
ERRORS = (404, 408, 409, 413, 415)
"""Of a POST that takes no body. Some of them refuse one."""


class FrameworkTask(msgspec.Struct):
    """The task in a body. `framework` is "celery", "dramatiq", "taskiq" or "django". `id`, `key`
    and the count of `retries` are that framework's. `call` reads like `sync_crm('acme')`."""

    framework: str
    id: str | None
    key: str | None
    name: str
    call: str
    retries: int


class Changed(msgspec.Struct, omit_defaults=True):
    """The number of messages that were changed. If the search for a `task` has not reached the end
    of the queue, `next` is the `after` with which it goes on."""

    count: int
    next: str | None = None


class ScheduleBody(msgspec.Struct, forbid_unknown_fields=True):
    """It has either `cron`, in `timezone` (by default UTC), or `every`, in seconds or as in "15m".
    The other fields describe each run's message, which has either `body` or `body_base64`."""

    cron: Label | None = None
    every: Every | Label | None = None
    timezone: Label | None = None
    body: str | None = None
    body_base64: bytes | None = None
    headers: dict[str, str] | None = None
    ttl: Ttl | None = None
    priority: Priority = 0
    group: Label | None = None


class ScheduleRun(msgspec.Struct):
    """The message `id` that was put for the Unix time `at`. `outcome` is "waiting", "running",
    "retrying", "succeeded", "failed", "removed", or "acknowledged" if the worker reports none."""

    id: str
    at: float
    outcome: str
    failure: str | None


class StoredSchedule(msgspec.Struct, omit_defaults=True):
    """`next_at` is the next run's Unix time. A body that is not UTF-8 is in `body_base64`."""

    name: str
    cron: str | None
    every: float | None
    timezone: str | None
    next_at: float
    ttl: float | None
    priority: int
    group: str | None
    headers: dict[str, str]
    body: str | None = None
    body_base64: str | None = None
    task: FrameworkTask | None = None
    last_run: ScheduleRun | None = None


class SchedulePage(msgspec.Struct, omit_defaults=True):
    """If further schedules follow, `next` is the `after` that lists them."""

    items: list[StoredSchedule]
    next: str | None = None


class ScheduleDeleted(msgspec.Struct):
    """`deleted` is false if there was no such schedule."""

    deleted: bool


class ExtraRun(msgspec.Struct):
    """The id of the message that was put."""

    id: str


class JobRoutes:
    """A change looks for its queue only if it had no effect, which saves a round trip."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    @route("POST /api/queue/cancel", Changed, NAME, *SELECTION, BATCH, RUNNING, errors=ERRORS)
    async def cancel(self, request: Request) -> Response:
        """Delete ready or delayed messages. One that is counted never starts."""
        queue = self._cluster.queue(name_in_query(request), request)
        if (running := request.query.get("running", "false")) not in ("true", "false"):
            raise HttpError(400, "BadRequest", "running must be true or false")
        if (batch := request.query.get("batch")) is not None:
            if request.query.keys() & {"id", "key", "group", "task", "after"}:
                raise HttpError(400, "BadRequest", "`batch` takes no other selection")
            with as_bad_request():
                count = await queue.cancel(batch=batch, running=running == "true")
            return await _changed(queue, Changed(count))
        return await _edit(queue, CancelMessages(queue.name, running=running == "true"), request)

    @route("POST /api/queue/reschedule", Changed, NAME, *SELECTION, DELAY, AT, errors=ERRORS)
    async def reschedule(self, request: Request) -> Response:
        """Give ready or delayed messages a new delay or time. With 0, they are ready at once."""
        queue = self._cluster.queue(name_in_query(request), request)
        if (delay := request.duration("delay")) is None and "at" not in request.query:
            raise _missing("delay")
        if delay is not None and "at" in request.query:
            raise HttpError(400, "BadRequest", "give either the query parameter `delay` or `at`")
        with as_bad_request():
            move = queue._move(delay, time_in_query(request))
        return await _edit(queue, move, request)

    @route(
        "POST /api/queue/schedule",
        StoredSchedule,
        NAME,
        SCHEDULE,
        body=ScheduleBody,
        errors=[409],
        is_batch=True,
    )
    async def schedule(self, request: Request) -> Response:
        """Add or replace a schedule, and create its queue if necessary."""
        queue = self._cluster.queue(name_in_query(request), request)
        given = msgspec.structs.asdict(request.json(ScheduleBody))
        if (given["cron"] is None) == (given["every"] is None):
            raise HttpError(400, "BadRequest", "give either `cron` or `every`")
        with as_bad_request():
            body = text_or_binary("body", given.pop("body"), given.pop("body_base64"))
            stored = await queue.schedule(_schedule_name(request), body, **given)
        return Response(_shown(stored))

    @route("GET /api/queue/schedules", SchedulePage, NAME, AFTER, errors=[404, 409])
    async def schedules(self, request: Request) -> Response:
        """List a queue's schedules by name, up to 1,000 and about 1 MiB at a time."""
        queue = self._cluster.queue(name_in_query(request))
        listing = ListSchedules(queue.name, request.query.get("after", ""))
        page: ScheduleList = await queue._request(listing, ScheduleList, ScheduleList(()))
        if not page.schedules:
            await require_queue(queue)
        items = [_shown(one) for one in describe_schedules(page, None)]
        return Response(SchedulePage(items, items[-1].name if page.more else None))

    @route("POST /api/queue/schedule/run", ExtraRun, NAME, SCHEDULE, errors=ERRORS)
    async def run(self, request: Request) -> Response:
        """Put a schedule's message now. The time of its next run stays as it is."""
        queue, schedule = self._cluster.queue(name_in_query(request)), _schedule_name(request)
        row = await _row_of(queue, schedule)
        headers = (*row.headers, (SCHEDULE_HEADER, schedule))
        run = msgspec.structs.replace(row, headers=headers, wall_us=time_ns() // 1_000)
        once = request.idempotency_key()
        put = KeyedQueue(queue, digest_of(request)).put if once else queue._put_rows
        return Response(ExtraRun(str((await put((run,)))[0])))

    @route("POST /api/queue/unschedule", ScheduleDeleted, NAME, SCHEDULE, errors=ERRORS)
    async def unschedule(self, request: Request) -> Response:
        """Delete a schedule. The messages that it has put stay."""
        queue = self._cluster.queue(name_in_query(request), request)
        if not (deleted := await queue.unschedule(_schedule_name(request))):
            await require_queue(queue)
        return Response(ScheduleDeleted(deleted))


def task_in(
    body: bytes, headers: dict[str, str], enqueued_at: float, key: str | None
) -> FrameworkTask | None:
    task = decode(body, headers, enqueued_at, key)
    return None if task is None else FrameworkTask(*task)


async def _row_of(queue: AsyncQueue, schedule: str) -> Row:
    """The message that a schedule puts."""
    after = schedule[:-1]  # A listing by name then begins shortly before it.
    while True:
        listing = ListSchedules(queue.name, after)
        page: ScheduleList = await queue._request(listing, ScheduleList, ScheduleList(()))
        for one in page.schedules:
            if one.name == schedule:
                return one.row
        if not page.more or (after := page.schedules[-1].name) > schedule:
            raise HttpError(404, "NotFound", f"there is no schedule {schedule!r}; check the name")


async def _edit(queue: AsyncQueue, edit: Edit, request: Request) -> Response:
    """Change the messages that the query selects. For a task, search only one step far."""
    ids, key, group, task = given = list(map(request.query.get, ("id", "key", "group", "task")))
    if sum(one is not None for one in given) != 1:
        problem = "give either the query parameter `id` or `key`, or `group` or `task`"
        raise HttpError(400, "BadRequest", problem)
    after = request.query.get("after")
    if after is not None and task is None:
        raise HttpError(400, "BadRequest", "`after` continues the search for a `task`")
    with as_bad_request():
        if task is None:
            changed = Changed(await queue._edit("a change", edit, _ids(ids), key, group, None))
        else:
            search = search_from(queue, task, after)
            with Progress("messages") as done:
                await queue._edit_step(edit, search, done)
            changed = Changed(done.count, None if search.is_done else str(search.after))
    return await _changed(queue, changed)


async def _changed(queue: AsyncQueue, changed: Changed) -> Response:
    if not changed.count:
        await require_queue(queue)
    return Response(changed)


def search_from(queue: AsyncQueue, task: str, after: str | None) -> TaskSearch:
    return queue._search(task, 0 if after is None else operation_number(after, "value of `after`"))


def _ids(text: str | None) -> list[str] | None:
    if text is None:
        return None
    return [str(operation_number(one, "message id")) for one in text.split(",")]


def _schedule_name(request: Request) -> str:
    if "schedule" not in request.query:
        raise _missing("schedule")
    return request.query["schedule"]


def _missing(parameter: str) -> HttpError:
    return HttpError(400, "BadRequest", f"the query parameter `{parameter}` is missing")


def _shown(schedule: Schedule) -> StoredSchedule:
    fields = schedule._asdict()
    if schedule.last_run:
        fields["last_run"] = ScheduleRun(*schedule.last_run)
    if task := task_in(schedule.body, {}, 0, None):
        fields["task"] = msgspec.structs.replace(task, id=None)  # Each run has its own.
    try:
        fields["body"] = schedule.body.decode()
    except UnicodeDecodeError:
        fields["body_base64"] = base64.b64encode(fields.pop("body")).decode()
    return StoredSchedule(**fields)
