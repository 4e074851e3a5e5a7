"""Calls at partitions: placed, sent, repeated, answered once.

The law: a call keeps its sequence and its `not_after_us` however often it is sent, until it is
answered or surely can be applied no more; then only, and if surely it was not done, it is asked
anew. Partitions know no sessions: they remember a call for as long as a copy may be applied.
"""

from __future__ import annotations

from collections.abc import Iterable

from ...bus.codec import Answer
from ...protocols.errors import NOT_REMEMBERED, Code, definite
from ...protocols.placement.ring import partition_of
from ...protocols.plugin import Failure, Message, Query
from ..errors import CLOSED, CoterieError, Indeterminate, Unavailable
from .leaders import HOW_MANY, ClientPlugin, Leaders
from .records import DONE, FIRST_PAUSE_S, NOT_UNDER_WAY, UNSENT, Call, Partition
from .sessions import LOG_TIME_AGE_S, NOT_AFTER_US, PULSE_S, REPEAT_S

RETRIED = (
    Code.NOT_LEADER, Code.LEADER_LOST, Code.BUSY, Code.UNKNOWN_GROUP, Code.DISK_FULL,
)  # fmt: skip
"""Answers after which the same sequence is sent again."""

PAUSE_MAX_S = 0.8
"""The longest pause before what was refused for want of room is sent again; it doubles up to this
while all is refused."""

ELSEWHERE_S = 0.02
"""The longest pause before what another node leads is sent there."""

REFRESH_S = 10.0
"""A partition in use whose log time was told so long ago is asked for again."""


class Partitions(Leaders):
    """The calls of a client at partitions, and the rounds that look after them."""

    not_after_us = NOT_AFTER_US
    """How long after its first sending a call may be applied, in log time."""

    # --- a turn ends ----------------------------------------------------------------------------

    def _flush_partitions(self, now: float) -> None:
        if not self.closing:
            for attendant in self._attendants.values():
                attendant.flush(now)
        if self._unplaced:
            self._place(now)
        for group in self._active.values():
            if group.unsent:
                self._leave(group, now)
        if self._soon:
            self._beat_those(now)
        if self._round_at is None and (self._active or self._unplaced or self._attended()):
            self._round_at = now + PULSE_S

    def _place(self, now: float) -> None:
        """Give each call to its partition."""
        if not self.partitions:
            self._search(HOW_MANY, now)
            return
        calls, self._unplaced = self._unplaced, []
        groups, active = self._groups, self._active
        for call in calls:
            number = call.group
            if not number and call.key is not None:
                number = call.group = partition_of(call.key, self.partitions)
            group = groups.get(number) or self._partition(number)
            if group is None:
                text = f"there are partitions 1 to {self.partitions}, none {number}"
                self._finish(call, Failure(Code.MALFORMED, text))
            else:
                group.unsent.append(call)
                active[number] = group

    def _leave(self, group: Partition, now: float) -> None:
        """Send what is unsent, if it is known to whom and until when."""
        if group.leader is None or now - group.log_time_at > LOG_TIME_AGE_S:
            self._search(group.number, now)
        else:
            self._outbox.first_at(group, group.log_time_us + self.not_after_us, now)

    # --- answers --------------------------------------------------------------------------------

    def _answered_at(self, endpoint: str, answer: Answer[Message], now: float) -> None:
        """The hot path: a turn's answers of one partition in one frame."""
        group = self._groups.get(answer.group)
        if group is None:
            return
        results = answer.results
        if results and type(results[0]) is not Failure:
            group.heard_at = now
            group.pause_s = FIRST_PAUSE_S
        table, completed = group.open, self._completed
        for sequence, result in zip(answer.sequences, results, strict=True):
            call = table.get(sequence)
            if call is None:
                self._answered_query(endpoint, group, sequence, result, now)
            elif type(result) is Failure:
                self._refused_at(endpoint, group, call, result, now)
            else:
                del table[sequence]
                call.state = DONE
                if not call.completed:
                    call.completed = True
                    call.result = result
                    if call.done is None:
                        completed.append(call)
                    else:
                        call.done(call)

    def _answered_query(
        self, endpoint: str, group: Partition, sequence: int, result: Message, now: float
    ) -> None:
        told = self._told_at.pop(sequence, None)
        call = group.queries.get(sequence)
        if told is not None:
            if type(result) is not Failure or result.code not in RETRIED:
                told.attendant.on_keepalive(group.number, told.term, told.sent_at, result, now)  # type: ignore[arg-type]
            elif result.code is Code.BUSY:
                group.heard_at = now
            else:
                self._led_elsewhere_at(endpoint, group, result, now)
        elif call is None:
            return
        elif type(result) is Failure:
            self._refused_at(endpoint, group, call, result, now)
        else:
            self._finish(call, result)

    def _refused_at(
        self, endpoint: str, group: Partition, call: Call, failure: Failure, now: float
    ) -> None:
        code = failure.code
        if definite(code) or code is Code.STALE_REQUEST:
            call.copies -= 1
        if NOT_REMEMBERED in failure.detail and call.copies > 0:
            code = Code.BUSY  # only the answer to the other copy says how it went
        if code is Code.STALE_REQUEST:
            self._too_late(group, call, now)
        elif code not in RETRIED:
            self._finish(call, failure)
        elif code is not Code.BUSY:
            another = call.copies > (0 if definite(code) else 1)
            if not another or endpoint == group.leader:  # else it was sent to the new one already
                self._retry_soon(group, call, ELSEWHERE_S, now)
            self._led_elsewhere_at(endpoint, group, failure, now)
        else:
            group.heard_at = now
            if call.copies <= 0 and not call.waits and self._is_over(call, now):
                self._finish(call, failure)
            elif call.copies > 0 and 0 < call.not_after_us < group.log_time_us:
                self._too_late(group, call, now)  # a leader short of room for long may not say so
            else:
                if not group.again:
                    group.pause_s = min(PAUSE_MAX_S, 2 * group.pause_s)
                self._retry_soon(group, call, group.pause_s, now)

    def _is_over(self, call: Call, now: float) -> bool:
        return call.completed or now - call.submitted_at >= self._timeout_s

    def _retry_soon(self, group: Partition, call: Call, pause_s: float, now: float) -> None:
        if not group.again:
            group.again_at = now + self._random.uniform(0.005, pause_s)
            if self._retry_at is None or group.again_at < self._retry_at:
                self._retry_at = group.again_at
        group.again[call.sequence] = call
        call.sent_at = NOT_UNDER_WAY

    def _retry_those(self, now: float) -> None:
        """Send again what was refused for a moment, where the moment is over."""
        self._retry_at = None
        for group in self._active.values():
            if not group.again or group.leader is None:
                continue  # who finds the leader takes up everything
            if group.again_at <= now:
                calls, group.again = group.again, {}
                self._outbox.again_at(group, calls.values(), now)
            elif self._retry_at is None or group.again_at < self._retry_at:
                self._retry_at = group.again_at

    def _too_late(self, group: Partition, call: Call, now: float) -> None:
        """No copy of this call will be applied any more; one may have been."""
        group.log_time_at = float("-inf")
        if call.copies > 0:
            text = "no answer came while it could be asked for; it may have been done"
            self._finish(call, Indeterminate(text))
        elif call.completed or (not call.waits and self._is_over(call, now)):
            self._finish(call, Unavailable("it came too late, and was not done; try again"))
        else:
            self._anew(group, call)

    def _anew(self, group: Partition, call: Call) -> None:
        """Surely not done: ask under another sequence, with another time."""
        self._forget(call)
        call.state = UNSENT
        call.sequence = call.copies = 0
        group.unsent.append(call)

    # --- time -----------------------------------------------------------------------------------

    def _on_partition_deadlines(self, now: float) -> None:
        if self._retry_at is not None and now >= self._retry_at:
            self._retry_those(now)
        if self._round_at is not None and now >= self._round_at:
            self._round(now)
        if not self.closing:
            for attendant in self._attendants.values():
                deadline = attendant.deadline()
                if deadline is not None and now >= deadline:
                    attendant.on_deadline(now)

    def _partition_deadline(self) -> float | None:
        times = [self._round_at, self._retry_at]
        if not self.closing:
            times += [attendant.deadline() for attendant in self._attendants.values()]
        return min((time for time in times if time is not None), default=None)

    def _round(self, now: float) -> None:
        """Is everything at partitions still being looked after, and by whom?"""
        self._round_at = None
        self._give_up_those(self._unplaced, None, now)
        if self._abandoned:
            self._drop_abandoned()
        wanted: dict[int, None] = {HOW_MANY: None} if self._unplaced else {}
        for number, group in list(self._active.items()):
            if group.calls():
                wanted[number] = None
                self._look_after(group, now)
            else:
                del self._active[number]
        if not self.closing:
            for attendant in self._attendants.values():
                for number in list(attendant.groups()):
                    wanted[number] = None
                    self._beat_at(attendant, number, now)
        self._sought = {number: None for number in self._sought if number in wanted}

    def _look_after(self, group: Partition, now: float) -> None:
        for calls in (group.unsent, group.open.values(), group.queries.values()):
            self._give_up_those(calls, group, now)
        oldest = group.oldest()
        if group.leader is None or self._is_silent(group, oldest, now):
            self._search(group.number, now)
            return
        if now - group.log_time_at > REFRESH_S:
            self._seek(now)
        if oldest is not None and oldest.submitted_at <= now - REPEAT_S:
            self._outbox.again_at(group, group.asked_before(now - REPEAT_S), now)

    def _give_up_those(self, calls: Iterable[Call], group: Partition | None, now: float) -> None:
        """Tell those who do not wait for their turn that the partition has been silent too long:
        altogether, or twice as long to this call alone. Calls come in order of age."""
        limit = now - self._timeout_s
        heard_at = group.heard_at if group is not None else float("-inf")
        oldest = limit if heard_at <= limit else limit - self._timeout_s
        overdue: list[Call] = []
        for call in calls:
            if call.submitted_at > oldest:
                break
            if not call.waits and not call.completed and call.state != DONE:
                overdue.append(call)
        for call in overdue:
            text = self._silence_at(group, call, now, limit)
            if call.state == UNSENT:
                self._complete(call, Unavailable(text))
                self.cancel(call, now)
            elif isinstance(call.operation, Query) or call.copies <= 0:
                self._finish(call, Unavailable(text))
            else:
                self._complete(call, Indeterminate(f"it may have been done: {text}"))

    def _silence_at(self, group: Partition | None, call: Call, now: float, limit: float) -> str:
        if group is None:
            return self.nodes.silence(now - call.submitted_at, limit, "word of partitions")
        answers = group.leader and self.nodes.answered_at.get(group.leader, limit) > limit
        if group.heard_at <= limit and not answers:
            since = now - max(call.submitted_at, group.heard_at)
            return self.nodes.silence(since, limit, f"leader of partition {group.number}")
        return (
            f"no answer for {now - call.submitted_at:.1f} s, though the leader of partition "
            f"{group.number} ({group.leader}) answers others; does it know {call.plugin!r}?"
        )

    # --- the end --------------------------------------------------------------------------------

    def _close_partitions(self, now: float) -> None:
        """End the callers' calls, and let attendants have their last words."""
        error = CoterieError(CLOSED)
        for call in self._calls_at_partitions():
            if call.done is None or call.completed:
                self._finish(call, error)
        self._count_room()
        for attendant in self._attendants.values():
            attendant.close(now)
        self._soon.clear()
        self._told_at.clear()

    def _calls_at_partitions(self) -> list[Call]:
        calls = list(self._unplaced)
        for group in self._groups.values():
            calls += [*group.open.values(), *group.queries.values(), *group.unsent]
        return [call for call in calls if call.state != DONE]

    def _abandon_partitions(self) -> None:
        """The time to close is over."""
        self._over = True
        error = CoterieError(CLOSED)
        for call in self._calls_at_partitions():
            self._finish(call, error)
        self._unplaced.clear()
        self._active.clear()
        self._sought.clear()
        self._round_at = self._retry_at = None


__all__ = ["ClientPlugin", "Partitions"]
