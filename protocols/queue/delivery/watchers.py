"""Tells the workers that serve several queues which of them have messages.

A worker with room for four messages cannot give credit to a thousand queues. So it *watches* them,
and the leader *offers* it the messages that no credit covers. An offer reserves nothing: the worker
chooses among the offers of all partitions, and then gives credit as any consumer does.

A new message is offered to one watcher. That one may be busy or frozen, so twice as many follow
after each `WAKE_S`, until the message has gone. A watcher that already has an offer is told only of
a better one, and polls once it has used what it has. So a backlog causes no notifications.

If all watchers got the same offers, all would race for the same messages. So a poll returns only
its share of the best short queues, and first those that no other watcher is about to claim. It
adds the queue of lower priority that has waited longest, so that the worker can give it a turn.

This is soft state of one leader.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container, Iterable
from heapq import merge, nsmallest
from itertools import chain, islice, takewhile
from math import ceil
from operator import attrgetter, itemgetter
from zlib import crc32

import msgspec
from msgspec.structs import replace

from ...errors import Code
from ...plugin import FOREVER, ClientId, Failure, GroupId, Port
from ..messages import PARKED_TTL_S, Offer, Offered, Offers, WatchQueues
from ..state.records import CONSUMERS_MAX, FIRST_PRIORITY
from ..state.store import MessageStore
from ..state.turns import ID_MASK
from .consumers import CONSUMER_TTL_S
from .parking import WAKE_S

OFFERS_MAX, COUNT_MAX = 32, 100
"""The queues in one response, and the messages that are counted for one offer."""

WATCHED_MAX = 250_000
"""Pairs of a watcher and a queue at one partition."""

EXHAUSTED_DIVISOR = 32
"""This part of them is allowed once the node has no memory left. Workers must still drain it."""

_TOO_MANY = Failure(Code.FULL, "this partition has its limit of watched queues; use credit")


class Watcher(msgspec.Struct, eq=False):
    """`turn` orders the watchers that a message may wake. `best` is the `Offer.order` of the best
    offer that it has, if any."""

    client: ClientId
    number: int
    turn: int
    ranks: dict[str, int] = {}
    until_s: float = 0.0
    is_busy: bool = False
    best: tuple[int, int] | None = None

    @property
    def is_idle(self) -> bool:
        return not self.is_busy and self.best is None


class _Ready(msgspec.Struct):
    """A watched queue with messages. The `excluded` clients cannot have them. `claimant` is
    the last watcher that got this offer, and may have had room."""

    offer: Offer
    excluded: Container[ClientId]
    claimant: Watcher | None = None
    offered_at: float = 0.0

    def contested_for_s(self, watcher: Watcher, now: float) -> float:
        """How much longer another watcher's credit is expected."""
        if self.claimant is None or self.claimant is watcher:
            return 0.0
        return max(0.0, self.offered_at + CONSUMER_TTL_S - now)


class Watchers:
    """The watchers of one partition. The `stalled` queues wait for the disk."""

    def __init__(self, port: Port, group: GroupId, stalled: Container[str]) -> None:
        self._port = port
        self._group = group
        self._stalled = stalled
        self.queues: dict[str, dict[Watcher, None]] = {}
        self._watchers: OrderedDict[tuple[ClientId, int], Watcher] = OrderedDict()
        """Ordered by `until_s`."""
        self._ready: dict[str, _Ready] = {}
        """The queue that was served last is at the end."""
        self._unanswered: dict[str, tuple[float, int]] = {}
        """By queue, earliest first: when to wake further watchers, and how many."""
        self._watched = 0
        self._turn = 0

    def all(self) -> Iterable[Watcher]:
        return self._watchers.values()

    def register(self, client: ClientId, number: int, ranks: dict[str, int]) -> Failure | None:
        """Replace a watcher's queues."""
        if (old := self._watchers.get((client, number))) is not None:
            self.remove(old)
        if not ranks:
            return None
        shortage = self._port.memory_shortage(self._group)
        most = WATCHED_MAX // (EXHAUSTED_DIVISOR if shortage and shortage.is_exhausted else 1)
        grows = old is None or len(ranks) > len(old.ranks)
        if len(self._watchers) >= CONSUMERS_MAX or (grows and self._watched + len(ranks) > most):
            return _TOO_MANY
        # Each partition starts with another order, or all would wake the same worker first.
        turn = -crc32(f"{client * self._group}".encode())
        watcher = self._watchers[client, number] = Watcher(client, number, turn, ranks)
        self._watched += len(ranks)
        for name in ranks:
            self.queues.setdefault(name, {})[watcher] = None
        return None

    def remove(self, watcher: Watcher) -> None:
        del self._watchers[watcher.client, watcher.number]
        self._watched -= len(watcher.ranks)
        for name in watcher.ranks:
            del self.queues[name][watcher]
            if not self.queues[name]:
                del self.queues[name]
                self.withdraw(name)

    def poll(self, client: ClientId, request: WatchQueues) -> Offers:
        """Renew a watcher, and return its best offers."""
        watcher = self._watchers.get((client, request.watch))
        if watcher is None:
            return Offers(None)
        watcher.until_s, watcher.is_busy = self._port.now() + PARKED_TTL_S, request.busy
        self._watchers.move_to_end((client, request.watch))
        offers = self._share(watcher)
        watcher.best = offers[0].order(watcher.ranks[offers[0].queue]) if offers else None
        return Offers(tuple(offers))

    def _share(self, watcher: Watcher) -> list[Offer]:
        ranks, now = watcher.ranks, self._port.now()
        rows = [
            (ready.offer.order(ranks[name]), ready.contested_for_s(watcher, now), ready)
            for name, ready in self._ready.items()
            if name in ranks and watcher.client not in ready.excluded
        ]
        if not rows:
            return []
        eligible = [ready.offer for _, _, ready in rows]  # The one that was served last is last.
        rows.sort(key=itemgetter(0, 1))
        best = [ready for order, _, ready in rows if order == rows[0][0]]
        rivals = len(self.queues[best[0].offer.queue])
        # A backlog has enough for all, and a stalled queue would leave its watcher with nothing.
        scarce = [
            position
            for position, ready in enumerate(best)
            if ready.offer.count < min(rivals, COUNT_MAX) and ready.offer.queue not in self._stalled
        ]
        share = ceil(len(scarce) / rivals)
        count = min(OFFERS_MAX, scarce[share] if share < len(scarce) else len(rows))
        if not watcher.is_busy:
            for ready in best[:count]:
                ready.claimant, ready.offered_at = watcher, now
        offers = [ready.offer for _, _, ready in rows[:count]]
        if count < len(rows):
            offers[-1] = replace(offers[-1], more=True)
            lowest = offers[-1].priority
            offers += islice((one for one in eligible if one.priority < lowest), 1)
        return offers

    def offer(self, name: str, store: MessageStore, supply: int) -> int:
        """Record that `supply` messages are left, besides suspects. Return how many are new."""
        if supply > 0:
            priority, count = _head(store)
            ready = _Ready(Offer(name, priority, min(count, supply), more=supply > count), ())
        else:
            priority = store.waiting[store.suspects.first & ID_MASK].row.priority
            ready = _Ready(Offer(name, priority, 1), store.suspects_held)
        before, self._ready[name] = self._ready.get(name), ready
        if before is None or before.offer.priority != priority:
            return ready.offer.count
        return ready.offer.count - before.offer.count

    def announce(self, name: str, new: int) -> None:
        """Wake a watcher for each new message, and at least one unless others are due soon."""
        if new > 0 or name not in self._unanswered:
            self._wake(name, max(1, new))

    def withdraw(self, name: str) -> None:
        self._ready.pop(name, None)
        self._unanswered.pop(name, None)

    def on_served(self, name: str) -> None:
        """Give the other queues their turn in a response that cannot list all."""
        if name in self._ready:
            self._ready[name] = self._ready.pop(name)

    def _wake(self, name: str, count: int) -> None:
        ready = self._ready[name]
        offer, excluded = ready.offer, ready.excluded
        unaware = [
            watcher
            for watcher in self.queues[name]
            if (watcher.best is None or offer.order(watcher.ranks[name]) < watcher.best)
            and watcher.client not in excluded
            and self._port.is_connected(watcher.client)
        ]
        woken = nsmallest(count, unaware, attrgetter("turn"))
        for watcher in woken:
            ready.claimant, ready.offered_at = watcher, self._port.now()
            self._turn += 1
            watcher.turn, watcher.best = self._turn, offer.order(watcher.ranks[name])
            # Each gets its share, or the first to respond would take all.
            share = max(1, offer.count // len(woken))
            own = Offer(name, offer.priority, share, offer.more or share < offer.count)
            self._port.notify(watcher.client, Offered(watcher.number, own))
        if len(woken) < len(unaware):
            self._unanswered.setdefault(name, (self._port.now() + WAKE_S, 2 * count))

    def deadline(self) -> float:
        """There must be a watcher."""
        wake_at, _ = next(iter(self._unanswered.values()), (FOREVER, 0))
        return min(wake_at, next(iter(self.all())).until_s)

    def on_deadline(self, now: float) -> None:
        for watcher in list(takewhile(lambda watcher: watcher.until_s <= now, self.all())):
            self.remove(watcher)
        for name, (wake_at, count) in list(self._unanswered.items()):
            if wake_at <= now:
                del self._unanswered[name]
                self._wake(name, count)


def _head(store: MessageStore) -> tuple[int, int]:
    """The highest priority of the available messages, and how many have it, up to `COUNT_MAX`."""
    levels = [level for level, _, _ in islice(merge(store.order, store.heads), COUNT_MAX)]
    level = min(levels[:1] + store.fresh.levels[:1])
    count = levels.count(level)
    if store.fresh.levels == [level]:
        count += store.fresh.count
    elif (lane := store.fresh.lanes.get(level)) is not None:
        sizes = chain((len(one.rows) for one in lane.batches), (one.count for one in lane.sealed))
        count += sum(islice(sizes, COUNT_MAX)) - lane.taken
    return FIRST_PRIORITY - level, min(count, COUNT_MAX)
