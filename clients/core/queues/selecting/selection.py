"""Divides a selector's room among its queues, so that it leases only what it can hold.

Room goes to the best offers first: by priority, then by the queue's rank, and then to the queue
that was served longest ago. `turns.py` bounds the wait of a lower priority.

Spare room stands as credit at the *hot* queues, which deliver often.
A selector's only queue is always hot, and needs no watch.

Where a leader refuses the watch, each empty queue has a probe in its place. A queue whose probe
gets a message counts as offered until it is empty again. Priorities are then unknown.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple
from zlib import crc32

from .....protocols.plugin import GroupId
from .....protocols.queue.messages import Offer
from ...policy import LONG_AGO, NEVER
from ..automatic import BATCH_ROWS
from ..busy import FIRST_S
from ..flow_control import PARK_AFTER_S
from ..receivers import Receivers
from ..records import Lease, Select, Selector, Stream, Subscription
from ..registry import QueueRegistry
from ..streams import Streams
from ..timeouts import POLL_S
from .reservations import CLAIM, PROBE, STANDING, Reservation, Role
from .turns import Choice, Turns
from .watches import PATIENCE_S, Watch

HOT_S = PARK_AFTER_S
"""A queue is hot while it delivers this often. After that, its stream would be parked."""


class _Arrival(NamedTuple):
    order: tuple[int, int]
    claimed_at: float
    queue: Reservation
    leases: list[Lease]


class Selection:
    """The core's state of one selector."""

    def __init__(
        self, selector: Selector, registry: QueueRegistry, streams: Streams, receivers: Receivers
    ) -> None:
        self._selector = selector
        self._registry = registry
        self._streams = streams
        self._receivers = receivers
        self.queues: dict[str, Reservation] = {}
        self.watches: dict[GroupId, Watch] = {}
        self.due_at = LONG_AGO
        self._request: Select | None = None
        self._unwatched: dict[Reservation, None] = {}
        self._reserved: dict[Reservation, None] = {}
        self._buffered: dict[Reservation, None] = {}
        self._hot: dict[Reservation, None] = {}
        self._results: list[tuple[Reservation, object]] = []
        self._arrivals: list[_Arrival] = []
        self._full_since = NEVER
        self._turns = Turns()

    def wake(self) -> None:
        self.due_at = LONG_AGO

    def replace_request(self, request: Select | None, result: object = None) -> None:
        """Complete the request that has waited so far."""
        if self._request is not None:
            self._registry.finish(self._request, result)
        self._request = request

    def add(self, subscription: Subscription, stream: Stream, rank: int) -> None:
        """Add a queue, or change its rank."""
        queue = self.queues.get(subscription.name)
        if queue is None:
            queue = Reservation(self._receivers, subscription, stream, self._on_result)
            self.queues[queue.name] = queue
        if queue.watch is None or queue.rank != rank:
            queue.rank, queue.order = rank, (0, rank)
            self._unwatched[queue] = None

    def remove(self, queue: Reservation, error: object, now: float) -> None:
        """The owner gets what has arrived, and then `error` unless that is None."""
        results, self._results = self._results, []
        for owner, result in results:
            if owner is not queue:
                self._results.append((owner, result))
            elif isinstance(result, list):
                self._hand_over(queue, result)
        for arrival in [one for one in self._arrivals if one.queue is queue]:
            self._arrivals.remove(arrival)
            self._hand_over(queue, arrival.leases)
        self._set(queue, CLAIM, 0, now)
        del self.queues[queue.name]
        for table in (self._unwatched, self._buffered, self._hot):
            table.pop(queue, None)
        if queue.watch is not None:
            queue.watch.set_rank(queue.name, None)
        queue.stream.selector = None
        self._receivers.end(queue.stream)
        if error is not None:
            self._selector.on_result(queue.subscription, error)
        self.wake()

    def _on_result(self, queue: Reservation, result: object) -> None:
        self._results.append((queue, result))
        self.wake()

    def on_changed(self, stream: Stream, now: float) -> None:
        queue = self.queues[stream.queue.name]
        if stream.buffer:
            self._receivers.dispatch(stream, now)
        if stream.buffer:
            self._buffered[queue] = None
            if queue.is_probing:
                self._set(queue, CLAIM, 0, now)
                self._presume_ready(queue)
        self.wake()

    def on_exhausted(self, stream: Stream, now: float) -> None:
        """The leader has no message for this stream's credit."""
        queue = self.queues[stream.queue.name]
        watch = queue.watch
        if watch is None or stream.buffer or not stream.receivers:
            return
        watch.discard(queue.name)
        if now >= queue.served_at + HOT_S:
            self._hot.pop(queue, None)
        self._keep_standing(queue, queue.count if queue in self._hot else 0, now)
        self.wake()

    def flush(self, now: float) -> None:
        self._update_watches(now)
        self._take_results(now)
        self._check_claims(now)
        self._reserve(now)
        while self._results:  # from prefetch buffers
            self._take_results(now)
            self._reserve(now)
        self._hand_over_in_order(now)
        is_full = self._selector.received >= self._selector.allowed
        self._full_since = min(self._full_since, now) if is_full else NEVER
        self.due_at = NEVER
        for watch in self.watches.values():
            watch.flush(now - self._full_since > FIRST_S, now)
            self.due_at = min(self.due_at, watch.deadline())
        for claim in self._claims():
            self.due_at = min(self.due_at, claim.check_at)

    # Watches

    def _update_watches(self, now: float) -> None:
        has_choice = len(self.queues) > 1 or self.watches
        if self._unwatched and has_choice and self._registry.core.partitions:
            queues, self._unwatched = self._unwatched, {}
            for queue in queues:
                self._watch(queue, now)
        for watch in list(self.watches.values()):
            was_refused = watch.is_refused
            watch.receive(now)
            if watch.has_ended:
                del self.watches[watch.group]
            elif watch.is_refused != was_refused:
                for name in watch.ranks:
                    self._start(self.queues[name], watch, now)

    def _watch(self, queue: Reservation, now: float) -> None:
        core, group = self._registry.core, self._registry.group_of(queue.stream.queue)
        if group not in self.watches:
            self.watches[group] = Watch(core, group, self._streams.new_number(), self.wake)
        watch = queue.watch = self.watches[group]
        watch.set_rank(queue.name, queue.rank)
        # Workers differ, so that they seldom claim the same message. A partition's queues stay
        # together, so that their leases and acks share commits.
        by_name = crc32(queue.name.encode()) * core.client
        queue.shuffle = crc32(b"%d" % (group * core.client)), crc32(b"%d" % by_name)
        self._start(queue, watch, now)

    def _start(self, queue: Reservation, watch: Watch, now: float) -> None:
        queue.stream.is_watched = not watch.is_refused
        if queue.rank:  # Probes would answer in any order.
            self._presume_ready(queue)
        if not queue.count or queue.stream.receivers:
            self._keep_standing(queue, 0, now)

    def _presume_ready(self, queue: Reservation) -> None:
        if queue.watch is not None and queue.watch.is_refused:
            queue.watch.offers[queue.name] = Offer(queue.name, 0, BATCH_ROWS, more=True)

    # Arrivals

    def _take_results(self, now: float) -> None:
        while self._results:
            queue, result = self._results.pop()
            if not isinstance(result, list):
                self.remove(queue, result, now)
                continue
            self._arrivals.append(_Arrival(queue.order, queue.claimed_at, queue, result))
            if now < queue.served_at + HOT_S:
                self._hot[queue] = None
            queue.served_at = now
            if queue.watch is not None:
                queue.watch.on_arrival(queue.name)
            if len(result) == queue.count:
                self._presume_ready(queue)
            self._set(queue, queue.role, queue.count - len(result), now)

    def _hand_over_in_order(self, now: float) -> None:
        """Partitions commit independently, so messages wait for the better ones that were claimed
        with them."""
        arrivals, self._arrivals = sorted(self._arrivals, key=attrgetter("order")), []
        for arrival in arrivals:
            if now < arrival.claimed_at + PATIENCE_S and any(
                claim.order < arrival.order and claim.claimed_at <= arrival.claimed_at
                for claim in self._claims()
            ):
                self._arrivals.append(arrival)
            else:
                self._hand_over(arrival.queue, arrival.leases)

    def _hand_over(self, queue: Reservation, leases: list[Lease]) -> None:
        self._selector.received += len(leases)
        self._selector.on_result(queue.subscription, leases)

    # Room

    def _claims(self) -> list[Reservation]:
        return [queue for queue in self._reserved if queue.role is CLAIM]

    def _check_claims(self, now: float) -> None:
        """Another worker may have been quicker, which only a keepalive's response shows."""
        for queue in [one for one in self._reserved if one.role is CLAIM and now >= one.check_at]:
            waited_s = now - max(queue.claimed_at, queue.served_at)
            queue.check_at = now + max(POLL_S, waited_s / 2)
            if queue.is_confirming:
                continue
            if waited_s >= PATIENCE_S:
                self._give_up(queue, now)
            elif queue.stream.heard_at >= queue.asked_at:  # More would only slow a slow leader.
                self._ask(queue, now)

    def _ask(self, claim: Reservation, now: float) -> None:
        claim.asked_at = now
        self._registry.keepalive_soon(claim.stream.queue)

    def _give_up(self, claim: Reservation, now: float) -> None:
        """Free a claim's room. Its queue is passed over until the leader has responded."""
        assert claim.watch is not None
        claim.watch.poll_soon()
        self._set(claim, PROBE, 1, now)

    def _reserve(self, now: float) -> None:
        room = self._selector.allowed - self._selector.received
        room -= sum([len(arrival.leases) for arrival in self._arrivals])
        room -= sum([queue.count for queue in self._reserved if not _is_spare(queue)])
        for claim in self._claims() if room < 0 else ():  # The owner has lowered its limit.
            if room < 0 and not claim.is_confirming:
                room += claim.count
                self._give_up(claim, now)
        if room > 0 and self.watches:
            room = self._claim(room, now)
        self._spread(max(0, room), now)
        for queue in list(self._buffered):
            if queue.stream.receivers:
                self._receivers.dispatch(queue.stream, now)
            if not queue.stream.buffer:
                del self._buffered[queue]

    def _claim(self, room: int, now: float) -> int:
        """Give room to the best offers, and return what is spare."""
        if any(one.heard_at == LONG_AGO and not one.is_silent for one in self.watches.values()):
            return 0
        choices = sorted(
            self._choices(), key=attrgetter("order", "queue.served_at", "queue.shuffle")
        )
        for choice in self._turns.overdue(choices, room):
            room -= 1
            choices[choices.index(choice)] = choice._replace(size=choice.size - 1)
            if self._add_claim(choice, 1, now):
                self._turns.on_turn(choice)
        for _, group in groupby(choices, attrgetter("order")):
            equals = list(group)
            shares = list(_divide(room, equals))
            room -= sum([count for _, count in shares])
            claimed = [share for share in shares if self._add_claim(*share, now)]
            if not self._selector.is_strict:
                self._turns.on_claimed(claimed, choices)
            if not room or any(choice.more for choice in equals):
                return 0
        return room

    def _choices(self) -> Iterator[Choice]:
        offered: dict[Reservation, None] = {}
        for watch in self.watches.values():
            for name, offer in () if watch.is_silent else watch.offers.items():
                queue = self.queues[name]
                if not queue.is_probing:
                    offered[queue] = None
                    size = _unclaimed(queue, offer.count)
                    yield Choice(offer.order(queue.rank), queue, size, offer.more)
        for queue in self._buffered:
            if queue not in offered:
                yield Choice(queue.order, queue, _unclaimed(queue, 0), more=False)

    def _add_claim(self, choice: Choice, count: int, now: float) -> bool:
        """False if the offer is stale. Its room then stays free until the leader has responded."""
        queue = choice.queue
        assert queue.watch is not None
        if not queue.watch.check_freshness(now) and not queue.stream.buffer:
            return False
        queue.watch.on_claimed(queue.name, max(0, count - len(queue.stream.buffer)))
        earlier = queue.count if queue.role is CLAIM else 0
        if not earlier or queue.served_at >= queue.claimed_at:
            queue.claimed_at = now
            queue.check_at = now + POLL_S + min(queue.stream.queue.response_s, POLL_S)
        queue.order, was_spare = choice.order, queue.stream.is_spare
        self._set(queue, CLAIM, earlier + count, now)
        if was_spare or queue.stream.demand > queue.stream.allowance:
            self._ask(queue, now)
        return True

    def _spread(self, room: int, now: float) -> None:
        """Make the standing credit add up to `room`. It stays where it is, which saves requests."""
        counts = {queue: queue.count for queue in self._reserved if _is_spare(queue)}
        self._hot = {queue: None for queue in self._hot if now < queue.served_at + HOT_S}
        is_alone = len(self.queues) == 1 and not self.watches
        hot = self.queues.values() if is_alone else self._hot
        takers = [queue for queue in hot if queue in counts or not queue.count]
        left = room - sum(counts.values())
        for queue in counts:
            cut = min(counts[queue], max(0, -left))
            counts[queue] -= cut
            left += cut
        takers.sort(key=attrgetter("count"))
        for position, queue in enumerate(takers[:left]):
            counts[queue] = queue.count + len(range(position, left, len(takers)))
        for queue, count in counts.items():
            if count < queue.count:
                self._registry.keepalive_soon(queue.stream.queue)
            self._keep_standing(queue, count, now)

    def _keep_standing(self, queue: Reservation, count: int, now: float) -> None:
        role, watch = STANDING, queue.watch
        if not count and watch is not None and watch.is_refused and queue.name not in watch.offers:
            role, count = PROBE, 1
        if (role, count) != (queue.role, queue.count):  # A change would wake a parked stream.
            self._set(queue, role, count, now)

    def _set(self, queue: Reservation, role: Role, count: int, now: float) -> None:
        queue.set(role, count, now)
        if count and role is not PROBE:
            self._reserved[queue] = None
        else:
            self._reserved.pop(queue, None)


def _is_spare(queue: Reservation) -> bool:
    return queue.role is STANDING and not queue.is_confirming


def _unclaimed(queue: Reservation, offered: int) -> int:
    return 0 if queue.is_confirming else offered + len(queue.stream.buffer)


def _divide(room: int, choices: list[Choice]) -> Iterator[tuple[Choice, int]]:
    """Share room evenly among the first choices."""
    served = sorted([choice for choice in choices if choice.size][:room], key=attrgetter("size"))
    for position, choice in enumerate(served):
        count = min(choice.size, room // (len(served) - position))
        room -= count
        yield choice, count
