"""Queue workload: single and batch puts, and consumers that ack, return or abandon messages.

A final client drains the queue, which reveals losses. Order is enforced within message groups.
Elsewhere reordering is only counted, because an unseen delivery may have been released.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Any

from .....clients.errors import CoterieError, Empty
from ...histories.history import Record, by_key
from ...histories.queues import check_queue
from ...histories.store_losses import Loss
from ...programs.queues import RecordedQueue
from ..log import now
from .base import CheckResult, Work, Workload, added, text_of
from .checking import FAILURES_MAX, outcomes, pictures

VISIBILITY_S = 3.0
MANY = 5
WAIT_S = 1.0
STALL_S = 60.0
COUNTED = (
    "put", "unknown", "delivered", "redelivered", "acknowledged", "remaining", "out_of_order",
)  # fmt: skip
PRODUCERS = 4
"""One task in this many is a producer."""

BACKLOG = 50
"""Producers wait while more messages are ready, so that the final drain is short."""

PADDING, BACKLOG_MIN = 2048, 40
"""In a mix that spills, consumers put while fewer messages are ready. So the backlog is several
times what a partition keeps in memory."""


class QueueWorkload(Workload):
    finishes = True

    async def work(self, work: Work) -> None:
        while work.running:
            if not work.task % PRODUCERS:
                await _produce(work)
            elif await _needs_backlog(work):
                await _put(work)
            else:
                await _take(work, settle=False)
            await work.rest(0.03)

    async def finish(self, work: Work) -> None:
        """Consume until nothing is ready, delayed or leased, or until deliveries stall.

        A slow drain must go on: `peek` shows only the head of each message group, so the messages
        behind it would count as lost.
        """
        queue, key = _queue(work), _key(work)
        until = now() + int(STALL_S * 1e9)
        while now() < until:
            available = min(await queue.qsize(), BACKLOG)
            if not available:
                stats = await queue.stats()
                if not any(stats[state] for state in ("ready", "delayed", "leased")):
                    break
            takes = [_take(work, settle=True) for _ in range(available or 1)]
            if any(await asyncio.gather(*takes)):
                until = now() + int(STALL_S * 1e9)
        # Record the remaining messages, so that they do not count as lost.
        record = work.begin(key, "remaining")
        dead = await queue.dead_letters(10_000)
        waiting = await queue.peek(10_000)
        work.log.done(record, [text_of(message.body, PADDING) for message in [*dead, *waiting]])
        await queue.delete()

    def check(self, records: Sequence[Record], losses: Sequence[Loss] = ()) -> CheckResult:
        checked = CheckResult(operations=len(records), counts=outcomes(records))
        for key, own in by_key(records).items():
            drained = any(r.action == "remaining" and r.outcome == "done" for r in own)
            verdict = check_queue(own, order="groups", drained=drained)
            checked.keys += 1
            checked.undecided += not drained
            counts = {name: getattr(verdict, name) for name in COUNTED}
            checked.messages = added(checked.messages, counts)
            checked.failures += pictures(key, verdict.violations[:FAILURES_MAX])
        return checked


def _key(work: Work) -> str:
    return f"chaos/queue{work.config.round}"


def _queue(work: Work) -> Any:
    return work.queue(_key(work), VISIBILITY_S)


async def _needs_backlog(work: Work) -> bool:
    if work.config.mix.spill:
        with contextlib.suppress(CoterieError):
            return bool((await _queue(work).stats())["ready"] < BACKLOG_MIN)
    return False


async def _produce(work: Work) -> None:
    await _put(work)
    if work.source.random() < 0.1:
        with contextlib.suppress(CoterieError):
            while work.running and (await _queue(work).stats())["ready"] > BACKLOG:
                await work.rest(0.1)


def _recorded(work: Work) -> RecordedQueue:
    return RecordedQueue(_queue(work), work.log, work.process, lambda body: text_of(body, PADDING))


async def _put(work: Work) -> None:
    more = {"group": work.process} if work.source.random() < 0.5 else {}
    count = MANY if work.source.random() < 0.2 else 1
    bodies = [work.body(work.unique(), PADDING) for _ in range(count)]
    with contextlib.suppress(CoterieError):
        await _recorded(work).put(bodies, timeout=5.0, **more)


async def _take(work: Work, *, settle: bool) -> bool:
    """Handle one message at random, or with `settle` ack it. Return whether one arrived."""
    recorded = _recorded(work)
    record = recorded.begin("get")
    try:
        message = await recorded.queue.get(timeout=WAIT_S)
    except Empty:
        work.log.done(record)
        return False
    except CoterieError as error:
        work.log.failed(record, error)
        return False
    recorded.received(record, message)
    draw = work.source.random()
    with contextlib.suppress(CoterieError):
        if settle or draw < 0.85:
            if not settle and draw < 0.03:
                await work.rest(VISIBILITY_S)
            await recorded.settle(message, "ack")
        elif draw < 0.95:
            await recorded.settle(message, "nack" if draw < 0.9 else "release")
        # Otherwise abandon it, so that its lease expires.
    return True
