"""Reads at a node are bounded in response size and waiting time."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.mesi.cacher import Cacher
from coterie.protocols.mesi.eviction import FOREVER, Lease, Line
from coterie.protocols.mesi.messages import SHARED, Entries, Entry, Read, ReadMany
from coterie.protocols.mesi.plugin import READ_TIMEOUT_S, MesiPlugin
from coterie.protocols.mesi.replies import Replies
from coterie.protocols.plugin import ANSWERS_BYTES, CONTROL, Failure, Query, Request, Result

MIB = 1 << 20
READS = 100


class Port:
    """Of a node that only answers."""

    node = "n1"

    def __init__(self) -> None:
        self.random = random.Random(1)
        self.answered: dict[int, Result] = {}

    def now(self) -> float:
        return 1.0

    clock = now

    def reply(self, request: Request, results: Sequence[Result]) -> None:
        self.answered.update(zip(request.sequences, results, strict=True))


def request(*queries: Query) -> Request:
    return Request("mesi", 1, 0, CONTROL, 0, 0, list(range(len(queries))), queries)


def check(answered: dict[int, Result]) -> None:
    """As many as fit have their values, and the rest is asked again."""
    results: list[Any] = [answered[number] for number in range(READS)]
    fit = [result for result in results if not isinstance(result, Failure)]
    assert results[: len(fit)] == fit and len(fit) == ANSWERS_BYTES // MIB
    assert {result.code for result in results[len(fit) :]} == {Code.BUSY}


@pytest.mark.parametrize("query", [Read("c", "k"), ReadMany("c", ("k",))])
def test_hits_of_one_frame_are_answered_as_far_as_they_fit(query: Query) -> None:
    plugin, port = MesiPlugin(), Port()
    plugin.start(port)  # type: ignore[arg-type]
    lease = Lease(1, 1, 1, FOREVER)
    plugin.lru.put(("c", "k"), Line(bytes(MIB), 1, 1, SHARED, lease, FOREVER, FOREVER))
    plugin.on_request(request(*[query] * READS))
    check(port.answered)
    assert isinstance(port.answered[0], Entry | Entries)


def test_delayed_responses_are_bounded_per_frame() -> None:
    replies, port, asked = Replies(), Port(), request(*[Read("c", "k")] * READS)
    for position in range(READS):
        replies.add(asked, position, Entry(1, bytes(MIB)))
    replies.flush(port)  # type: ignore[arg-type]
    check(port.answered)


def test_a_read_before_the_partitions_are_known_is_refused_in_time() -> None:
    """Nothing is sent for it, so nothing but the reader's patience ends it."""

    class Alone(Port):
        seconds = 1.0

        def now(self) -> float:
            return self.seconds

        clock = now

        def partitions(self) -> int:
            return 0

    plugin, port = MesiPlugin(), Alone()
    plugin.start(port)  # type: ignore[arg-type]
    plugin.on_request(request(Read("c", "k")))
    plugin.flush()
    assert not port.answered and plugin.deadline() == port.seconds + READ_TIMEOUT_S
    port.seconds += READ_TIMEOUT_S
    plugin.on_deadline()
    plugin.flush()
    [refused] = port.answered.values()
    assert isinstance(refused, Failure) and refused.code is Code.BUSY
    assert plugin.deadline() is None


def test_timeout_scans_slow_down_with_many_fetches() -> None:
    cacher, now = Cacher("x", lambda: 0.0, lambda name: 1, 2.0), 0.0
    for number in range(5_000):
        cacher.read(("c", str(number)), number, now)
        if number % 50 == 0:
            cacher.flush(now)
            now += 0.001
    looks, end = 0, now + 1.0
    while now < end:
        now = max(now + 0.001, cacher.deadline() or 0.0)
        cacher.on_deadline(now)
        cacher.flush(now)
        looks += 1
    assert looks < 20
