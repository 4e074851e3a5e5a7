"""Checks keys and cancellations in a queue's history, beside `queues.py`. The violations are:

- cancelled twice: two calls counted the same message.
- cancelled, started: a message started after a call had counted it as cancelled.
- cancelled, kept: such a message was acknowledged, or is there at the end.
- wrong key: a put returned the id of a message that it may not join.
- joined too late: a put joined a message that was finished by a run which began before that put.

Records: a `put` may have "job_key" and "replaces". `cancel` takes {"body"} for a message that it
names by id, or {"job_key"}, and returns its count.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from .history import Record, Value
from .queues import QueueVerdict


class JobEdits:
    """The records of one queue. `remaining` are the bodies that are there at the end."""

    def __init__(self, records: Sequence[Record], remaining: Sequence[Value]) -> None:
        possible = [record for record in records if record.outcome != "refused"]
        done = [record for record in records if record.outcome == "done"]
        self._remaining = remaining
        self._keyed = [
            one for one in possible if one.action == "put" and "job_key" in one.arguments
        ]
        self._cancels = [one for one in possible if one.action == "cancel" and one.result != 0]
        self._acks = [record for record in possible if record.action == "ack"]
        self._gets = [(one, cast(Any, one.result)) for one in done if one.action == "get"]

    def check(self) -> QueueVerdict:
        verdict = QueueVerdict()
        self._check_cancels(verdict)
        self._check_keys(verdict)
        return verdict

    def _check_cancels(self, verdict: QueueVerdict) -> None:
        counted: dict[Value, Record] = {}
        for cancel in self._cancels:
            if cancel.outcome == "done" and (body := cancel.arguments.get("body")):
                if counted.setdefault(body, cancel) is not cancel:
                    verdict.add("cancelled twice", f"{body!r} was counted twice", cancel)
                if body in self._remaining:
                    verdict.add("cancelled, kept", f"{body!r} is there at the end", cancel)
        for get, got in self._gets:
            if got["body"] in counted and get.invoked > cast(int, counted[got["body"]].until):
                verdict.add("cancelled, started", f"{get.process} started {got}", get)
        for ack in self._acks:
            if ack.outcome == "done" and (body := ack.arguments["body"]) in counted:
                verdict.add("cancelled, kept", f"{body!r} was acknowledged", ack)

    def _check_keys(self, verdict: QueueVerdict) -> None:
        keys = {put.arguments["body"]: put.arguments["job_key"] for put in self._keyed}
        bodies = {got["id"]: got["body"] for _, got in self._gets}
        starts = {got["token"]: get for get, got in self._gets}
        acks = {ack.arguments["body"]: ack for ack in self._acks if ack.outcome == "done"}
        for put in self._keyed:
            own = put.arguments["body"]
            if (body := bodies.get(put.result, own)) == own:
                continue
            if put.arguments["replaces"] or keys.get(body) != put.arguments["job_key"]:
                verdict.add("wrong key", f"the put of {own!r} returned the id of {body!r}", put)
            elif body in acks and starts[acks[body].arguments["token"]].invoked < put.invoked:
                verdict.add("joined too late", f"{body!r} ran before {own!r} joined it", put)

    def excused(self) -> list[Value]:
        """The bodies that may have been cancelled or replaced, or have joined another message."""
        gone = [cancel for cancel in self._cancels if "body" in cancel.arguments]
        gone += filter(self._may_be_gone, self._keyed)
        return [record.arguments["body"] for record in gone]

    def _may_be_gone(self, put: Record) -> bool:
        for other in (*self._keyed, *self._cancels):
            if other is put or other.arguments.get("job_key") != put.arguments["job_key"]:
                continue
            removes = other.action == "cancel" or other.arguments["replaces"]
            if removes and (other.until is None or other.until >= put.invoked):
                return True
            may_be_same = other.action == "put" and other.result in (None, put.result)
            if may_be_same and not put.arguments["replaces"] and _may_precede(other, put):
                return True
        return False


def _may_precede(one: Record, other: Record) -> bool:
    return other.until is None or one.invoked <= other.until
