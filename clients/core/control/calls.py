"""The state transitions of calls to the control group.

    UNSENT -> SENT -> WAITING -> DONE        SENT or WAITING -> CANCELLING -> DONE

A call that may hold something in the cluster stays here, even after its caller has left, until the
cluster confirms that it holds nothing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable

from ....protocols.errors import Code
from ....protocols.lock.messages import Abort, BeginTransaction, ReleaseTimed
from ....protocols.plugin import Cancel, Failure, Message
from ....protocols.session.messages import EndSession
from ...errors import CLOSED, CoterieError, Indeterminate, Timeout
from ..calls import AbandonedCalls, Completions, Deadlines
from ..operations import (
    ENDED_WITH_SESSION,
    WaitOutcome,
    is_restartable,
    needs_cleanup,
    owner_or_grant,
    undo_operation,
    wait_result,
    withdrawal,
)
from ..policy import LONG_AGO
from ..records import CANCELLING, DONE, IS_QUERY, SENT, UNSENT, WAITING, Call, Session
from ..sending.control_credit import ControlCredit
from ..sending.outbox import Outbox
from .cancellations import PendingCancellations

CONTROL_PLUGINS = ("lock", "coordination")

CANCEL_GRACE_S = 0.25
"""How long a timed-out call waits for its `Cancel` to be confirmed."""

SPAN_MAX = 16_384
"""A wait that is this many sequence numbers old is parked (see `park_old_waits`)."""

SESSION_ENDED = Failure(Code.SESSION_EXPIRED, "the session has ended")


def release_pending(cause: str) -> Indeterminate:
    return Indeterminate(f"the release is still being retried: {cause}")


class ControlCalls:
    """The pending calls to the control group, and the session that they run in."""

    def __init__(
        self,
        plugins: Iterable[str],
        outbox: Outbox,
        completions: Completions,
        abandoned: AbandonedCalls,
        window: int,
        credit: ControlCredit,
    ) -> None:
        """At most `window` calls of each plugin await a response."""
        self._window = window
        self._credit = credit
        self._holding: dict[str, bool] = {}
        self._sent: defaultdict[str, list[int]] = defaultdict(list)
        """The sequence numbers of those calls, and of some that have one by now."""
        self.session: Session | None = None
        self.sessionless: dict[int, Call] = {}
        """Calls in flight that need no session: queries, `OpenSession` and `EndSession`."""
        self.queued: list[Call] = []
        """For the driver: calls whose `queued` future is due."""
        self.losses: list[Session] = []
        """For the driver: sessions that were lost, or that lost a grant."""
        self.unanswered_at = LONG_AGO
        """When a wait last timed out without a word from the leader."""
        self._outbox = outbox
        self._completions = completions
        self._abandoned = abandoned
        self._unsent: dict[str, list[Call]] = {plugin: [] for plugin in plugins}
        self._unsent_sessionless: list[Call] = []
        self._cancellations = PendingCancellations()
        abandoned.register(lambda: (*self._unsent.values(), self._unsent_sessionless))

    # Inspection

    def has_unsent(self) -> bool:
        return bool(self._unsent_sessionless) or any(self._unsent.values())

    def has_sessionless(self) -> bool:
        return bool(self.sessionless or self._unsent_sessionless)

    def needs_leader(self) -> bool:
        return self.session is not None or bool(self.sessionless) or self.has_unsent()

    def only_waits(self) -> bool:
        """Whether all calls are waits whose outcome the leader pushes. A principal's session can
        end without a notification, and so can a third party's wait. An outage is not pushed."""
        if self.session is None or self.sessionless or self.has_unsent():
            return False
        return all(
            call.state == WAITING
            and not (call.principal or call.fails_in_outage)
            and call.plugin in CONTROL_PLUGINS
            for call in self.session.calls()
        )

    def count(self) -> int:
        """Return the number of pending calls, excluding parked waits."""
        unsent = sum(map(len, self._unsent.values())) + len(self._unsent_sessionless)
        in_session = len(self.session.open) if self.session is not None else 0
        return unsent + len(self._cancellations) + in_session + len(self.sessionless)

    def in_flight(self) -> list[Call]:
        table = self.session.open if self.session is not None else {}
        calls = [call for call in table.values() if call.state == SENT]
        calls.extend(self.sessionless.values())
        return calls

    def pending(self) -> list[Call]:
        calls = [*self.sessionless.values(), *self._unsent_sessionless]
        calls += self._cancellations.deferred()
        for unsent in self._unsent.values():
            calls += unsent
        if self.session is not None:
            calls += self.session.calls()
        return calls + self._undo_targets()

    def _undo_targets(self) -> list[Call]:
        """Return the calls being undone. A cancelled parked wait is in no other table."""
        return [call.target for call in self._undos() if call.target is not None]

    def _undos(self) -> list[Call]:
        calls = [call for unsent in self._unsent.values() for call in unsent]
        if self.session is not None:
            calls.extend(self.session.open.values())
        return [call for call in calls if call.target is not None]

    # Sending

    def add_plugins(self, plugins: Iterable[str]) -> None:
        for plugin in plugins:
            self._unsent.setdefault(plugin, [])

    def add(self, call: Call) -> None:
        if IS_QUERY[type(call.operation)]:
            self._unsent_sessionless.append(call)
        elif not self._cancellations.defer(call):
            self._unsent[call.plugin].append(call)

    def send_sessionless(self, call: Call, now: float) -> None:
        """Send a call at once, or queue it if no leader is known."""
        if self._outbox.nodes.leader is None:
            self._unsent_sessionless.append(call)
        else:
            self._outbox.send_sessionless([call], self.sessionless, now)

    def send(self, now: float) -> bool:
        """Send the unsent calls. Return False if some need a session and there is none."""
        session = self.session
        if session is None:
            self._abandoned.sweep()  # do not open a session for cancelled calls
        if self._unsent_sessionless:
            calls, self._unsent_sessionless = self._unsent_sessionless, []
            self._outbox.send_sessionless(calls, self.sessionless, now)
        for plugin, calls in self._unsent.items():
            if calls:
                if session is None:
                    return False
                self._send_within_window(plugin, calls, session, now)
        return True

    def _send_within_window(
        self, plugin: str, calls: list[Call], session: Session, now: float
    ) -> None:
        sent = self._sent[plugin]
        if len(sent) + len(calls) > self._window:
            table = session.open
            sent[:] = [n for n in sent if n in table and table[n].state == SENT]
        if self._holding.get(plugin):  # the wait for room does not count towards a timeout
            for call in calls[: self._window - len(sent)]:
                call.submitted_at = now
        while calls and (room := self._window - len(sent)) > 0:
            if plugin not in CONTROL_PLUGINS:
                room = self._credit.count_admitted(calls[:room], now)
                if not room:
                    break
            batch = [call for call in calls[:room] if call.state != DONE]
            del calls[:room]
            self._outbox.send(plugin, batch, session, now)
            sent += [call.sequence for call in batch]
        self._holding[plugin] = bool(calls) and not self._credit.is_leader_silent(now)

    def resubmit(self, call: Call) -> None:
        """Start over under a new sequence number. The old attempt must have left nothing."""
        self._remove(call)
        call.state = UNSENT
        if is_restartable(call.operation):
            call.session = None
        call.sequence = call.copies = call.wait = 0
        self._unsent[call.plugin].append(call)

    # Completion

    def finish(self, call: Call, result: object) -> None:
        """Complete a call that can have no further effect, and stop tracking it."""
        self._remove(call)
        call.state = DONE
        self._completions.complete(call, result)
        if isinstance(result, Failure):
            self._check_deadlock(call, result)

    def fail_unsent(self, failure: Failure) -> None:
        """Fail the calls that are waiting for a session to open."""
        for plugin, calls in self._unsent.items():
            self._unsent[plugin] = []
            for call in calls:
                self.finish(call, failure)

    def _remove(self, call: Call) -> None:
        if call.session is None:
            self.sessionless.pop(call.sequence, None)
        else:
            call.session.open.pop(call.sequence, None)
            if call.session.waits.get(call.wait) is call:  # `once` requests can share a wait id
                del call.session.waits[call.wait]

    # Waits

    def begin_wait(self, call: Call, wait: int, now: float) -> None:
        """Record that the cluster queued a call under the id `wait`."""
        session = call.session
        assert session is not None
        call.state = WAITING
        call.wait = wait
        session.waits[wait] = call
        if call.queued is not None:
            self.queued.append(call)
        outcome = session.early.pop(wait, None)
        if outcome is not None:
            self.end_wait(call, outcome, now)

    def end_wait(self, call: Call, outcome: WaitOutcome, now: float) -> None:
        wait = call.wait
        self.finish(call, wait_result(call.operation, wait, outcome))
        if needs_cleanup(call.operation):
            self._send_undo(call, withdrawal(call.plugin, wait), now)

    def park_old_waits(self) -> None:
        """Take long waits out of `Session.open`, so the cluster can forget newer responses.

        The cluster remembers only 65,536 responses above the oldest open sequence number. A parked
        wait is tracked and cancelled by its wait id.
        """
        if self.session is None:
            return
        newest = self._outbox.next_sequence
        parked: list[int] = []
        for sequence, call in self.session.open.items():
            if newest - sequence <= SPAN_MAX or call.state != WAITING:
                break
            parked.append(sequence)
        for sequence in parked:
            del self.session.open[sequence]

    # Cancellation

    def cancel(self, call: Call, now: float) -> None:
        """Make sure that nothing stays held for a call whose caller has left."""
        if call.state == UNSENT:
            self._abandoned.add(call)
        elif call.idempotency_key:
            return
        elif call.state in (SENT, WAITING):
            session = call.session
            assert session is not None
            parked = call.state == WAITING and call.sequence not in session.open
            call.state = CANCELLING
            session.waits.pop(call.wait, None)
            undo: Message = Cancel(call.sequence)
            if parked:
                undo = withdrawal(call.plugin, call.wait, outcome_unseen=True)
            self._send_undo(call, undo, now)
        elif call.state == DONE:  # the result raced with the cancellation
            self.undo(call, now)

    def expire(self, call: Call, deadlines: Deadlines, now: float) -> None:
        """Cancel a call whose deadline has passed."""
        if call.state == DONE:  # cancelled before it was sent
            return
        # An owner's caller gets no result until the cancellation is confirmed. It could otherwise
        # rely on a grant that the cancellation removes, or miss that it is a deadlock victim. This
        # includes a call that is still unsent behind another call's cancellation.
        owned = owner_or_grant(call.operation)
        if owned and call.state == UNSENT and self._cancellations.blocks(call):
            deadlines.set(call, now + CANCEL_GRACE_S)
        elif call.state == UNSENT or (call.state == CANCELLING and not owned):
            self.unanswered_at = now
            self.cancel(call, now)
            self._completions.complete(call, Timeout("not granted in time"))
        elif call.state != SENT or not deadlines.allow_grace(call, now):
            self.cancel(call, now)
            if not owned:
                deadlines.set(call, now + deadlines.lengthen(CANCEL_GRACE_S))

    def undo(self, call: Call, now: float) -> None:
        """Release whatever a completed call acquired, in the background."""
        operation = undo_operation(call.operation, call.result)
        if operation is not None:
            call.result = None
            self._send_undo(call, operation, now)

    def _send_undo(self, call: Call, operation: Message, now: float) -> None:
        if call.session is not None and call.session is self.session:
            undo = Call(call.plugin, operation, waits=True, submitted_at=now)
            undo.session = call.session
            undo.target = call
            undo.principal = call.principal
            self._unsent[call.plugin].append(undo)
            self._cancellations.begin(call)

    def confirm_undo(self, undo: Call, target: Call, failure: Failure | None) -> None:
        """Finish a cancellation and send the calls deferred behind it.

        `failure` is set if the target's wait had already failed. If that has aborted its owner,
        the deferred calls fail in the same way, except for the transaction's restart.
        """
        self.finish(undo, None)
        undo.target = None  # it may be its own target, which is a reference cycle
        deferred = self._cancellations.end(target)  # before the owner's `Abort` becomes pending
        if failure is not None:
            self._check_deadlock(target, failure)
        if target.state == CANCELLING:
            self.finish(target, failure or Timeout("not granted in time"))
        if target.keeps_locks:
            failure = None
        for call in deferred:
            if failure is None or call.state == DONE or type(call.operation) is BeginTransaction:
                self._unsent[call.plugin].append(call)
            else:
                self.finish(call, failure)

    # Lost grants

    def revoke(self, session: Session, grant: int) -> None:
        session.revoke(grant)
        self.losses.append(session)

    def _check_deadlock(self, call: Call, failure: Failure) -> None:
        session = call.session
        if failure.code is Code.DEADLOCK and session is not None and not call.keeps_locks:
            owner = max(map(int, failure.detail[::3]))
            # A response from before the transaction restarted does not concern this attempt.
            if call.sequence >= session.restarts.get(owner, 0):
                self._abort(session, owner)

    def _abort(self, session: Session, owner: int) -> None:
        """Mark a deadlock victim's grants as lost and acknowledge that to the cluster."""
        if owner not in session.aborted:
            session.abort(owner)
            self.losses.append(session)
            if session is self.session:
                undo = Call("lock", Abort(owner), waits=True, session=session)
                undo.target = undo
                self._unsent["lock"].append(undo)
                self._cancellations.begin(undo)

    # Session changes

    def attach(self, session: Session) -> None:
        self.session = session

    def detach(self, session: Session) -> None:
        """Fail the calls of the lost session, or resubmit them for the next one."""
        calls, undos = session.calls() + self._undo_targets(), self._undos()
        self.session = None
        self.losses.append(session)
        session.open.clear()
        session.waits.clear()
        session.early.clear()
        for call in calls:
            self._fail_or_resubmit(call)
        for call in self._cancellations.clear():
            self._unsent[call.plugin].append(call)
        for plugin, unsent in self._unsent.items():
            self._unsent[plugin] = [call for call in unsent if call.session is not session]
            for call in unsent:
                if call.session is session:
                    self.finish(call, SESSION_ENDED)
        for undo in undos:
            if undo.session is session and undo.copies <= 0 and undo.target is not None:
                wait = getattr(undo.operation, "wait", 0) or undo.target.wait
                self._withdraw_for(undo.principal, undo.plugin, wait)

    def _fail_or_resubmit(self, call: Call) -> None:
        if call.principal and call.waits and type(call.operation) in (Abort, EndSession):
            call.session = None  # the principal's session outlives ours, and a repeat is harmless
            self.resubmit(call)
        elif type(call.operation) is ReleaseTimed:
            if call.copies > 0:  # The repeat could not tell its own release from an expiry.
                self._completions.complete(call, release_pending("the session ended"))
            self.resubmit(call)
        elif call.target is not None or call.completed:
            self.finish(call, None)
        elif call.state == CANCELLING and not owner_or_grant(call.operation):
            self.finish(call, Timeout("not granted in time"))
        elif is_restartable(call.operation):
            wait = call.wait
            self.resubmit(call)
            self._withdraw_for(call.principal, call.plugin, wait)  # or it would count twice
        elif type(call.operation) in ENDED_WITH_SESSION:
            self.finish(call, SESSION_ENDED)
        elif call.copies <= 0:
            if not getattr(call.operation, "permits", None):  # permits end with their session
                call.session = None
            self.resubmit(call)
        else:
            text = (
                "the session ended before a response arrived; check whether the request was applied"
            )
            self.finish(call, Indeterminate(text))

    def _withdraw_for(self, principal: int, plugin: str, wait: int) -> None:
        """End a wait in another client's session, which outlives ours."""
        if principal and wait:
            undo = Call(plugin, withdrawal(plugin, wait), waits=True, principal=principal)
            undo.target = undo  # marks it as an undo, so it survives another session loss
            self._unsent[plugin].append(undo)

    def close(self, keep: Callable[[Call], bool]) -> None:
        """Drop the session and fail every call that `keep` does not select."""
        error = CoterieError(CLOSED)
        for call in self.pending():
            if not keep(call):
                self.finish(call, error)
        for calls in self._unsent.values():
            calls.clear()
        self._cancellations.clear()
        self._unsent_sessionless = [call for call in self._unsent_sessionless if call.state != DONE]
        self.session = None

    def discard(self) -> None:
        """Forget the calls that `close` kept."""
        self.sessionless.clear()
        self._unsent_sessionless.clear()
