"""What a request costs a node, and which requests never wait for others.

Clients and nodes use the same measure for flow control. A cost of 1 is about one small write.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from .mesi import messages as mesi
from .queue import messages as queue
from .session import messages as session
from .topic import messages as topic

BYTES_PER_COST = 2048
ITEMS_PER_COST = 4
"""Keys or messages within one operation."""

_ITEMS: dict[type[Any], Callable[[Any], int]] = {
    mesi.GetMany: lambda read: len(read.keys),
    mesi.ReadMany: lambda read: len(read.keys),
    mesi.NearRequest: lambda request: len(request.line_requests.fetches),
    queue.Put: lambda put: len(put.rows),
    queue.Settle: lambda settle: len(settle.rows),
    topic.Publish: lambda publish: len(publish.rows),
    topic.UpdateFeed: lambda update: len(update.add),
}
_BATCHES = frozenset(_ITEMS)


def _fill_bytes(message: Any) -> int:
    return sum([len(fill.value) for fill in message.grants.fills if fill.value])


_VALUE_BYTES: dict[type[Any], Callable[[Any], int]] = {
    mesi.Entry: lambda entry: len(entry.value),
    mesi.Entries: lambda many: sum([len(one.value) for one in many.entries if one is not None]),
    mesi.Taken: lambda taken: len(taken.value),
    mesi.NearResponse: _fill_bytes,
    mesi.NearNotification: _fill_bytes,
    mesi.NodeResponse: _fill_bytes,
}
_WITH_VALUES = frozenset(_VALUE_BYTES)

_URGENT = frozenset(
    (
        session.Describe,
        session.KeepAliveRequest,
        session.Locate,
        session.WatchLeaders,
        mesi.RenewLeases,
        queue.ParkConsumers,
        queue.Settle,
        queue.Started,
        queue.UpdateCredit,
    )
)


def cost_of(operations: Sequence[Any], size: int) -> int:
    """The cost of operations that are `size` bytes long when encoded."""
    cost = len(operations) + size // BYTES_PER_COST
    if not _BATCHES.isdisjoint(map(type, operations)):
        items = sum([_ITEMS[type(one)](one) for one in operations if type(one) in _BATCHES])
        cost += items // ITEMS_PER_COST
    return cost


def value_bytes(messages: Sequence[Any]) -> int:
    """The size of the cached values in a node's outgoing messages."""
    if _WITH_VALUES.isdisjoint(map(type, messages)):
        return 0
    return sum([_VALUE_BYTES[type(one)](one) for one in messages if type(one) in _WITH_VALUES])


def is_urgent(operation: Any) -> bool:
    """Whether a delay could end a lease, or make a live node look dead."""
    kind = type(operation)
    if kind is mesi.NearRequest:
        return not operation.line_requests.fetches
    if kind is mesi.WriteBack:
        return bool(operation.term)
    if kind is topic.UpdateFeed:
        return not operation.add
    return kind in _URGENT


def is_renewal(operation: Any) -> bool:
    """Whether it only keeps something alive, and no caller waits for it."""
    kind = type(operation)
    if kind is session.KeepAliveRequest:
        return bool(operation.linger_us)
    if kind is topic.UpdateFeed:
        return not (operation.add or operation.remove)
    if kind is mesi.RenewLeases:
        return not operation.may_shorten
    return kind in (queue.ParkConsumers, session.WatchLeaders)
