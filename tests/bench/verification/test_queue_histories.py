"""The checker of queues: each broken promise is caught by name, and what is allowed passes."""

from __future__ import annotations

import random
from typing import Any

import msgspec
import pytest

from coterie.bench.verification.histories.history import Record
from coterie.bench.verification.histories.queues import QueueVerdict, check_queue

from support.histories import NEVER, op


def put(body: str, invoked: int, returned: int | None, id: Any = None, **more: Any) -> Record:
    process = more.pop("process", "p")
    return op(process, invoked, returned, "put", id, body=body, **more)


def refused(body: str, invoked: int, returned: int) -> Record:
    return op("p", invoked, returned, "put", body=body, outcome="refused")


def got(
    body: str, invoked: int, returned: int, token: int, deliveries: int = 1, id: Any = None
) -> Record:
    reported = {"body": body, "token": token, "deliveries": deliveries}
    return op("c", invoked, returned, "get", reported if id is None else {**reported, "id": id})


def prefetched(body: str, invoked: int, returned: int, token: int, deliveries: int) -> Record:
    reported = {"body": body, "token": token, "deliveries": deliveries, "prefetched": True}
    return op("c", invoked, returned, "get", reported)


def ack(body: str, token: int, invoked: int, returned: int | None, **more: Any) -> Record:
    return op("c", invoked, returned, "ack", True, body=body, token=token, **more)


def left(*bodies: str) -> Record:
    return op("end", 1000, 1001, "remaining", list(bodies))


CLEAN = {
    "put, delivered, done": [put("a", 0, 1, "7"), got("a", 2, 3, 10, id="7"), ack("a", 10, 4, 5)],
    "delivered again, for nobody acknowledged it": [
        put("a", 0, 1), got("a", 2, 3, 10), got("a", 50, 51, 20, 2), ack("a", 20, 52, 53),
    ],
    "an ack that came too late": [
        put("a", 0, 1), got("a", 2, 3, 10), got("a", 50, 51, 20, 2),
        ack("a", 10, 52, 53, outcome="refused"), ack("a", 20, 54, 55),
    ],
    "an earlier lease, handed to a program that slept": [
        put("a", 0, 1), got("a", 2, 3, 20, 2), ack("a", 20, 4, 5), got("a", 6, 7, 10, 1),
    ],
    "an earlier lease that expired in a prefetch buffer": [
        put("a", 0, 1), got("a", 2, 3, 20), ack("a", 20, 4, 5), prefetched("a", 6, 7, 10, 1),
    ],
    "an ack nobody knows of": [put("a", 0, 1), got("a", 2, 3, 10), ack("a", 10, 4, NEVER)],
    "an unknown ack, then again": [
        put("a", 0, 1), got("a", 2, 3, 10), ack("a", 10, 4, NEVER),
        got("a", 50, 51, 20, 2), left("a"),
    ],
    "an unknown put that was done": [put("a", 0, NEVER), got("a", 2, 3, 10), ack("a", 10, 4, 5)],
    "an unknown put that was not": [put("a", 0, NEVER)],
    "a refused put": [refused("a", 0, 1)],
    "still there": [put("a", 0, 1), put("b", 2, 3), left("a", "b")],
    "an empty queue": [op("c", 0, 1, "get", None)],
    "two puts at once": [
        put("a", 0, 9), put("b", 1, 8), got("b", 20, 21, 10), got("a", 22, 23, 11), left("a", "b"),
    ],
    "the earlier one was seen at its second delivery only": [
        put("a", 0, 1, group="g"), put("b", 2, 3, group="g"), got("b", 20, 21, 12),
        got("a", 22, 23, 14, 2), left("a", "b"),
    ],
    "another priority overtakes": [
        put("a", 0, 1, group="g"), put("b", 2, 3, group="g", priority=1), got("b", 20, 21, 12),
        got("a", 22, 23, 14), left("a", "b"),
    ],
}  # fmt: skip
BAD = {
    "lost": [
        [put("a", 0, 1)],
        [put("a", 0, 1), got("a", 2, 3, 10), left()],
        [put("a", 0, 1), got("a", 2, 3, 10), ack("a", 10, 4, 5, outcome="refused")],
    ],
    "invented": [
        [got("a", 2, 3, 10), ack("a", 10, 4, 5)],
        [got("a", 0, 1, 10), put("a", 2, 3), left("a")],
        [left("a")],
    ],
    "refused, delivered": [
        [refused("a", 0, 1), got("a", 2, 3, 10)],
        [refused("a", 0, 1), left("a")],
    ],
    "stored twice": [
        [put("a", 0, 1, "7"), got("a", 2, 3, 10, id="8"), left("a")],
        [put("a", 0, NEVER), got("a", 2, 3, 10, id="7"), got("a", 4, 5, 11, id="8"), left("a")],
    ],
    "done, delivered": [
        [put("a", 0, 1), got("a", 2, 3, 10), ack("a", 10, 4, 5), got("a", 6, 7, 9, 1)],
        [put("a", 0, 1), got("a", 2, 3, 10), ack("a", 10, 4, 5), prefetched("a", 6, 7, 9, 2)],
        [put("a", 0, 1), got("a", 2, 3, 10), ack("a", 10, 4, 5), prefetched("a", 6, 7, 11, 1)],
        [put("a", 0, 1), got("a", 2, 3, 10), ack("a", 10, 4, 5), got("a", 6, 7, 9, 2)],
        [put("a", 0, 1), got("a", 2, 9, 12, 2), got("a", 2, 3, 10), ack("a", 10, 4, 5)],
        [put("a", 0, 1), got("a", 2, 3, 10), ack("a", 10, 4, 5), left("a")],
    ],
    "order": [
        [
            put("a", 0, 1, group="g"), put("b", 2, 3, group="g"), got("b", 20, 21, 12),
            got("a", 22, 23, 14), left("a", "b"),
        ],
        [
            put("a", 0, 1, group="g"), put("b", 0, 9, group="g"), put("c", 2, 3, group="g"),
            got("c", 20, 21, 12), got("b", 22, 23, 13), got("a", 24, 25, 14), left("a", "b", "c"),
        ],
    ],
}  # fmt: skip


def kinds(verdict: QueueVerdict) -> set[str]:
    return {violation.kind for violation in verdict.violations}


@pytest.mark.parametrize("name", CLEAN)
def test_valid_histories_pass(name: str) -> None:
    assert check_queue(CLEAN[name], order="all").violations == []


@pytest.mark.parametrize(("kind", "records"), [(k, h) for k, hs in BAD.items() for h in hs])
def test_a_broken_promise_is_caught(kind: str, records: list[Record]) -> None:
    verdict = check_queue(records)
    assert kinds(verdict) == {kind}
    for violation in verdict.violations:
        assert all(record in records for record in violation.records)


def test_without_groups_the_order_is_counted() -> None:
    records = [
        put("a", 0, 1), put("b", 2, 3), got("b", 20, 21, 12), got("a", 22, 23, 14), left("a", "b"),
    ]  # fmt: skip
    assert check_queue(records).violations == []
    assert check_queue(records).out_of_order == 1
    assert kinds(check_queue(records, order="all")) == {"order"}
    assert check_queue(records, order="none").violations == []


def test_a_message_in_an_undrained_queue_is_not_lost() -> None:
    assert check_queue([put("a", 0, 1)], drained=False).violations == []


def test_bodies_are_put_once() -> None:
    with pytest.raises(ValueError, match="put twice"):
        check_queue([put("a", 0, 1), put("a", 2, 3)])


def test_the_verdict_counts_puts_and_deliveries() -> None:
    verdict = check_queue(CLEAN["an ack that came too late"] + [refused("x", 0, 1)])
    assert (verdict.put, verdict.refused, verdict.unknown) == (1, 1, 0)
    assert (verdict.delivered, verdict.redelivered, verdict.acknowledged) == (2, 1, 1)


class Queue:
    """A queue used by one at a time, with consumers that die."""

    def __init__(self, source: random.Random) -> None:
        self.source = source
        self.time = 0
        self.token = 0
        self.ready: list[str] = []
        self.counts: dict[str, int] = {}
        self.records: list[Record] = []

    def window(self) -> dict[str, int]:
        self.time += 10
        return {"invoked": self.time, "returned": self.time + 5}

    def put(self, body: str) -> None:
        if self.source.random() < 0.1:
            self.records.append(refused(body, **self.window()))
            return
        self.ready.append(body)
        self.counts[body] = 0
        window = self.window()
        if self.source.random() < 0.1:
            self.records.append(put(body, window["invoked"], NEVER))
        else:
            self.records.append(put(body, **window, id=body, group="g"))

    def get(self) -> None:
        if not self.ready:
            self.records.append(op("c", **self.window(), action="get"))
            return
        body = self.ready[0]
        self.token += 1
        self.counts[body] += 1
        if self.source.random() < 0.1:
            return  # it was lost on the way
        self.records.append(
            got(body, **self.window(), token=self.token, deliveries=self.counts[body], id=body)
        )
        if self.source.random() < 0.8:
            self.ready.pop(0)
            window = self.window()
            unknown = self.source.random() < 0.1
            returned = NEVER if unknown else window["returned"]
            self.records.append(ack(body, self.token, window["invoked"], returned))


def drawn(seed: int) -> list[Record]:
    source = random.Random(seed)
    queue = Queue(source)
    for number in range(60):
        queue.put(f"m{number}")
        for _ in range(source.randrange(3)):
            queue.get()
    return [*queue.records, op("end", queue.time + 10, queue.time + 11, "remaining", queue.ready)]


@pytest.mark.parametrize("seed", range(20))
def test_a_real_queue_passes(seed: int) -> None:
    assert check_queue(drawn(seed), order="all").violations == []


@pytest.mark.parametrize("seed", range(20))
def test_a_real_queue_altered_is_caught(seed: int) -> None:
    """One message that was put and is there still is forgotten; one that is done comes again."""
    records = drawn(seed)
    end = records[-1]
    sure = {r.arguments["body"] for r in records if r.action == "put" and r.outcome == "done"}
    done = [r for r in records if r.action == "ack" and r.outcome == "done"]
    assert isinstance(end.result, list)
    acknowledged = {r.arguments["body"] for r in records if r.action == "ack"}
    forgotten = next((b for b in end.result if b in sure and b not in acknowledged), None)
    if forgotten is not None:
        kept = [body for body in end.result if body != forgotten]
        altered = [*records[:-1], msgspec.structs.replace(end, result=kept)]
        assert kinds(check_queue(altered)) == {"lost"}
    again = got(str(done[0].arguments["body"]), end.invoked - 5, end.invoked - 4, 999, 2)
    assert kinds(check_queue([*records, again])) == {"done, delivered"}
