"""Requests whose first transmission is made by the calling thread (see `runtime/direct.py`).

`prepare` and `encode` run on that thread, beside the core's. They only read the core's state, apart
from reserving a sequence number. If a write does not succeed at once, `adopt` makes it an ordinary
call in flight under the same number, so it is still applied at most once.
"""

from __future__ import annotations

from typing import Protocol

import msgspec

from ...protocols.plugin import Message
from ...protocols.traits import PREVALIDATED
from .control.calls import ControlCalls
from .partitions.calls import PartitionCalls
from .partitions.routing import PartitionMap
from .policy import LOG_TIME_AGE_S, NOT_AFTER_US
from .records import SENT, Call, Session
from .sending.outbox import UNSENDABLE, Outbox


class Attempt(msgspec.Struct):
    """One transmission of `operation` for `call`, and its `response` frame if one arrived."""

    call: Call
    operation: Message
    client: int
    endpoint: str
    session: Session | None
    group: int
    not_after_us: int
    sequence: int
    sent_at: float
    response: bytes = b""


class DirectWriter(Protocol):
    """A client plugin whose requests set `Call.is_direct_write`."""

    def direct_operation(self, request: Call) -> Message | None:
        """Return a request's operation if it need not wait behind another. For any thread."""

    def direct_result(self, attempt: Attempt, response: object) -> object:
        """Return the request's result, or NotImplemented if there is more to do. For any thread."""

    def submit_alone(self, request: Call, now: float) -> None:
        """Submit a request's `direct_operation` at once, for `Core.adopt`."""


class DirectRequests:
    """The core's side of direct requests. At most one write is in progress."""

    def __init__(
        self,
        outbox: Outbox,
        control: ControlCalls,
        partitions: PartitionCalls,
        routes: PartitionMap,
    ) -> None:
        self.outbox = outbox
        self._control = control
        self._partitions = partitions
        self._routes = routes

    def prepare(self, call: Call, operation: Message, now: float) -> Attempt | None:
        """Return None unless the leader is known and no other write to its group is pending. The
        result is valid only if the core did not run meanwhile. Sets `outbox.reserved`."""
        outbox, session, number, not_after_us = self.outbox, None, 0, 0
        if call.key is None:
            session, leader = self._control.session, outbox.nodes.leader
            if session is None or session.open or self._control.has_unsent():
                return None
            if session.is_lost(now) or (call.session or session) is not session:
                return None
        else:
            group = self._routes.groups.get(self._routes.group_of(call.key))
            if group is None or group.open or group.unsent or self._partitions.unrouted:
                return None
            if self._partitions.backlog.holding or now - group.log_time_at > LOG_TIME_AGE_S:
                return None
            leader, number = group.leader, group.number
            not_after_us = group.log_time_us + NOT_AFTER_US
            if call.expires_at is not None:
                not_after_us = min(not_after_us, group.log_time_us_by(call.expires_at))
        if leader is None:
            return None
        sequence = outbox.reserve()
        return Attempt(
            call, operation, outbox.client, leader, session, number, not_after_us, sequence, now
        )

    def encode(self, attempt: Attempt) -> bytes:
        """Return the frame, or b"" if the operation is invalid or too new for the node. The core
        then reports why."""
        outbox, operation, sequence = self.outbox, attempt.operation, attempt.sequence
        if outbox.version_failure(attempt.endpoint, attempt.call.plugin, operation):
            return b""
        session = attempt.session.number if attempt.session else 0
        try:
            frame = outbox.codec.encode_request(
                attempt.call.plugin, outbox.nodes.cluster, outbox.client, session, attempt.group,
                sequence,  # as `done_below`: nothing older is pending
                attempt.not_after_us, (sequence,), (operation,),
            )[0]  # fmt: skip
            return frame if type(operation) in PREVALIDATED else outbox.validated(frame)
        except UNSENDABLE:
            return b""

    def encode_read(self, endpoint: str, call: Call, sequences: list[int]) -> bytes:
        """As `encode`. A read needs no `prepare` or `adopt`: it can be submitted afresh."""
        outbox, query = self.outbox, call.operation
        if outbox.version_failure(endpoint, call.plugin, query):
            return b""
        try:
            frame = outbox.codec.encode_request(
                call.plugin, outbox.nodes.cluster, outbox.client, 0, 0, 0, 0, sequences, (query,)
            )[0]
            return frame if type(query) in PREVALIDATED else outbox.validated(frame)
        except UNSENDABLE:
            return b""

    def encode_one_way(self, plugin: str, group: int, query: Message) -> bytes:
        """Return the frame of a valid query that gets no response, and so needs no number."""
        outbox = self.outbox
        return outbox.codec.encode_request(
            plugin, outbox.nodes.cluster, outbox.client, 0, group, 0, 0, (0,), (query,)
        )[0]

    def adopt(self, attempt: Attempt, now: float) -> None:
        """Record a write as sent, and resend it if it got no response. A write to a partition must
        be the call submitted last."""
        call, session = attempt.call, attempt.session
        if session is None:
            call, group = self._partitions.unrouted.pop(), self._routes.groups[attempt.group]
            self._partitions.active[group.number] = group
            _insert(group.open, call, attempt)
            if not attempt.response:
                self.outbox.resend_partition(group, [call], now)
        else:
            _insert(session.open, call, attempt)
            if not attempt.response:
                self.outbox.resend([call], now)


def _insert(table: dict[int, Call], call: Call, attempt: Attempt) -> None:
    call.state, call.copies, call.sequence = SENT, 1, attempt.sequence
    call.session, call.group = attempt.session, attempt.group
    call.not_after_us = attempt.not_after_us
    call.submitted_at = call.sent_at = attempt.sent_at
    ordered = {call.sequence: call, **table}  # the table was empty when it was numbered
    table.clear()
    table.update(ordered)
