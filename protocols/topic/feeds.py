"""The feeds of the partitions that a node leads. They are not replicated."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

import msgspec

from ..errors import Code
from ..plugin import ClientId, Failure, GroupId
from .messages import FEED_S, WINDOW_BYTES, FeedState, Relayed, Row, UpdateFeed, size_of

FEED_TOPICS_MAX = 20_000
SUBSCRIPTIONS_MAX = 500_000
"""On one node. Each feed counts as one more."""

LISTED_MAX = 200
"""Topics that the status lists by name."""

ENDED = FeedState(0)
NO_ROOM = Failure(
    Code.NO_ROOM,
    f"a client may subscribe to {FEED_TOPICS_MAX} topics per partition, and a node holds "
    f"{SUBSCRIPTIONS_MAX} subscriptions; close some",
)


class Feed(msgspec.Struct, eq=False):
    group: GroupId
    client: ClientId
    epoch: int
    version: int = 0
    position: int = 0
    acknowledged: int = 0
    expires_at: float = 0.0
    topics: dict[str, None] = {}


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
        self._topics: dict[tuple[GroupId, str], Topic] = {}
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
        if not self._has_room(feed, update):
            return NO_ROOM
        feed = feed or self._open(group, term, client)
        feed.version = update.version
        feed.acknowledged = min(update.acknowledged, feed.position)
        feed.expires_at = now + FEED_S
        self._feeds.move_to_end((group, client))
        self._remove(feed, update.remove)
        self._add(feed, update.add)
        return FeedState(feed.epoch, feed.position)

    def _has_room(self, feed: Feed | None, update: UpdateFeed) -> bool:
        topics = {} if feed is None else feed.topics
        added = sum([name not in topics for name in update.add])
        total = self._subscriptions + len(self._feeds) + added + (feed is None)
        return len(topics) + added <= FEED_TOPICS_MAX and total <= SUBSCRIPTIONS_MAX

    def _open(self, group: GroupId, term: int, client: ClientId) -> Feed:
        self._opened += 1
        epoch = term << 32 | self._opened & 0xFFFF_FFFF
        feed = self._feeds[group, client] = Feed(group, client, epoch)
        return feed

    def _add(self, feed: Feed, names: Iterable[str]) -> None:
        for name in names:
            if name not in feed.topics:
                feed.topics[name] = None
                self._topics.setdefault((feed.group, name), Topic()).feeds[feed] = None
                self._subscriptions += 1

    def _remove(self, feed: Feed, names: Iterable[str]) -> None:
        for name in names:
            if name in feed.topics:
                del feed.topics[name]
                topic = self._topics[feed.group, name]
                del topic.feeds[feed]
                if not topic.feeds:
                    del self._topics[feed.group, name]
                self._subscriptions -= 1

    def _end(self, feed: Feed) -> None:
        self._remove(feed, list(feed.topics))
        del self._feeds[feed.group, feed.client]

    def end_group(self, group: GroupId) -> None:
        for feed in [feed for feed in self._feeds.values() if feed.group == group]:
            self._end(feed)

    def next_expiry(self) -> float | None:
        return next((feed.expires_at for feed in self._feeds.values()), None)

    def expire_first(self) -> int:
        """End the feed that expires next, and return its number of topics."""
        feed = next(iter(self._feeds.values()))
        count = len(feed.topics)
        self._end(feed)
        return count

    def subscribers(self, group: GroupId, name: str) -> int:
        topic = self._topics.get((group, name))
        return 0 if topic is None else len(topic.feeds)

    def relay(
        self, group: GroupId, publisher: bytes, rows: Sequence[Row]
    ) -> Iterator[tuple[ClientId, Relayed]]:
        """Yield a notification for each feed that subscribes to any of the rows, and has room."""
        self._totals.published += len(rows)
        by_topic: dict[str, list[Row]] = {}
        for row in rows:
            by_topic.setdefault(row[1], []).append(row)
        by_feed: dict[Feed, list[str]] = {}
        for name, own in by_topic.items():
            for feed in self._admit(group, name, len(own)):
                by_feed.setdefault(feed, []).append(name)
        batches: dict[tuple[str, ...], tuple[tuple[Row, ...], int]] = {}
        for feed, names in by_feed.items():
            key = tuple(names)
            if key not in batches:  # Feeds with the same topics share the work.
                merged = tuple(sorted([row for name in names for row in by_topic[name]]))
                batches[key] = (merged, size_of(merged))
            wanted, size = batches[key]
            yield feed.client, Relayed(group, feed.epoch, feed.position, size, publisher, wanted)
            feed.position += size

    def _admit(self, group: GroupId, name: str, count: int) -> list[Feed]:
        """Return the topic's feeds that have room, and count `count` messages for it."""
        topic = self._topics.get((group, name))
        if topic is None:
            return []
        admitted = []
        for feed in topic.feeds:
            if feed.position - feed.acknowledged < self.window_bytes:
                admitted.append(feed)
            else:
                feed.position += 1  # The client sees a gap.
        topic.counts.published += count
        for counts in (topic.counts, self._totals):
            counts.delivered += count * len(admitted)
            counts.dropped += count * (len(topic.feeds) - len(admitted))
        return admitted

    def check(self) -> None:
        by_feed = sum([len(feed.topics) for feed in self._feeds.values()])
        by_topic = sum([len(topic.feeds) for topic in self._topics.values()])
        assert by_feed == by_topic == self._subscriptions

    def status(self) -> dict[str, Any]:
        listed = {
            name: {"subscribers": len(topic.feeds), **msgspec.structs.asdict(topic.counts)}
            for (_, name), topic in islice(self._topics.items(), LISTED_MAX)
        }
        return {
            "subscriptions": self._subscriptions,
            **msgspec.structs.asdict(self._totals),
            "topics": listed,
        }
