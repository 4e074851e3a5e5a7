"""The leader's registry of a partition's consumers: credit and round-robin order.

This is soft state that expires after a second; leases are in the replicated table. Unconfirmed and
proposed deliveries count against a consumer's credit, so it never gets more than it requested.
Waiting receivers are served before any prefetch buffer, and a served consumer moves to the back.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import TypeAlias

import msgspec

from ...plugin import ClientId
from ..messages import ConsumerCredit
from ..state.records import CONSUMERS_MAX

CONSUMER_TTL_S = 1.0
"""A consumer that is silent this long gets no more messages."""

RECALL_S = 2.0
"""After this much more silence, its prefetched messages go to other consumers."""


SEQUENCES_MAX = 8_192
"""Clients and consumers, even departed ones, whose latest sequence number is remembered."""

WAITS_MAX = 10_000
"""`WatchCondition`s of each kind at one partition."""

Key: TypeAlias = tuple[str, ClientId, int]
"""Queue, client, and the client's number for the consumer."""


class Consumer(msgspec.Struct, gc=False):
    """Flow-control state of one consumer.

    `known` is the highest token it confirmed and `sent` the highest sent to it; `unconfirmed` lists
    those in between. `proposed` counts leases not yet applied, and `receivers` its waiting
    receivers.
    """

    queue: str
    client: ClientId
    number: int
    begun: bool = True
    reserved: bool = False
    spare: bool = False
    known: int = 0
    sent: int = 0
    credit: int = 0
    receivers: int = 0
    until_s: float = 0.0
    proposed: int = 0
    unconfirmed: deque[int] = msgspec.field(default_factory=deque)

    @property
    def key(self) -> Key:
        return (self.queue, self.client, self.number)

    def update(self, request: ConsumerCredit, until_s: float) -> None:
        self.credit, self.receivers, self.begun = request.credit, request.waiting, request.begun
        self.reserved, self.spare, self.until_s = request.reserved, request.spare, until_s
        if request.known > self.known:
            self.known = request.known
            self.sent = max(self.sent, request.known)
            while self.unconfirmed and self.unconfirmed[0] <= request.known:
                self.unconfirmed.popleft()

    def mark_sent(self, tokens: Iterable[int]) -> None:
        for token in tokens:
            self.unconfirmed.append(token)
            self.sent = token

    @property
    def capacity(self) -> int:
        """How many messages it can take now."""
        return self.credit - len(self.unconfirmed) - self.proposed

    @property
    def immediate_capacity(self) -> int:
        """How many of those would go to waiting receivers."""
        return min(self.capacity, self.receivers - len(self.unconfirmed) - self.proposed)


class Share(msgspec.Struct, gc=False):
    """Messages allotted to a consumer."""

    consumer: Consumer
    count: int


class ConsumerRegistry:
    """The consumers and waits of one partition that this node leads."""

    def __init__(self, is_connected: Callable[[ClientId], bool]) -> None:
        self._is_connected = is_connected
        self.queues: dict[str, dict[Key, Consumer]] = {}
        """By queue, in round-robin order."""
        self.count = 0
        self.waits: dict[str, dict[ClientId, float]] = {}
        """By queue: until when each client waits for it to drain."""
        self.waiting = 0
        self.recalls: OrderedDict[Key, float] = OrderedDict()
        """When to recall the prefetched messages of each absent consumer, earliest first."""
        self.sweep_at = 0.0
        self._sequences: OrderedDict[Key | ClientId, int] = OrderedDict()

    # --- consumers ------------------------------------------------------------------------------

    def find(self, key: Key) -> Consumer | None:
        consumers = self.queues.get(key[0])
        return consumers.get(key) if consumers is not None else None

    def note_sequence(self, key: Key | ClientId, sequence: int) -> bool:
        """Record a consumer's or client's request. Return False if a later one has overtaken it."""
        latest = self._sequences[key] = max(sequence, self._sequences.pop(key, 0))
        if len(self._sequences) > SEQUENCES_MAX:
            self._sequences.popitem(last=False)
        return sequence == latest

    def register(self, client: ClientId, request: ConsumerCredit) -> Consumer | None:
        """Register a new consumer. Return None if there are too many."""
        if self.count >= CONSUMERS_MAX:
            return None
        consumer = Consumer(
            request.queue, client, request.consumer, known=request.known, sent=request.known
        )
        self.queues.setdefault(request.queue, {})[consumer.key] = consumer
        self.count += 1
        self.recalls.pop(consumer.key, None)
        return consumer

    def unregister(self, consumer: Consumer) -> None:
        consumers = self.queues[consumer.queue]
        if consumers.pop(consumer.key, None) is not None:
            self.count -= 1
            if not consumers:
                del self.queues[consumer.queue]

    def expire(self, consumer: Consumer, now: float) -> None:
        """Unregister a consumer that may be dead, and schedule its recall."""
        self.unregister(consumer)
        self.schedule_recall(consumer.key, now + RECALL_S)

    def schedule_recall(self, key: Key, at: float) -> None:
        self.recalls.pop(key, None)
        latest = next(reversed(self.recalls.values()), 0.0)
        self.recalls[key] = max(latest, at)

    def can_take(self, consumer: Consumer, now: float) -> bool:
        """Whether a consumer has credit. Silence ends it, and so does a closed connection."""
        has_credit = consumer.capacity > 0 and consumer.until_s >= now
        return has_credit and self._is_connected(consumer.client)

    def count_waiting(self, queue: str, most: int, now: float) -> int:
        """Count the consumers that have a waiting receiver, up to `most`."""
        consumers = self.queues.get(queue, {}).values()
        waiting = (1 for c in consumers if c.immediate_capacity > 0 and self.can_take(c, now))
        return sum(islice(waiting, max(0, most)))

    def sweep(self, now: float) -> None:
        """Expire silent consumers and waits, and schedule the consumers' recalls."""
        self.sweep_at = now + CONSUMER_TTL_S / 4
        for consumers in list(self.queues.values()):
            for consumer in [c for c in consumers.values() if c.until_s < now]:
                self.expire(consumer, now)
        for key, waits in list(self.waits.items()):
            for client in [c for c, until_s in waits.items() if until_s < now]:
                del waits[client]
                self.waiting -= 1
            if not waits:
                del self.waits[key]

    def share(
        self,
        queue: str,
        supply: int,
        now: float,
        most: int,
        to_spare: bool = True,
        *,
        prefetch: bool = True,
    ) -> list[Share]:
        """Divide up to `supply` messages evenly, at most `most` each: first among waiting
        receivers, then with `prefetch` among buffers and spare credit. Remainders take turns."""
        consumers = self.queues.get(queue)
        if not consumers or supply <= 0:
            return []
        present = self._candidates(consumers.values(), supply, now)
        if not to_spare:
            present = [consumer for consumer in present if not consumer.spare]
        waiting = [0 if c.spare else min(c.immediate_capacity, most) for c in present]
        given: dict[Key, int] = {}
        supply = _divide(present, waiting, given, supply)
        if prefetch:
            _divide(present, [min(c.capacity, most) for c in present], given, supply)
        shares = [Share(c, given[c.key]) for c in present if c.key in given]
        for share in shares:
            consumers[share.consumer.key] = consumers.pop(share.consumer.key)
        return shares

    def _candidates(self, consumers: Iterable[Consumer], supply: int, now: float) -> list[Consumer]:
        """The consumers with credit, up to the point where each message has a waiting receiver."""
        found = []
        for consumer in consumers:
            if self.can_take(consumer, now):
                found.append(consumer)
                if consumer.immediate_capacity > 0 and not consumer.spare:
                    supply -= 1
                    if not supply:
                        break
        return found

    # --- waits ----------------------------------------------------------------------------------

    def wait(self, client: ClientId, queue: str, until_s: float) -> None:
        if client not in self.waits.get(queue, ()):
            if self.waiting >= WAITS_MAX:
                return
            self.waiting += 1
        self.waits.setdefault(queue, {})[client] = until_s

    def end_waits(self, queue: str) -> list[ClientId]:
        """Return the clients that waited for a queue."""
        clients = list(self.waits.pop(queue, ()))
        self.waiting -= len(clients)
        return clients


def _divide(
    consumers: Sequence[Consumer], capacity: Sequence[int], given: dict[Key, int], supply: int
) -> int:
    """Raise `given` evenly towards `capacity` and return the remaining supply."""
    unfilled = [
        (c, want) for c, want in zip(consumers, capacity, strict=True) if want > given.get(c.key, 0)
    ]
    while unfilled and supply > 0:
        each = max(1, supply // len(unfilled))
        for consumer, want in unfilled:
            had = given.get(consumer.key, 0)
            count = min(each, want - had, supply)
            if count > 0:
                given[consumer.key] = had + count
                supply -= count
        unfilled = [(c, want) for c, want in unfilled if want > given.get(c.key, 0)]
    return supply
