"""Queue listings, statistics and peeked messages."""

from __future__ import annotations

import asyncio
from typing import Any, NamedTuple

from ...bus.signals import reraise_if_from_signal
from ...protocols.placement.messages import DescribeRing, Ring
from ...protocols.queue.messages import (
    Backlog,
    GetStats,
    PeekedRow,
    QueueStats,
    QueueStatsList,
)
from ..codecs import Loads
from ..core.core import Call
from ..core.queues.records import FIELDS, PLUGIN, settings_dict
from ..errors import expect
from ..runtime.driver import Driver
from ..runtime.host import WallClock

LISTED_MAX = 1_000
"""Queues per response."""


class LastFailure(NamedTuple):
    """`type` is an exception's, or "lease expired", "rejected" or "refused". `at` is a Unix time.
    `state` is where the message is now: "ready", "delayed", "leased" or "dead"."""

    type: str
    text: str
    worker: str
    at: float
    state: str


class _PeekedFields(NamedTuple):
    id: str
    body: Any
    headers: dict[str, str]
    deliveries: int
    enqueued_at: float
    priority: int
    group: str | None
    reason: str


class PeekedMessage(_PeekedFields):
    """A message that was read without a lease.

    - `state`: "ready", "delayed", "leased" or "dead".
    - `due_at`: The Unix time at which a delayed message becomes ready, otherwise None.
    - `given_due_at`: The Unix time that `put`, `reschedule` or `retry` last gave it, or None.
    - `key`: The key of its put.
    - `is_marked`: It is leased, but was cancelled or replaced. So it never starts again.
    - `reason`: Why it is a dead letter.
    - `failure`: The last failed delivery, or None. It has a `type`, up to 500 bytes of `text`, the
      client name of the `worker`, the Unix time `at`, and the message's `state`. The `type` is an
      exception's class, the start of a nack's `reason`, "lease expired", "rejected" or "refused".
      The worker `http@node1` is any HTTP caller of that node.

    ```python
    for letter in queue.dead_letters(10):
        print(letter.id, letter.reason)
    ```
    """

    # These are not part of the tuple, which programs may unpack.
    failure: LastFailure | None = None
    state: str = "ready"
    due_at: float | None = None
    given_due_at: float | None = None
    key: str | None = None
    is_marked: bool = False
    _due_us: int = 0


class GroupBacklog(NamedTuple):
    """What one group has in its queue.

    - `waiting`: Its ready jobs. Delayed ones are not counted.
    - `running`: Its leased jobs.
    - `oldest`: The seconds for which the first of the `waiting` jobs has been ready.
    - `limit`: The setting that holds them back: "group_concurrency", "group_rate" or "group_order".
      It is None if they wait like any other job, for a worker or the queue's `max_rate`.

    ```python
    for group in queue.groups(3):
        print(group.name, group.waiting)
    ```
    """

    name: str
    waiting: int
    running: int
    oldest: float
    limit: str | None


def group_backlog(row: Backlog) -> GroupBacklog:
    return GroupBacklog(row.name, row.waiting, row.running, row.oldest_us / 1e6, row.limit or None)


def decoded(body: bytes, loads: Loads | None) -> Any:
    """Decode a listed body. A malformed one stays bytes, so that the listing still works."""
    try:
        return body if loads is None else loads(body)
    except Exception as error:
        reraise_if_from_signal(error)
        return body


def peeked(seen: PeekedRow, loads: Loads | None, wall: WallClock) -> PeekedMessage:
    message = PeekedMessage(
        str(seen.id),
        decoded(seen.body, loads),
        dict(seen.headers),
        seen.deliveries,
        seen.wall_us / 1e6,
        seen.priority,
        seen.group or None,
        seen.reason,
    )
    message.state, message.key, message._due_us = seen.state, seen.key or None, seen.due_us
    message.given_due_at, message.is_marked = seen.given_due_us / 1e6 or None, seen.is_marked
    if seen.due_us and seen.is_given:
        message.due_at = message.given_due_at
    elif seen.due_us:
        message.due_at = wall.time_ns() / 1e9 + seen.due_in_us / 1e6
    if (last := seen.failure) is not None:
        at = wall.time_ns() / 1e9 - last.age_us / 1e6
        message.failure = LastFailure(last.type, last.text, last.worker, at, last.state)
    return message


def stats_dict(status: QueueStats) -> dict[str, Any]:
    """Build the `stats()` dict. The counts from `put` onwards are lifetime totals."""
    return {
        "name": status.queue,
        "ready": status.ready,
        "delayed": status.delayed,
        "leased": status.leased,
        "dead": status.dead,
        "bytes": status.bytes,
        "oldest": status.oldest_us / 1e6,
        "paused": status.paused,
        "consumers": status.consumers,
        "idle": status.idle,
        "held": status.held,
        "unreadable": status.unreadable,
        "retrying": status.retrying,
        "running": status.running,
        "longest": status.longest_us / 1e6,
        "failing": status.failing,
        "full": status.full,
        "put": status.put,
        "delivered": status.delivered,
        "redelivered": status.redelivered,
        "acked": status.acked,
        "failed": status.failed,
        "dropped": status.dropped,
        "expired": status.expired,
        "duplicates": status.duplicates,
        "schedules": status.schedules,
        "settings": {
            **settings_dict(status.settings, status.dead_retention_us),
            "group_concurrency": status.group_concurrency,
            "group_order": status.group_order,
            "group_rate": status.group_rate or None,
            "max_rate": status.max_rate or None,
        },
        "configured": [name for name, field in FIELDS.items() if field in status.configured],
    }


async def all_queues(driver: Driver, prefix: str = "") -> list[dict[str, Any]]:
    """List all queues by name. Each partition is read at a different instant."""
    driver.attach()
    first = await _queues_of(driver, 1, prefix)  # also learns the partition count
    assert driver.core is not None
    others = range(2, driver.core.partitions + 1)
    rest = await asyncio.gather(*[_queues_of(driver, group, prefix) for group in others])
    found = [first, *rest]
    return sorted((queue for queues in found for queue in queues), key=lambda queue: queue["name"])


async def _queues_of(driver: Driver, group: int, prefix: str) -> list[dict[str, Any]]:
    assert driver.core is not None
    queues: list[dict[str, Any]] = []
    after, more = "", True
    while more:
        call = Call(PLUGIN, GetStats(prefix, after), group=group)
        response = expect(await driver.request(call), QueueStatsList)
        where = {"partition": group, "primary": driver.core.primary(group)}
        queues += [{**stats_dict(queue), **where} for queue in response.queues]
        more = len(response.queues) == LISTED_MAX
        after = response.queues[-1].queue if more else ""
    return queues


async def replicas(driver: Driver) -> dict[int, list[str]]:
    """Return each partition's nodes, as last reported by its leader."""
    ring = expect(await driver.request(Call("placement", DescribeRing())), Ring)
    return {row.group: [node for node, _ in row.members] for row in ring.groups}
