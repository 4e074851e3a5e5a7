"""Tracks calls to partitions from submission to completion."""

from __future__ import annotations

from collections.abc import Callable

from ....protocols.errors import Code
from ....protocols.placement.ring import partition_of
from ....protocols.plugin import Failure, GroupId, Query
from ...errors import CLOSED, CoterieError, Indeterminate, Timeout
from ..calls import AbandonedCalls, Completions, Deadlines
from ..records import DONE, SENT, UNSENT, Call, Partition
from ..sending.window import held_too_long
from .backlog import Backlog
from .routing import PartitionMap
from .write_order import is_overwrite, is_removal, name_of, note_given_up

CANCELLED = Failure(Code.CANCELLED, "the caller stopped waiting for the write")


class PartitionCalls:
    """The pending calls to all partitions."""

    def __init__(
        self,
        routes: PartitionMap,
        completions: Completions,
        abandoned: AbandonedCalls,
        backlog: Backlog,
        timeout_s: float,
    ) -> None:
        self.backlog = backlog
        self._timeout_s = timeout_s
        self.unrouted: list[Call] = []
        """Calls wait here until the turn ends and the partition count is known."""
        self.active: dict[GroupId, Partition] = {}
        """Partitions that have pending calls, or recently had."""
        self.given_up_handlers: list[Callable[[GroupId, tuple[str, str]], None]] = []
        """Called when an overwrite is given up that may still be applied."""
        self._routes = routes
        self._completions = completions
        self._abandoned = abandoned
        abandoned.register(lambda: (self.unrouted, *(g.unsent for g in routes.groups.values())))
        abandoned.register(lambda: [lane.held for _, lane in backlog.holding.values()])

    def count(self) -> int:
        return len(self.unrouted) + sum([group.pending() for group in self.active.values()])

    def pending(self) -> list[Call]:
        calls = list(self.unrouted)
        for group in self._routes.groups.values():
            calls += [*group.open.values(), *group.queries.values(), *group.unsent]
            for lane in group.lanes.values():
                calls += lane.held
        return [call for call in calls if call.state != DONE]

    def route(self, now: float) -> None:
        """Move each unrouted call to its partition. The partition count must be known."""
        calls, self.unrouted = self.unrouted, []
        routes, active = self._routes, self.active
        for call in calls:
            if call.state == DONE:
                continue
            number = call.group
            if not number and call.key is not None:
                number = call.group = partition_of(call.key, routes.count)
            group = routes.groups.get(number) or routes.get(number)
            if group is None:
                text = f"no partition {number}; the cluster has partitions 1 to {routes.count}"
                self.finish(call, Failure(Code.MALFORMED, text))
            else:
                active[number] = group
                if not self.backlog.add(group, call, now - self._timeout_s):
                    self.finish(call, held_too_long(self._timeout_s))

    def abandon(self, call: Call) -> None:
        """Drop a call that is unsent."""
        self.backlog.remove(call)
        self._abandoned.add(call)

    def cancel(self, call: Call) -> None:
        """Drop an unsent call, or give up an overwrite. Any other call keeps running."""
        if call.state == UNSENT:
            self.abandon(call)
            is_awaited = call.submitted_at or call.done  # not if `submit` refused it
            if is_awaited and is_overwrite(call):
                self._completions.complete(call, CANCELLED)
        elif call.state == SENT and is_overwrite(call):
            self._give_up(call, CANCELLED)

    def end_unanswered(self, call: Call, error: CoterieError) -> None:
        """Stop resending a call although a copy of it may still be applied."""
        if is_overwrite(call):
            self._give_up(call, error)
        else:
            self.finish(call, error)

    def _give_up(self, call: Call, result: object) -> None:
        if call.copies > 0 or is_removal(call):
            note_given_up(self._routes.groups[call.group], call)
            for handler in self.given_up_handlers:
                handler(call.group, name_of(call))
        if is_removal(call):
            self._completions.complete(call, result)
        else:
            self.backlog.keep_room(self._routes.groups[call.group], call)
            self.finish(call, result)

    def deactivate(self, group: Partition) -> None:
        del self.active[group.number]

    def finish(self, call: Call, result: object) -> None:
        """Complete a call and stop tracking it."""
        self._remove(call)
        self.backlog.remove(call)
        call.state = DONE
        self._completions.complete(call, result)

    def resubmit(self, group: Partition, call: Call) -> None:
        """Start over with a new sequence number and expiry. No copy may have been applied."""
        self._remove(call)
        call.state = UNSENT
        call.sequence = call.copies = 0
        group.unsent.append(call)

    def _remove(self, call: Call) -> None:
        group = self._routes.groups.get(call.group)
        if group is not None:
            group.open.pop(call.sequence, None)
            group.queries.pop(call.sequence, None)

    def fail(self, call: Call, error: CoterieError) -> None:
        """Fail a call with `error`, or with `Indeterminate` if it may have been applied. In that
        case the request stays in flight, unless it is an overwrite (see `write_order.py`)."""
        if call.state == UNSENT:
            self.abandon(call)
            self._completions.complete(call, error)
        elif isinstance(call.operation, Query) or call.copies <= 0:
            self.finish(call, error)
        else:
            unknown = Indeterminate(f"the request may have been applied: {error}")
            if is_overwrite(call):
                self._give_up(call, unknown)
            else:
                self._completions.complete(call, unknown)

    def expire(self, call: Call, deadlines: Deadlines, now: float) -> None:
        """Fail a call whose deadline has passed."""
        if call.state == UNSENT or not deadlines.allow_grace(call, now):
            self.fail(call, Timeout("no result arrived before the timeout"))

    def close(self) -> None:
        """Fail all calls except those that a client plugin is waiting for."""
        error = CoterieError(CLOSED)
        for call in self.pending():
            if call.done is None or call.completed:
                self.finish(call, error)

    def discard(self) -> None:
        """Fail the calls that `close` kept."""
        error = CoterieError(CLOSED)
        for call in self.pending():
            self.finish(call, error)
        self.unrouted.clear()
        self.active.clear()
