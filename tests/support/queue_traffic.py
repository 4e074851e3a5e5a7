"""Producers and consumers of one queue, and a check of what they saw (Jepsen's total-queue).

Every body is unique. Lost: put and confirmed, never delivered. Invented: delivered, never put. No
message comes again after its ack was confirmed.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Awaitable, Callable

import coterie

DRAIN_S = 60.0
PRODUCERS, CONSUMERS, HANDS = 3, 2, 20


class Traffic:
    """What was put, and what was delivered."""

    def __init__(self) -> None:
        self.confirmed: set[bytes] = set()
        self.attempted: set[bytes] = set()
        self.delivered: Counter[bytes] = Counter()
        self.acked: set[bytes] = set()
        self.after_ack: list[bytes] = []
        """Delivered though its ack had been confirmed."""
        self.redelivered = 0
        self.most_in_hand = 0
        self.longest_gap_s = 0.0
        self.stopping = False
        self._in_hand = 0
        self._last_at = time.monotonic()

    async def produce(self, queue: coterie.AsyncQueue, producer: int) -> None:
        """One after the other, until told to stop. What may not have been put may be lost."""
        number = 0
        while not self.stopping:
            body = b"%d/%d" % (producer, number)
            number += 1
            self.attempted.add(body)
            try:
                await queue.put(body)
            except (coterie.Indeterminate, coterie.Unavailable):
                continue
            self.confirmed.add(body)

    async def consume(self, message: coterie.AsyncMessage) -> None:
        """A handler."""
        now = time.monotonic()
        self.longest_gap_s = max(self.longest_gap_s, now - self._last_at)
        self._last_at = now
        self.delivered[message.body] += 1
        if message.body in self.acked:
            self.after_ack.append(message.body)
        self.redelivered += message.deliveries > 1
        self._in_hand += 1
        self.most_in_hand = max(self.most_in_hand, self._in_hand)
        try:
            await message.ack()
            self.acked.add(message.body)
        except (coterie.Indeterminate, coterie.Unavailable, coterie.StaleLease):
            pass
        finally:
            self._in_hand -= 1

    async def make_progress(self, count: int = 300) -> None:
        """Wait for so many more to be delivered."""
        goal = len(self.acked) + count
        async with asyncio.timeout(DRAIN_S):
            while len(self.acked) < goal:
                await asyncio.sleep(0.02)

    @property
    def lost(self) -> set[bytes]:
        return self.confirmed - set(self.delivered)

    @property
    def invented(self) -> set[bytes]:
        return set(self.delivered) - self.attempted


async def under_traffic(
    cluster: coterie.LocalCluster,
    name: str,
    trouble: Callable[[Traffic], Awaitable[None]],
    visibility: float = 5.0,
) -> Traffic:
    """Let producers and consumers work, make trouble meanwhile, drain the queue."""
    traffic = Traffic()
    async with (
        cluster.async_client(name="producers", timeout=20.0) as putting,
        cluster.async_client(name="consumers", timeout=20.0) as taking,
    ):
        queue = putting.queue(name, visibility=visibility)
        number = range(PRODUCERS * 10)
        producers = [asyncio.create_task(traffic.produce(queue, n)) for n in number]
        theirs = taking.queue(name, visibility=visibility)
        consumers = [theirs.consume(traffic.consume, concurrency=HANDS) for _ in range(CONSUMERS)]
        try:
            await traffic.make_progress()
            await trouble(traffic)
            await traffic.make_progress()
        finally:
            traffic.stopping = True
            await asyncio.gather(*producers)
        async with asyncio.timeout(DRAIN_S):
            await queue.join()
        for consumer in consumers:
            await consumer.stop()
            await consumer.join()
    return traffic


def counts(q: coterie.Queue) -> tuple[int, int, int, int]:
    """The numbers of ready, delayed, leased and dead messages."""
    stats = q.stats()
    return stats["ready"], stats["delayed"], stats["leased"], stats["dead"]
