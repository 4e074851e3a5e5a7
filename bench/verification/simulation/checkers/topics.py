"""Checks that subscriptions get no message twice or out of order, and report every gap."""

from __future__ import annotations

import itertools
import math
from dataclasses import dataclass, field
from typing import NamedTuple

from ..violation import Violation
from .base import Checker


@dataclass(eq=False)
class Publication:
    """`began` and `confirmed` are ticks of the checker."""

    client: str
    topic: str
    began: int
    confirmed: float = math.inf
    refused: bool = False

    @property
    def body(self) -> bytes:
        return b"%d" % self.began

    def precedes(self, other: Publication) -> bool:
        same_client = self.client == other.client and self.began < other.began
        return same_client or self.confirmed < other.began


class Receipt(NamedTuple):
    publication: Publication
    missed: bool
    tick: int


@dataclass
class Listener:
    """One subscription, from when it became active."""

    client: str
    topic: str
    since: int
    receipts: list[Receipt] = field(default_factory=list)
    last: dict[str, int] = field(default_factory=dict)
    """When each publisher's last received message began."""


class TopicChecker(Checker):
    def __init__(self) -> None:
        self._ticks = itertools.count(1)
        self._publications: dict[bytes, Publication] = {}
        self._listeners: list[Listener] = []

    def publishing(self, client: str, topic: str) -> Publication:
        publication = Publication(client, topic, next(self._ticks))
        self._publications[publication.body] = publication
        return publication

    def published(self, publication: Publication) -> None:
        publication.confirmed = next(self._ticks)

    def subscribed(self, client: str, topic: str) -> Listener:
        self._listeners.append(Listener(client, topic, next(self._ticks)))
        return self._listeners[-1]

    def received(self, listener: Listener, body: bytes, missed: bool) -> Publication:
        publication = self._publications.get(body)
        if publication is None or publication.topic != listener.topic:
            raise Violation(f"{listener.client} got {body!r}, which is not of {listener.topic!r}")
        if publication.began <= listener.last.get(publication.client, 0):
            raise Violation(f"{listener.client} got {publication} twice or out of order")
        listener.last[publication.client] = publication.began
        listener.receipts.append(Receipt(publication, missed, next(self._ticks)))
        return publication

    def verify(self) -> None:
        for listener in self._listeners:
            received = {receipt.publication for receipt in listener.receipts}
            for publication in self._publications.values():
                if publication in received:
                    if publication.refused:
                        raise Violation(f"{listener.client} got {publication}, which was refused")
                elif publication.topic == listener.topic:
                    _check_gap(listener, publication)


def _check_gap(listener: Listener, lost: Publication) -> None:
    """A flag must come after `lost` began, and no later than the first message that follows it."""
    if lost.began < listener.since or lost.confirmed == math.inf:
        return
    for receipt in listener.receipts:
        if receipt.missed and receipt.tick > lost.began:
            return
        if lost.precedes(receipt.publication):
            raise Violation(f"{listener.client} missed {lost}, and got {receipt} without a flag")
