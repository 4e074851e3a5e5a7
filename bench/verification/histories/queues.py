"""A fast checker for queue histories, for which a linearizability search would be exponential.

Bodies are unique, so each message is traced separately. Redelivery is allowed. The violations are:

- lost: a confirmed put was neither acknowledged nor present at the end.
- invented: a delivered message was never put.
- refused, delivered: a put that definitely failed was delivered.
- stored twice: one put became two messages.
- done, delivered: a message was leased again after a confirmed ack.
- order: consecutive puts of a producer were reordered (in "groups" only, or in "all").

Records: `put` {"body", "group"?} returns the message id. `get` returns {"body", "id"?, "token",
"deliveries", "prefetched"?} or None. `ack`, `nack`, `release` and `reject` take {"body", "token"}.
A final `remaining` returns the bodies still present, including dead letters.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Literal, NamedTuple, TypeAlias, cast

import msgspec

from .history import Record

Order: TypeAlias = Literal["none", "groups", "all"]
VIOLATIONS_MAX = 20


class Delivery(NamedTuple):
    record: Record
    body: str
    id: str | None
    token: int
    deliveries: int
    prefetched: bool


class Violation(NamedTuple):
    """A broken guarantee and the records that show it."""

    kind: str
    text: str
    records: list[Record]


class QueueVerdict(msgspec.Struct):
    """Counts of one queue, and at most `VIOLATIONS_MAX` violations."""

    put: int = 0
    unknown: int = 0
    refused: int = 0
    delivered: int = 0
    redelivered: int = 0
    acknowledged: int = 0
    remaining: int = 0
    out_of_order: int = 0
    """Counted even where reordering is allowed."""
    violations: list[Violation] = []

    def add(self, kind: str, text: str, *records: Record) -> None:
        if len(self.violations) < VIOLATIONS_MAX:
            self.violations.append(Violation(kind, text, list(records)))


def check_queue(
    records: Iterable[Record], *, order: Order = "groups", drained: bool = True
) -> QueueVerdict:
    """Check one queue. Losses are checked only if `drained`, which means that the records include
    everything present at the end."""
    history = sorted(records, key=lambda record: (record.invoked, record.name))
    verdict = QueueVerdict()
    puts: dict[str, Record] = {}
    for record in history:
        if record.action == "put":
            body = cast(str, record.arguments["body"])
            if body in puts:
                raise ValueError(f"{body!r} is put twice: give every message a body of its own")
            puts[body] = record
    deliveries = _deliveries(history)
    remaining = _remaining(history)
    verdict.put = sum(record.outcome == "done" for record in puts.values())
    verdict.unknown = sum(record.outcome == "unknown" for record in puts.values())
    verdict.refused = sum(record.outcome == "refused" for record in puts.values())
    verdict.delivered = len(deliveries)
    verdict.redelivered = len(deliveries) - len({delivery.body for delivery in deliveries})
    verdict.remaining = len(remaining)
    _origins(verdict, puts, deliveries, remaining)
    _settled(verdict, history, deliveries, remaining)
    if drained:
        _losses(verdict, history, puts, remaining)
    _orders(verdict, puts, deliveries, order)
    return verdict


def _deliveries(history: Sequence[Record]) -> list[Delivery]:
    found = []
    for record in history:
        if record.action == "get" and record.outcome == "done" and record.result is not None:
            result = cast("dict[str, Any]", record.result)
            found.append(
                Delivery(
                    record,
                    body=result["body"],
                    id=result.get("id"),
                    token=result["token"],
                    deliveries=result["deliveries"],
                    prefetched=result.get("prefetched", False),
                )
            )
    return found


def _remaining(history: Sequence[Record]) -> dict[str, Record]:
    return {
        body: record
        for record in history
        if record.action == "remaining" and record.outcome == "done"
        for body in cast("list[str]", record.result)
    }


def _origins(
    verdict: QueueVerdict,
    puts: dict[str, Record],
    deliveries: Sequence[Delivery],
    remaining: dict[str, Record],
) -> None:
    """Check that each delivered message was put exactly once."""
    ids: dict[str, tuple[str, Record]] = {}
    for body, seen in [*((d.body, d.record) for d in deliveries), *remaining.items()]:
        put = puts.get(body)
        if put is None:
            verdict.add("invented", f"{body!r} was put by nobody", seen)
        elif put.outcome == "refused":
            verdict.add("refused, delivered", f"the put of {body!r} was refused", put, seen)
        elif seen.until is not None and seen.until < put.invoked:
            verdict.add("invented", f"{body!r} was there before it was put", put, seen)
    for delivery in deliveries:
        put = puts.get(delivery.body)
        if put is not None and put.outcome == "done" and put.result is not None:
            ids.setdefault(delivery.body, (cast(str, put.result), put))
        if delivery.id is None:
            continue
        known, first = ids.setdefault(delivery.body, (delivery.id, delivery.record))
        if known != delivery.id:
            text = f"{delivery.body!r} is message {known} and message {delivery.id}"
            verdict.add("stored twice", text, first, delivery.record)


def _settled(
    verdict: QueueVerdict,
    history: Sequence[Record],
    deliveries: Sequence[Delivery],
    remaining: dict[str, Record],
) -> None:
    """Check that no lease follows a confirmed ack. A paused consumer may still receive an earlier
    delivery, which has a lower token."""
    done = {
        cast(str, record.arguments["body"]): record
        for record in history
        if record.action == "ack" and record.outcome == "done"
    }
    verdict.acknowledged = len(done)
    counts = {(of.body, of.token): of.deliveries for of in deliveries}
    for delivery in deliveries:
        ack = done.get(delivery.body)
        if ack is None:
            continue
        token = cast(int, ack.arguments["token"])
        later = delivery.record.invoked > cast(int, ack.until)
        known = counts.get((delivery.body, token), 0)
        # A prefetched lease that expires is not counted, so the next one has the same count.
        counted = delivery.deliveries - 1 if delivery.prefetched else delivery.deliveries
        earlier = delivery.token < token and counted < known
        if delivery.token > token or (later and not earlier):
            text = f"the ack of {delivery.body!r} was confirmed, and it was leased again"
            verdict.add("done, delivered", text, ack, delivery.record)
    for body, seen in remaining.items():
        if body in done and seen.invoked > cast(int, done[body].until):
            text = f"the ack of {body!r} was confirmed, and it is there at the end"
            verdict.add("done, delivered", text, done[body], seen)


def _losses(
    verdict: QueueVerdict,
    history: Sequence[Record],
    puts: dict[str, Record],
    remaining: dict[str, Record],
) -> None:
    """Check that each confirmed put remains, unless it may have been acknowledged."""
    gone = {
        cast(str, record.arguments["body"])
        for record in history
        if record.action == "ack" and record.outcome != "refused"
    }
    for body, put in puts.items():
        if put.outcome == "done" and body not in gone and body not in remaining:
            verdict.add("lost", f"the put of {body!r} was confirmed", put)


def _orders(
    verdict: QueueVerdict,
    puts: dict[str, Record],
    deliveries: Sequence[Delivery],
    order: Order,
) -> None:
    """Check that first deliveries follow the put order, per producer and group.

    Unseen or released deliveries can reorder messages, except in a group, which has only one
    message in flight.
    """
    first = {d.body: d for d in reversed(deliveries) if d.deliveries == 1}
    rows: dict[tuple[str, object, object], list[Record]] = {}
    for body, put in puts.items():
        if put.outcome == "done" and body in first and not put.arguments.get("delay"):
            row = put.process, put.arguments.get("group"), put.arguments.get("priority", 0)
            rows.setdefault(row, []).append(put)
    for (producer, group, _), row_of in rows.items():
        strict = order == "all" or (order == "groups" and group is not None)
        for before, after in _reversed(row_of, first):
            verdict.out_of_order += 1
            if strict:
                bodies = before.arguments["body"], after.arguments["body"]
                text = f"{producer} put {bodies[0]!r} before {bodies[1]!r}, which came first"
                arrived = [first[cast(str, body)].record for body in bodies]
                verdict.add("order", text, before, after, *arrived)


def _reversed(
    puts: Sequence[Record], first: dict[str, Delivery]
) -> Iterator[tuple[Record, Record]]:
    """Yield pairs of non-overlapping puts that were delivered in reverse order."""
    returned = deque(sorted(puts, key=lambda put: cast(int, put.until)))
    latest: Record | None = None

    def token(put: Record) -> int:
        return first[cast(str, put.arguments["body"])].token

    for put in puts:
        while returned and cast(int, returned[0].until) <= put.invoked:
            before = returned.popleft()
            if latest is None or token(before) > token(latest):
                latest = before
        if latest is not None and token(latest) > token(put):
            yield latest, put
