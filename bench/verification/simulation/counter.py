"""Replicated counter plugins, with which the simulator checks exactly-once execution."""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from typing import Any, Literal

from ....protocols.errors import Code
from ....protocols.plugin import (
    Failure,
    Message,
    Moment,
    Operation,
    Query,
    Replicated,
    Result,
    StateMachine,
)


class Add(Operation, frozen=True, tag=0):
    amount: int


class Get(Query, frozen=True, tag=1):
    pass


class Value(Result, frozen=True, tag=2):
    total: int


class AddHere(Operation, frozen=True, tag=0):
    amount: int


class GetHere(Query, frozen=True, tag=1):
    pass


class ValueHere(Result, frozen=True, tag=2):
    total: int


class Visit(Operation, frozen=True, tag=0):
    amount: int


class Visits(Result, frozen=True, tag=1):
    total: int


class CounterMachine(StateMachine):
    def __init__(self, value: type[Value | ValueHere | Visits]) -> None:
        self.total = 0
        self._value = value

    def apply(self, moment: Moment, operation: Any) -> Result:
        if type(operation) is Visit and not operation.amount:
            return Failure(Code.MALFORMED, "nothing to add")
        self.total += operation.amount
        return self._value(self.total)

    def query(self, moment: Moment, query: Any) -> Result:
        return self._value(self.total)

    def snapshot(self) -> Iterable[bytes]:
        return [self.total.to_bytes(16, "big")]

    def restore(self, chunk: bytes) -> None:
        self.total = int.from_bytes(chunk, "big")

    def size(self) -> int:
        return 1

    def check(self) -> None:
        assert self.total >= 0


class Counter(Replicated):
    name = "counter"
    messages: Sequence[type[Message]] = (Add, Get, Value)

    def machine(self, group: int) -> CounterMachine:
        return CounterMachine(Value)


class Tally(Replicated):
    """One counter per partition."""

    name = "tally"
    placement: Literal["control", "partitioned"] = "partitioned"
    messages: Sequence[type[Message]] = (AddHere, GetHere, ValueHere)

    def machine(self, group: int) -> CounterMachine:
        return CounterMachine(ValueHere)


class Visitor(Tally):
    """It comes and goes while the cluster runs."""

    name = "visitor"
    __fingerprint__ = b"first"
    messages: Sequence[type[Message]] = (Visit, Visits)

    def machine(self, group: int) -> CounterMachine:
        return CounterMachine(Visits)


class TidiedVisitor(Visitor):
    __fingerprint__ = b"tidied"


class FaultyMachine(CounterMachine):
    def apply(self, moment: Moment, operation: Any) -> Result:
        """It half applies an amount of 1, and miscounts any other."""
        result = super().apply(moment, operation)
        self.total += 100
        if operation.amount == 1:
            raise OverflowError
        return result


class FaultyVisitor(Visitor):
    __fingerprint__ = b"faulty"

    def machine(self, group: int) -> CounterMachine:
        return FaultyMachine(Visits)


_MACHINE_METHODS = (
    "apply", "query", "cancel", "end_session", "wait_state", "snapshot", "restore", "restored",
    "size", "attach", "deadlines_pending", "footprint", "next_internal", "release",
)  # fmt: skip
_PLUGIN_METHODS = (
    "start", "machine", "on_request", "on_applied", "on_failed", "on_leader", "deadline",
    "on_deadline", "flush", "status", "is_idle", "request_fan_out",
)  # fmt: skip


def unruly_visitor(source: random.Random) -> type[Visitor]:
    """Some of its methods raise, always or now and then. Its replicas may differ."""
    noise = source.choice((0.0, 0.1, 1.0))

    class Noisy(CounterMachine):
        def apply(self, moment: Moment, operation: Any) -> Result:
            moment.number += 1
            self.total += source.randrange(9) if source.random() < noise else 0
            if source.random() < noise:
                return Failure(Code.MALFORMED, str(source.random()))
            return super().apply(moment, operation)

        def size(self) -> int:
            return self.total * 100

    class Unruly(Visitor):
        placement = source.choice(("control", "partitioned"))
        __fingerprint__ = source.choice((b"", b"unruly"))

        def machine(self, group: int) -> CounterMachine:
            return Noisy(Visits)

    def failing(method: Any, share: float) -> Any:
        def call(*arguments: Any) -> Any:
            result = method(*arguments) if method else None
            if source.random() < share:
                raise source.choice((KeyError, MemoryError, SystemExit))
            return result

        return call

    for kind, names in ((Noisy, _MACHINE_METHODS), (Unruly, _PLUGIN_METHODS)):
        for name in source.sample(names, source.choice((0, 1, 4))):
            setattr(kind, name, failing(getattr(kind, name, None), source.choice((0.1, 0.5, 1.0))))
    return Unruly
