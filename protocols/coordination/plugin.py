"""The coordination plugin: validates requests, continues large wake-ups, and parks long-polling
election queries at the leader."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, ClassVar

from ..access import AccessPolicy
from ..checking import Checks, ValidatingPlugin, is_valid_name, refuse_name
from ..common.long_polls import LongPolls
from ..errors import Code
from ..limits import catalog
from ..limits.catalog import Use
from ..metrics import Metric, described
from ..plugin import CONTROL, Failure, GroupId, Message, Request
from . import memory
from .messages import (
    MESSAGES,
    VALUE_BYTES_MAX,
    AcquirePermit,
    BreakBarrier,
    Campaign,
    CheckFence,
    ClearEvent,
    DeleteFence,
    DeleteFences,
    ElectionState,
    InspectElection,
    NotifyCondition,
    ReleasePermits,
    ResetBarrier,
    Resign,
    ResumeWaking,
    SetEvent,
    WaitBarrier,
    WaitCondition,
    WaitEvent,
)
from .names import PRIMITIVES_FULL
from .primitives import DURABLE_EVENTS_FULL
from .table import FENCES_FULL, CoordinationTable

VALUE_MAX = 2**31 - 1
"""Permits of a semaphore."""

COUNT_MAX = 1_000
"""Permits released by one request."""

PARTIES_MAX = 1_000
TOKEN_MAX = 2**63 - 1

STEPS_MAX = 8
"""`ResumeWaking` commands per entry; each wakes up to 1,000 waits."""

_BAD_VALUE = Failure(Code.MALFORMED, f"a semaphore has from 0 to {VALUE_MAX} permits")
_BAD_COUNT = Failure(Code.MALFORMED, f"release 1 to {COUNT_MAX} permits at once")
_BAD_PARTIES = Failure(Code.MALFORMED, f"a barrier has 1 to {PARTIES_MAX} parties")
_BAD_NUMBER = Failure(Code.MALFORMED, "count must not be negative")
_BAD_TOKEN = Failure(Code.MALFORMED, "a token must be a positive 63-bit integer")
_TOO_LARGE = Failure(Code.TOO_LARGE, f"a candidate's value has at most {VALUE_BYTES_MAX} bytes")


def _within(field: str, least: int, most: int, failure: Failure) -> Callable[[Any], Failure | None]:
    """Build a validator for the name and one numeric field."""

    def check(operation: Any) -> Failure | None:
        if not least <= getattr(operation, field) <= most:
            return failure
        return refuse_name(operation)

    return check


_check_value = _within("value", least=0, most=VALUE_MAX, failure=_BAD_VALUE)
_check_parties = _within("parties", least=1, most=PARTIES_MAX, failure=_BAD_PARTIES)


def _check_release(operation: ReleasePermits) -> Failure | None:
    if not 1 <= operation.count <= COUNT_MAX or len(operation.permits or ()) > operation.count:
        return _BAD_COUNT
    return _check_value(operation)


def _check_campaign(operation: Campaign) -> Failure | None:
    return _TOO_LARGE if len(operation.value) > VALUE_BYTES_MAX else refuse_name(operation)


class CoordinationPlugin(ValidatingPlugin):
    """Serves the requests in `messages.py`."""

    name = "coordination"
    version = 1
    access_policy = AccessPolicy("lock")
    messages: Sequence[type[Message]] = MESSAGES
    refusals = (
        (FENCES_FULL, catalog.FENCES),
        (DURABLE_EVENTS_FULL, catalog.DURABLE_EVENTS),
        (PRIMITIVES_FULL, catalog.PRIMITIVES),
    )
    checks: ClassVar[Checks] = {
        AcquirePermit: _check_value,
        ReleasePermits: _check_release,
        SetEvent: refuse_name,
        ClearEvent: refuse_name,
        WaitEvent: refuse_name,
        WaitBarrier: _check_parties,
        BreakBarrier: _check_parties,
        ResetBarrier: _check_parties,
        WaitCondition: refuse_name,
        NotifyCondition: _within("count", least=0, most=VALUE_MAX, failure=_BAD_NUMBER),
        Campaign: _check_campaign,
        Resign: refuse_name,
        DeleteFence: refuse_name,
        DeleteFences: refuse_name,
        CheckFence: _within("token", least=1, most=TOKEN_MAX, failure=_BAD_TOKEN),
    }

    def __init__(self) -> None:
        super().__init__()
        self._observers = LongPolls(
            self._check_election, lambda: self._table().store.leader_changes
        )

    def machine(self, group: GroupId) -> CoordinationTable | None:
        return CoordinationTable() if group == CONTROL else None

    def adds_state(self, request: Request, operation: Any) -> bool:
        return memory.adds_state(self._table().store, operation)

    def is_small_user(self, request: Request, operation: Any) -> bool:
        return memory.is_small_user(self._table().store, request.session, operation)

    def on_read(self, group: GroupId, token: Any) -> None:
        query = token.operations[0]
        if (
            len(token.operations) == 1
            and type(query) is InspectElection
            and query.linger_us > 0
            and is_valid_name(query.name)
        ):
            self._observers.add(self.port, token, query, query.linger_us)
        else:
            super().on_read(group, token)

    def deadline(self) -> float | None:
        observed = self._observers.deadline(self.port.now())
        wanted = [] if observed is None else [observed]
        if self._table().store.pending and self._may_propose():
            wanted.append(max(self._retry_at(), self.port.now()))
        return min(wanted) if wanted else None

    def on_deadline(self) -> None:
        self._observers.serve(self.port)
        if not self._may_propose() or self.port.now() < self._retry_at():
            return
        pending = list(self._table().store.pending)[:STEPS_MAX]
        self._propose([ResumeWaking(kind, name) for kind, name in pending])

    def shared_limits(self) -> Iterator[Use]:
        return self._table().uses()

    def status(self) -> dict[str, Any]:
        table = self._table()
        return {"names": len(table.store.primitives), "fences": len(table.store.fences.tokens)}

    def metrics_of(self, status: Mapping[str, Any]) -> Iterator[Metric]:
        texts = {"names": "Semaphores, events and other primitives in use.", "fences": "Fences."}
        return described(self.name, status, texts)

    def _check_election(
        self, query: InspectElection
    ) -> tuple[ElectionState, InspectElection | None]:
        state = self._table().election_state(query.name)
        return state, query if state.token == query.after else None

    def _table(self) -> CoordinationTable:
        table = self.port.machine(CONTROL)
        assert isinstance(table, CoordinationTable)
        return table
