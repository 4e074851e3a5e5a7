"""Lists the topics that have subscribers, merged from the reports of all nodes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Literal

import msgspec

from ....protocols.users.rules import Rights
from ...admin.report import TopicCounts, Topics
from ...admin.status import Status
from ..routes.queries import view
from .listing import Listing, select


class TopicListing(Listing):
    sort: Literal["name", "subscribers", "published", "delivered", "dropped"] = "name"


class TopicRow(msgspec.Struct):
    """The counts restart with a new leader, and after a time without subscribers."""

    name: str
    subscribers: int
    published: int
    delivered: int
    dropped: int


class TopicPage(msgspec.Struct):
    """`incomplete` names the live nodes that did not respond, or have over 200 topics."""

    items: list[TopicRow]
    total: int
    incomplete: list[str]


class TopicViews:
    def __init__(self, status: Callable[[], Awaitable[Status]]) -> None:
        self._status = status

    @view("GET /api/topics")
    async def page(self, query: TopicListing, rights: Rights) -> TopicPage:
        """Search, sort and page the topics that have subscribers."""
        topics: dict[str, TopicCounts] = {}
        incomplete = []
        status = await self._status()
        for node, _, report in status.nodes:
            section = report.topic if report else Topics()
            topics |= section.topics
            listed = sum(topic.subscribers for topic in section.topics.values())
            if (report is None and node not in status.dead) or listed < section.subscriptions:
                incomplete.append(node)
        value = None if query.sort == "name" else lambda name: getattr(topics[name], query.sort)
        page, total = await select(list(topics), value, query, rights, "topic")
        rows = [TopicRow(name, **msgspec.structs.asdict(topics[name])) for name in page]
        return TopicPage(rows, total, incomplete)
