"""Reads a queue's diagnosis and its evidence, in the form that HTTP and `--json` return."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from ...protocols.queue.messages import LAST_POSITION, Activity, GetActivity, Peek
from ..errors import Busy
from .diagnosis import Diagnosis, diagnose
from .queue import AsyncQueue
from .views import PeekedMessage, group_backlog


class Worker(msgspec.Struct):
    """Without `consumers` it is gone. `name` and `address` are empty if unknown."""

    name: str
    address: str
    consumers: int
    idle: int
    leased: int


class RunningJob(msgspec.Struct):
    id: str
    seconds: float
    deliveries: int
    group: str
    worker: str
    address: str


class BlockedGroup(msgspec.Struct):
    """`waiting` messages are behind the message `head`, which the other fields describe."""

    group: str
    waiting: int
    head: str
    state: str
    age: float
    worker: str


class Backlog(msgspec.Struct):
    """A group's ready and running jobs, the age of the oldest, and the setting that binds them."""

    name: str
    waiting: int
    running: int
    oldest: float
    limit: str | None


class Batch(msgspec.Struct):
    """The counts of a batch. `stored` is below `total` until its producer has put every part."""

    name: str
    total: int
    stored: int
    done: int
    dead: int
    cancelled: int
    finished: bool


class DeadCause(msgspec.Struct):
    cause: str
    count: int


class QueueReport(msgspec.Struct):
    """The lists are bounded, with the worst first.
    With `outcomes_unknown`, the `jobs` may not have begun, and an ack does not mean success."""

    diagnosis: Diagnosis
    workers: list[Worker] = []
    more_workers: int = 0
    jobs: list[RunningJob] = []
    groups: list[BlockedGroup] = []
    dead_causes: list[DeadCause] = []
    outcomes_unknown: bool = False
    backlogs: list[Backlog] = []
    batches: list[Batch] = []


async def read_report(queue: AsyncQueue) -> QueueReport:
    activity: Activity = await queue._request(GetActivity(queue.name), Activity)
    causes = await queue.dead_causes() if activity.stats.dead else {}
    latest = await _last_to_fail(queue) if activity.stats.failing else None
    failure = describe_failure(latest) if latest else next(iter(causes), "")
    return QueueReport(
        diagnose(activity.stats, activity, failure),
        workers=[
            Worker(w.name, w.address, w.consumers, w.idle, w.leased) for w in activity.workers
        ],
        more_workers=activity.more_workers,
        jobs=[
            RunningJob(str(j.id), j.running_us / 1e6, j.deliveries, j.group, j.worker, j.address)
            for j in activity.jobs
        ],
        groups=[
            BlockedGroup(g.group, g.waiting, str(g.head), g.state, g.age_us / 1e6, g.worker)
            for g in activity.groups
        ],
        dead_causes=[DeadCause(*pair) for pair in causes.items()],
        outcomes_unknown=bool(activity.stats.outcomes_unknown),
        backlogs=[Backlog(*group_backlog(row)) for row in activity.backlogs],
        batches=[Batch(row.name, *row.counts) for row in activity.batches],
    )


async def _last_to_fail(queue: AsyncQueue) -> PeekedMessage | None:
    found = await failed_messages(queue, 1)
    with suppress(Busy):
        found += await queue._peeked(Peek(queue.name, dead=True, newest=LAST_POSITION))
    return max(found, key=lambda one: one.failure.at if one.failure else 0, default=None)


async def failed_messages(queue: AsyncQueue, n: int, dead: bool = False) -> list[PeekedMessage]:
    """Examples of retried or dead messages. A diagnosis must not fail for lack of them."""
    try:
        return await (queue.dead_letters if dead else queue.retrying)(n)
    except Busy:  # Their bodies cannot be read now.
        return []


def describe_failure(message: PeekedMessage) -> str:
    last = message.failure
    return message.reason if last is None else ": ".join(filter(None, (last.type, last.text)))
