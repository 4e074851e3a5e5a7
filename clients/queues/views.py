"""Queues as a program sees them: how they stand, and messages looked at without being taken.

The law: a list of queues is read partition by partition, each at an instant of its own.
"""

from __future__ import annotations

import asyncio
from typing import Any, NamedTuple

from ...protocols.placement.messages import DescribeRing, Ring
from ...protocols.queue.messages import (
    BLOCK,
    DROP_OLDEST,
    Look,
    Looked,
    QueueSettings,
    Seen,
    Standing,
)
from ..core.core import Call
from ..errors import CoterieError, result_of
from ..runtime.driver import Driver
from .core.records import PLUGIN

LISTED_MAX = 1_000
"""Queues that one answer lists at most."""

ON_FULL = {BLOCK: "block", DROP_OLDEST: "drop_oldest"}


class PeekedMessage(NamedTuple):
    """A message as it stands in the queue. `reason`: why it is among the dead letters."""

    id: str
    body: bytes
    headers: dict[str, str]
    deliveries: int
    enqueued_at: float
    priority: int
    group: str | None
    reason: str


def peeked(seen: Seen) -> PeekedMessage:
    """A message of a `Peeked`."""
    return PeekedMessage(
        str(seen.id),
        seen.body,
        dict(seen.headers),
        seen.deliveries,
        seen.wall_us / 1e6,
        seen.priority,
        seen.group or None,
        seen.reason,
    )


def settings_shown(settings: QueueSettings) -> dict[str, Any]:
    """The settings under the names they are given by."""
    return {
        "visibility": settings.visibility_us / 1e6,
        "max_deliveries": settings.max_deliveries,
        "max_length": settings.max_length or None,
        "max_bytes": settings.max_bytes or None,
        "on_full": ON_FULL.get(settings.on_full, "reject"),
    }


def standing_shown(standing: Standing) -> dict[str, Any]:
    """How a queue stands. `oldest`: seconds the oldest ready message has been in it; the counts
    from `put` on are since it was made."""
    return {
        "name": standing.queue,
        "ready": standing.ready,
        "delayed": standing.delayed,
        "leased": standing.leased,
        "dead": standing.dead,
        "bytes": standing.bytes,
        "oldest": standing.oldest_us / 1e6,
        "paused": standing.paused,
        "consumers": standing.consumers,
        "put": standing.put,
        "delivered": standing.delivered,
        "redelivered": standing.redelivered,
        "acked": standing.acked,
        "dropped": standing.dropped,
        "expired": standing.expired,
        "duplicates": standing.duplicates,
        "settings": settings_shown(standing.settings),
    }


async def all_queues(driver: Driver) -> list[dict[str, Any]]:
    """The queues of all partitions, in order of name."""
    driver.attach()
    first = await _queues_of(driver, 1)  # finds out how many partitions there are
    assert driver.core is not None
    others = range(2, driver.core.partitions + 1)
    found = [first, *await asyncio.gather(*[_queues_of(driver, group) for group in others])]
    return sorted((queue for queues in found for queue in queues), key=lambda queue: queue["name"])


async def _queues_of(driver: Driver, group: int) -> list[dict[str, Any]]:
    assert driver.core is not None
    shown: list[dict[str, Any]] = []
    after, more = "", True
    while more:
        looked = result_of(await driver.request(Call(PLUGIN, Look("", after), group=group)))
        if type(looked) is not Looked:
            raise CoterieError(f"the cluster answered {looked!r} about its queues")
        where = {"partition": group, "primary": driver.core.primary(group)}
        shown += [{**standing_shown(queue), **where} for queue in looked.queues]
        more = len(looked.queues) == LISTED_MAX
        after = looked.queues[-1].queue if more else ""
    return shown


async def replicas(driver: Driver) -> dict[int, list[str]]:
    """The nodes that hold each partition, as its leader last reported them."""
    ring = result_of(await driver.request(Call("placement", DescribeRing())))
    if type(ring) is not Ring:
        raise CoterieError(f"the cluster answered {ring!r} about its partitions")
    return {row.group: [node for node, _ in row.members] for row in ring.groups}
