"""The feeds of the partitions that a node leads. They are not replicated."""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, NamedTuple

import msgspec

from ..errors import Code
from ..plugin import ClientId, Failure, GroupId
from .messages import (
    FEED_S,
    WINDOW_BYTES,
    FeedState,
    Keys,
    Relayed,
    Row,
    UpdateFeed,
    keys_of,
    size_of,
)

FEED_TOPICS_MAX = 20_000
SUBSCRIPTIONS_MAX = 500_000
"""On one node. Each feed counts as one more."""

RESERVE_DIVISOR, ALLOWANCE_DIVISOR = 8, 32
"""A full node keeps a reserve for small feeds, as for every shared limit."""

SMALL_FEED_TOPICS = FEED_TOPICS_MAX // ALLOWANCE_DIVISOR

LISTED_MAX = 200
"""Topics that the status lists by name."""

FRAME_COST = 16
BYTES_PER_COST = 1_024
FEEDS_PER_COST = 32
"""In notifications: what it costs to send to a client, to encode rows, and to list feeds."""

ENDED = FeedState(0)
NO_ROOM = Failure(
    Code.NO_ROOM, f"a client may subscribe to {FEED_TOPICS_MAX} topics per partition; close some"
)
NODE_FULL = Failure(Code.NO_ROOM, f"a node holds {SUBSCRIPTIONS_MAX} subscriptions; close some")


class Batch(NamedTuple):
    """Rows of one `Publish`, and their `size_of`."""

    publisher: bytes
    size: int
    rows: tuple[Row, ...]
    keys: Keys = ()


class Feed(msgspec.Struct, eq=False):
    group: GroupId
    client: ClientId
    epoch: int
    version: int = 0
    position: int = 0
    acknowledged: int = 0
    expires_at: float = 0.0
    topics: dict[str, None] = {}
    denied: dict[str, Failure] = {}
    """The topics that its user may no longer read. The feed is not renewed while it has any."""


class Counts(msgspec.Struct):
    """Messages. The last two count once per subscribing client."""

    published: int = 0
    delivered: int = 0
    dropped: int = 0


class Topic(msgspec.Struct):
    """Exists while it has subscribers."""

    feeds: dict[Feed, None] = {}
    counts: Counts = msgspec.field(default_factory=Counts)


class Feeds:
    def __init__(self) -> None:
        self.window_bytes = WINDOW_BYTES
        self._feeds: OrderedDict[tuple[GroupId, ClientId], Feed] = OrderedDict()
        """Ordered by expiry."""
        self._topics: defaultdict[GroupId, dict[str, Topic]] = defaultdict(dict)
        self._subscriptions = 0
        self._opened = 0
        self._totals = Counts()

    def update(
        self, group: GroupId, term: int, client: ClientId, update: UpdateFeed, now: float
    ) -> FeedState | Failure:
        feed = self._feeds.get((group, client))
        if update.epoch and (feed is None or feed.epoch != update.epoch):
            return ENDED
        if feed is not None and update.version <= feed.version:
            return FeedState(feed.epoch, feed.position)
        if feed is not None and (update.close or not update.epoch):
            self._end(feed)
            feed = None
        if update.close:
            return ENDED
        if feed is not None and feed.denied:
            self._remove(feed, update.remove)
            for name in update.add:  # The rules allow it again.
                feed.denied.pop(name, None)
            if failure := next(iter(feed.denied.values()), None):
                return failure
        if refusal := self._refusal(feed, update):
            return refusal
        feed = feed or self._open(group, term, client)
        feed.version = update.version
        feed.acknowledged = min(update.acknowledged, feed.position)
        feed.expires_at = now + FEED_S
        self._feeds.move_to_end((group, client))
        self._remove(feed, update.remove)
        self._add(feed, update.add)
        return FeedState(feed.epoch, feed.position)

    def deny(self, group: GroupId, client: ClientId, name: str, why: Callable[[], Failure]) -> None:
        """Fail a feed's updates until the client has removed this topic."""
        feed = self._feeds.get((group, client))
        if feed is not None and name in feed.topics and name not in feed.denied:
            feed.denied[name] = why()

    def _refusal(self, feed: Feed | None, update: UpdateFeed) -> Failure | None:
        topics = {} if feed is None else feed.topics
        added = sum([name not in topics for name in update.add])
        total = self._subscriptions + len(self._feeds) + added + (feed is None)
        if len(topics) + added > FEED_TOPICS_MAX:
            return NO_ROOM
        is_small = len(topics) + added <= SMALL_FEED_TOPICS
        most = SUBSCRIPTIONS_MAX + (SUBSCRIPTIONS_MAX // RESERVE_DIVISOR if is_small else 0)
        grows = added or feed is None
        return NODE_FULL if grows and total > most else None

    def topics_of(self, group: GroupId, client: ClientId) -> int:
        feed = self._feeds.get((group, client))
        return 0 if feed is None else len(feed.topics)

    def usage(self) -> tuple[int, int]:
        """What counts towards the node's limit, and that limit."""
        return self._subscriptions + len(self._feeds), SUBSCRIPTIONS_MAX

    def subscribed_names(self) -> tuple[Iterator[str], int]:
        """The topic of each subscription, and their number."""
        names = chain.from_iterable(feed.topics for feed in self._feeds.values())
        return names, self._subscriptions

    def _open(self, group: GroupId, term: int, client: ClientId) -> Feed:
        self._opened += 1
        epoch = term << 32 | self._opened & 0xFFFF_FFFF
        feed = self._feeds[group, client] = Feed(group, client, epoch)
        return feed

    def _add(self, feed: Feed, names: Iterable[str]) -> None:
        for name in names:
            if name not in feed.topics:
                feed.topics[name] = None
                self._topics[feed.group].setdefault(name, Topic()).feeds[feed] = None
                self._subscriptions += 1

    def _remove(self, feed: Feed, names: Iterable[str]) -> None:
        for name in names:
            if name in feed.topics:
                del feed.topics[name]
                feed.denied.pop(name, None)
                topic = self._topics[feed.group][name]
                del topic.feeds[feed]
                if not topic.feeds:
                    del self._topics[feed.group][name]
                self._subscriptions -= 1

    def _end(self, feed: Feed) -> None:
        self._remove(feed, list(feed.topics))
        del self._feeds[feed.group, feed.client]

    def end_group(self, group: GroupId) -> None:
        """Drop the group's topics at once. Removing each subscription would stall the node."""
        self._topics.pop(group, None)
        for feed in [feed for feed in self._feeds.values() if feed.group == group]:
            self._subscriptions -= len(feed.topics)
            del self._feeds[group, feed.client]

    def next_expiry(self) -> float | None:
        return next((feed.expires_at for feed in self._feeds.values()), None)

    def expire_first(self) -> int:
        """End the feed that expires next, and return its number of topics."""
        feed = next(iter(self._feeds.values()))
        count = len(feed.topics)
        self._end(feed)
        return count

    def subscribers(self, group: GroupId, rows: Iterable[Row]) -> tuple[int, ...]:
        topics = self._topics[group]
        return tuple([len(topics[name].feeds) if name in topics else 0 for _, name, _ in rows])

    def relay(
        self, group: GroupId, batches: Sequence[Batch], notify: Callable[[ClientId, Relayed], None]
    ) -> Iterator[int]:
        """Notify the feeds that subscribe to any of the rows, one feed per step.

        Yields the cost of each step, where 1 is about one small notification. Subscriptions may
        change between steps.
        """
        by_topic: dict[str, list[tuple[int, Row]]] = {}
        for index, batch in enumerate(batches):
            self._totals.published += len(batch.rows)
            for row in batch.rows:
                by_topic.setdefault(row[1], []).append((index, row))
        feeds: dict[Feed, None] = {}
        for name, rows in by_topic.items():
            if (topic := self._topics[group].get(name)) is not None:
                topic.counts.published += len(rows)
                feeds |= topic.feeds
                yield len(rows) + len(topic.feeds) // FEEDS_PER_COST
        # Most feeds want everything, or else the same as the feed before them.
        names = sorted(by_topic)
        parts: Sequence[Batch] = [batch for batch in batches if batch.rows]
        for feed in feeds:
            wanted = sorted(feed.topics.keys() & by_topic.keys())
            if wanted != names:
                names = wanted
                parts = _select(batches, [one for name in names for one in by_topic[name]])
            began = feed.position
            has_room = began - feed.acknowledged < self.window_bytes
            if has_room:
                for publisher, size, own, keys in parts:
                    relayed = Relayed(group, feed.epoch, feed.position, size, publisher, own, keys)
                    notify(feed.client, relayed)
                    feed.position += size
            elif names:
                feed.position += 1  # The client sees a gap.
            for name in names:
                self._count(self._topics[group][name], len(by_topic[name]), delivered=has_room)
            yield FRAME_COST + len(names) + len(parts) + (feed.position - began) // BYTES_PER_COST

    def _count(self, topic: Topic, messages: int, *, delivered: bool) -> None:
        if delivered:
            topic.counts.delivered += messages
            self._totals.delivered += messages
        else:
            topic.counts.dropped += messages
            self._totals.dropped += messages

    def _all_topics(self) -> Iterator[tuple[str, Topic]]:
        return chain.from_iterable(topics.items() for topics in self._topics.values())

    def check(self) -> None:
        by_feed = sum([len(feed.topics) for feed in self._feeds.values()])
        by_topic = sum([len(topic.feeds) for _, topic in self._all_topics()])
        assert by_feed == by_topic == self._subscriptions

    def status(self) -> dict[str, Any]:
        listed = {
            name: {"subscribers": len(topic.feeds), **msgspec.structs.asdict(topic.counts)}
            for name, topic in islice(self._all_topics(), LISTED_MAX)
        }
        return {
            "subscriptions": self._subscriptions,
            **msgspec.structs.asdict(self._totals),
            "topics": listed,
        }


def _select(batches: Sequence[Batch], wanted: list[tuple[int, Row]]) -> list[Batch]:
    """Rebuild the batches from some of their rows, each given with the index of its batch."""
    by_batch: dict[int, list[Row]] = {}
    for index, row in sorted(wanted):
        by_batch.setdefault(index, []).append(row)
    return [
        Batch(
            batches[n].publisher,
            size_of(rows),
            tuple(rows),
            batches[n].keys and keys_of(rows, batches[n].keys),
        )
        for n, rows in by_batch.items()
    ]
