"""What a request costs a node, and which requests never wait for others.

Clients and nodes use the same measure for flow control. A cost of 1 is about one small write.
These traits only order work, so one whose function raises counts as undeclared.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from ..plugin import Plugin
from ..traits import ITEMS, RENEWALS, URGENT, VALUE_BYTES, WITH_ITEMS, WITH_VALUES

BYTES_PER_COST = 2048
ITEMS_PER_COST = 4
"""Keys or messages within one operation."""

# Bound once, because CPython does not optimize a method call on an imported name.
_have_no_items, _have_no_values = WITH_ITEMS.isdisjoint, WITH_VALUES.isdisjoint


def cost_of(operations: Sequence[Any], size: int) -> int:
    """The cost of operations that are `size` bytes long when encoded."""
    cost = len(operations) + size // BYTES_PER_COST
    if not _have_no_items(map(type, operations)):
        try:
            items = sum([ITEMS[type(one)](one) for one in operations if type(one) in ITEMS])
            cost += int(items) // ITEMS_PER_COST if items > 0 else 0
        except Exception:
            return cost
    return cost


def value_bytes(messages: Sequence[Any]) -> int:
    """The size of the values in a node's outgoing messages."""
    if _have_no_values(map(type, messages)):
        return 0
    try:
        return sum([VALUE_BYTES[type(one)](one) for one in messages if type(one) in VALUE_BYTES])
    except Exception:
        return 0


def is_urgent(operation: Any) -> bool:
    """Whether a delay could end a lease, or make a live node look dead."""
    kind = type(operation)
    return kind in URGENT and ((test := URGENT[kind]) is True or _holds(test, operation))


def is_renewal(operation: Any) -> bool:
    """Whether it only keeps something alive, and no caller waits for it."""
    kind = type(operation)
    return kind in RENEWALS and ((test := RENEWALS[kind]) is True or _holds(test, operation))


def _holds(test: Any, operation: Any) -> bool:
    try:
        return bool(test(operation))
    except Exception:
        return False


def with_values(plugins: Iterable[Plugin]) -> frozenset[str]:
    """The plugins for whose messages `value_bytes` can be above 0."""
    return frozenset(one.name for one in plugins if not _have_no_values(one.messages))
