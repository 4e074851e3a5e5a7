"""The topic plugin: the leader of a topic's partition relays messages to its subscribers.

It confirms its leadership before it relays or subscribes. A deposed leader could otherwise accept
a message that the subscribers at its successor never miss. A feed ends with its leader's term, and
its client then knows that it may have missed messages.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Literal

from msgspec.structs import replace

from ..access import AccessPolicy, Deny, listing
from ..checking import BAD_NAME, is_valid_name
from ..errors import Code
from ..metrics import Metric, counter, gauge
from ..plugin import ClientId, Failure, GroupId, Message, NodeId, Port, Replicated, Request
from .feeds import NODE_FULL, SMALL_FEED_TOPICS, Feeds
from .messages import (
    BATCH_BYTES_MAX,
    BODY_BYTES_MAX,
    ITEMS_MAX,
    MESSAGES,
    PLUGIN,
    Publish,
    Relayed,
    UpdateFeed,
    keys_of,
    size_of,
)
from .relay import Allowance, Relay, RelayLimits

RETURN_S = 0.2
"""A new leader relays nothing for this long, so that subscribers return before publishers."""

EXPIRIES_PER_TURN = 1_000

_NOT_YET = Failure(Code.BUSY, "the partition's new leader waits for its subscribers; retry")
_TOO_LARGE = Failure(
    Code.TOO_LARGE,
    f"a message has at most {BODY_BYTES_MAX} bytes, and a request {ITEMS_MAX} items and "
    f"{BATCH_BYTES_MAX} bytes",
)


BLOCKED_POLL_S = 0.005
"""How often the relay looks whether full sockets take output again."""


class TopicPlugin(Replicated):
    name = PLUGIN
    follows_cluster_version = True
    messages: Sequence[type[Message]] = MESSAGES
    node_full = NODE_FULL
    placement: Literal["control", "partitioned"] = "partitioned"

    def __init__(self, allowance: Allowance) -> None:
        self.access_policy = AccessPolicy("topic", status=listing("topics"), trim=self._trim)
        self.feeds = Feeds()
        self.limits = RelayLimits()
        self._allowance = allowance
        self.can_send: Callable[[], bool] = lambda: True
        """Whether the node's sockets take a large notification. The server replaces it."""
        self._led: dict[GroupId, tuple[int, float]] = {}
        """The term of each group that this node leads, and when that began."""

    def start(self, port: Port) -> None:
        super().start(port)
        self._relay = Relay(port, self.feeds, self.limits, self._allowance, lambda: self.can_send())

    def machine(self, group: GroupId) -> None:
        return None

    def adds_state(self, request: Request, update: UpdateFeed) -> bool:
        return bool(update.add)

    def is_small_user(self, request: Request, update: UpdateFeed) -> bool:
        held = self.feeds.topics_of(request.group, request.client)
        return held + len(update.add) <= SMALL_FEED_TOPICS

    def on_request(self, request: Request) -> None:
        operations = request.operations
        failure = self.misplaced(request) or next(filter(None, map(_check, operations)), None)
        if failure is not None:
            self.on_failed(request.group, request, failure)
        elif self._leads(request.group) and all(map(_only_renews, operations)):
            self.on_read(request.group, request)  # An idle group goes on hibernating.
        else:
            self.port.read(request.group, request)

    def _leads(self, group: GroupId) -> bool:
        return group in self._led and self.port.leader(group)[0] == self.port.node

    def on_read(self, group: GroupId, token: Any) -> None:
        now = self.port.now()
        term, since = self._led[group]
        for sequence, query in zip(token.sequences, token.operations, strict=True):
            # Each query gets its own response, so that a renewal does not wait for a publish.
            request = replace(token, sequences=[sequence], operations=[query])
            if isinstance(query, UpdateFeed):
                self.port.reply(request, [self.feeds.update(group, term, token.client, query, now)])
            elif now < since + RETURN_S:
                self.port.reply(request, [_NOT_YET])
            else:
                self._relay.add(request, query.rows, query.keys)

    def on_leader(self, group: GroupId, leader: NodeId | None, term: int) -> None:
        if self._led.pop(group, None) is not None:
            self._relay.end_group(group)
            self.feeds.end_group(group)
        if leader == self.port.node:
            self._led[group] = (term, self.port.now())

    def flush(self) -> None:
        self._relay.begin_turn()

    def deadline(self) -> float | None:
        if not self._relay.has_work:
            return self.feeds.next_expiry()
        return self.port.now() + (BLOCKED_POLL_S if self._relay.is_blocked else 0.0)

    def on_deadline(self) -> None:
        work = 0
        while work < EXPIRIES_PER_TURN:
            expires_at = self.feeds.next_expiry()
            if expires_at is None or expires_at > self.port.now():
                return
            work += 1 + self.feeds.expire_first()

    def is_idle(self) -> bool:
        return True

    def check(self) -> None:
        self.feeds.check()
        self._relay.check()

    def status(self) -> dict[str, Any]:
        return self.feeds.status()

    @staticmethod
    def metrics_of(report: Mapping[str, Any]) -> Iterator[Metric]:
        """The node's totals, and the topics that it lists by name."""
        topics = report["topics"]
        text = "Subscriptions at this node, one per client and topic."
        yield gauge("topic_subscriptions", text, report["subscriptions"])
        subscribers = {name: topic["subscribers"] for name, topic in topics.items()}
        yield gauge(
            "topics_subscribers", "Clients that subscribe to a topic.", subscribers, "topic"
        )
        for key, text in (
            ("published", "Messages published."),
            ("delivered", "Messages relayed, once per subscribing client."),
            ("dropped", "Messages not relayed to a client that was too far behind."),
        ):
            yield counter(f"topic_{key}", text, report[key])
            yield counter(
                f"topics_{key}", text, {n: one[key] for n, one in topics.items()}, "topic"
            )

    def _trim(
        self, client: ClientId, relayed: Relayed, denied: Collection[str], deny: Deny
    ) -> Relayed:
        """A subscription can outlast its rule. The feed's next renewal tells the client."""
        for name in denied:
            self.feeds.deny(relayed.group, client, name, partial(deny, UpdateFeed, name))
        rows = tuple(row for row in relayed.rows if row[1] not in denied)
        return replace(relayed, rows=rows, keys=keys_of(rows, relayed.keys))


def _only_renews(query: object) -> bool:
    return isinstance(query, UpdateFeed) and not query.add


def _check(query: object) -> Failure | None:
    if isinstance(query, Publish):
        names: Sequence[str] = [topic for _, topic, _ in query.rows]
        largest = max([len(body) for _, _, body in query.rows], default=0)
        if largest > BODY_BYTES_MAX or size_of(query.rows) > BATCH_BYTES_MAX:
            return _TOO_LARGE
    elif isinstance(query, UpdateFeed):
        names = query.add + query.remove
    else:
        return Failure(Code.MALFORMED, "requests to topics cannot be cancelled")
    if len(names) > ITEMS_MAX:
        return _TOO_LARGE
    return None if all(map(is_valid_name, names)) else BAD_NAME
