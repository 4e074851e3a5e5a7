"""Writes into a client's operations what only their leader knows: names and wall times."""

from __future__ import annotations

from typing import Any, cast

from msgspec.structs import replace

from .. import features
from ..plugin import ClientId, GroupId, Port
from .activity import Identify
from .delivery.calendar import Calendar, local_time, time_after
from .messages import (
    NACK,
    REJECTED,
    Put,
    PutSchedule,
    RescheduleMessages,
    Retry,
    Settle,
    SettleNamed,
    SettleOwn,
)
from .state.table import QueueTable

OFFSET_MARGIN_US, OFFSET_SLACK_US = 10_000, 250_000
"""A new wall offset is the first below the measured one, so that no job is early. It is kept until
it is the second below. Real time loses a few message delays in each failover."""


class Stamper:
    """Serves one partition for one term."""

    def __init__(self, port: Port, group: GroupId, calendar: Calendar, identify: Identify) -> None:
        self._port = port
        self._group = group
        self._calendar = calendar
        self._identify = identify
        self._wall_offset_us = 0

    def stamped(self, operation: Any, client: ClientId) -> Any:
        kind = type(operation)
        if kind is Settle or kind is SettleOwn:
            for row in operation.rows:
                if row.verb == NACK or row.verb == REJECTED:
                    return self._named(operation, client)
        elif kind is Put:
            if operation.options and any(one.is_at for one in operation.options):
                return replace(operation, wall_offset_us=self._wall_offset())
        elif kind is Retry:
            return replace(operation, worker=self.worker_name(client))
        elif kind is PutSchedule:
            return self.with_first_run(operation)
        elif kind is RescheduleMessages and (operation.at_us or self._keeps_due_times()):
            return replace(operation, wall_offset_us=self._wall_offset())
        return operation

    def _keeps_due_times(self) -> bool:
        """A replica that has applied nothing does not yet know the cluster's version."""
        moment = self._port.moment(self._group)
        return moment.number > 0 and moment.supports(features.WHOLE_JOBS)

    def _named(self, settle: Settle, client: ClientId) -> Settle:
        if not (worker := self.worker_name(client)):
            return settle
        return SettleNamed(settle.queue, settle.rows, worker, own=type(settle) is SettleOwn)

    def worker_name(self, client: ClientId) -> str:
        """The name to log with a failure, or ""."""
        found = self._identify(client)
        return found[0] if found else ""

    def with_first_run(self, put: PutSchedule) -> PutSchedule:
        """Raises ValueError if there is none."""
        from_now = replace(put.schedule, next_us=self._port.wall_times_us(self._group)[1])
        next_us = time_after(from_now, from_now.next_us, self._calendar)
        local_s = local_time(from_now, next_us, self._calendar, self._port.moment(self._group))
        return replace(put, schedule=replace(from_now, next_us=next_us), local_s=local_s)

    def _wall_offset(self) -> int:
        """Each reading differs a little. Jobs for one time would then lose their order."""
        measured = self._port.wall_times_us(self._group)[0] - self._port.real_time_us(self._group)
        table = cast(QueueTable, self._port.machine(self._group))
        self._wall_offset_us = self._wall_offset_us or table.wall_offset_us
        if not 0 <= measured - self._wall_offset_us <= OFFSET_SLACK_US:
            self._wall_offset_us = measured - OFFSET_MARGIN_US
        return self._wall_offset_us
