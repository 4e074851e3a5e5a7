"""The calls of a client: taken on, completed once, given up without a trace.

The law: a caller is answered exactly once, at the latest when its time is up. A call that may
still hold something in the cluster stays in a table, though its caller is long gone, until the
cluster has confirmed that it holds nothing.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable

from ...protocols.errors import Code
from ...protocols.lock.messages import Abort, BeginTransaction
from ...protocols.plugin import Cancel, Failure, Message, Query
from ..errors import CLOSED, Busy, CoterieError, Indeterminate, Timeout, Unavailable
from .cancellations import Doubts
from .nodes import Nodes
from .outbox import Outbox
from .records import CANCELLING, DONE, IS_QUERY, SENT, UNSENT, WAITING, Call, Partition, Session
from .waits import (
    ACQUIRING,
    GIVES_BACK,
    LETS_GO,
    Told,
    begins_anew,
    concerned,
    is_forgotten,
    outcome,
    taken_back,
    withdrawn,
)

CALLS_MAX = 65_536
"""Calls under way at once; more are refused (`Busy`)."""

CANCEL_GRACE_S = 0.25
"""How long a call that ran out of time waits for its `Cancel` to be confirmed."""

RESPONSE_GRACE_S = 0.1
"""How long the first answer is waited for, however short a time the caller would wait in line:
what is free is had."""

SPAN_MAX = 16_384
"""Sequences from the oldest open call to the newest; a longer wait is parked (`_park`)."""

SESSION_ENDED = Failure(Code.SESSION_EXPIRED, "the session has ended")


class Calls:
    """Where each call stands, and the completed ones to hand out."""

    def __init__(
        self, outbox: Outbox, nodes: Nodes, plugins: Iterable[str], timeout_s: float
    ) -> None:
        self.nodes = nodes
        self.session: Session | None = None
        self.closing = False
        self._over = False
        """The time to close is over, too."""
        self._outbox = outbox
        self._timeout_s = timeout_s
        self._heard_at = float("-inf")
        self._unsent: dict[str, list[Call]] = {plugin: [] for plugin in plugins}
        self._free_unsent: list[Call] = []
        self._free: dict[int, Call] = {}
        """Calls that need no session: queries, and the opening and ending of sessions."""
        self._doubts = Doubts()
        self._unplaced: list[Call] = []
        """Calls for partitions, until the turn ends or the count of partitions is known."""
        self._groups: dict[int, Partition] = {}
        self._active: dict[int, Partition] = {}
        """Partitions where something is under way, or was a moment ago."""
        self._completed: list[Call] = []
        self._deadlines: list[tuple[float, int, Call]] = []
        self._deadline_count = 0
        self._room = CALLS_MAX
        self._abandoned = 0
        """Calls among the unsent that nobody wants any more."""
        self.losses: list[Session] = []
        """Sessions that lost something, or themselves, since somebody last emptied this list."""

    def submit(self, call: Call, now: float) -> None:
        """Take on a call; it leaves at the next `flush`. Raises `Busy`, but never for what gives
        back something held, or `CoterieError` once closed: then attendants alone may still say
        something, while there is time."""
        if self.closing and (call.done is None or self._over):
            raise CoterieError(CLOSED)
        if self._room <= 0:
            self._count_room()
        if self._room <= 0 and (call.session is None or type(call.operation) not in GIVES_BACK):
            raise Busy(f"{CALLS_MAX} operations are under way; wait for some of them")
        self._room -= 1
        call.submitted_at = now
        if call.session is not None and call.session is not self.session:
            self._finish(call, SESSION_ENDED)
            return
        if call.deadline is not None:
            self._set_deadline(call, call.deadline)
        if call.group or call.key is not None:
            self._unplaced.append(call)
        elif IS_QUERY[type(call.operation)]:
            self._free_unsent.append(call)
        elif not self._doubts.holds_back(call):
            self._unsent[call.plugin].append(call)

    def cancel(self, call: Call, now: float) -> None:
        """Nobody waits for this acquire any more: see to it that nothing is held for it. What was
        sent to a partition comes to its end by itself."""
        if call.state == UNSENT:
            call.state = DONE
            self._abandoned += 1
        elif call.group:
            return
        elif call.state in (SENT, WAITING):
            session = call.session
            assert session is not None
            parked = call.state == WAITING and call.sequence not in session.open
            call.state = CANCELLING
            session.waits.pop(call.wait, None)
            undo: Message = Cancel(call.sequence)
            if parked:
                undo = withdrawn(call.plugin, call.wait, unheard=True)
            self._undo(call, undo, now)
        elif call.state == DONE:
            # completed into the hands of a caller that had just gone
            self.undo(call, now)

    def set_deadline(self, call: Call, deadline: float) -> None:
        """Let a call under way end at `deadline`."""
        if not call.completed:
            self._set_deadline(call, deadline)

    def undo(self, call: Call, now: float) -> None:
        """Undo what a completed call stands for; nobody waits for that."""
        undo = taken_back(call.operation, call.result)
        if undo is not None:
            call.result = None
            self._undo(call, undo, now)

    def complete(self, call: Call, result: object) -> None:
        """Answer a call that was never submitted: a caller's, at a plugin's own pure core."""
        call.state = DONE
        self._complete(call, result)

    def take_completed(self) -> list[Call]:
        """The calls completed since last asked; `result` is an answer or an exception."""
        completed = self._completed
        if completed:
            self._completed = []
        return completed

    def _undo(self, call: Call, operation: Message, now: float) -> None:
        """Send what undoes a call, though nobody waits for it, until it is confirmed."""
        if call.session is not None and call.session is self.session:
            undo = Call(call.plugin, operation, waits=True, submitted_at=now)
            undo.session = call.session
            undo.target = call
            undo.principal = call.principal
            self._unsent[call.plugin].append(undo)
            self._doubts.begin(call)

    def _undone(self, undo: Call, target: Call, failure: Failure | None = None) -> None:
        """`failure`: how the wait of `target` had ended before. Of a victim's owner nothing is
        left, so what was held back fails in the same way."""
        self._finish(undo, None)
        held = self._doubts.end(target)  # before the abort of its owner is in doubt
        if failure is not None:
            self._was_aborted(target, failure)
        if target.state == CANCELLING:
            self._finish(target, failure or Timeout("not granted in time"))
        for call in held:
            anew = type(call.operation) is BeginTransaction  # it is of the next life
            if failure is None or call.state == DONE or anew:
                self._unsent[call.plugin].append(call)
            else:
                self._finish(call, failure)

    def _ended(self, call: Call, told: Told, now: float) -> None:
        """The wait of a call is over."""
        wait = call.wait
        self._finish(call, outcome(call.operation, wait, told))
        if is_forgotten(call.operation):
            self._undo(call, withdrawn(call.plugin, wait), now)

    def _gone(self, call: Call) -> None:
        """The wait of a call was let go by the cluster: ask anew, if somebody still waits."""
        self._forget(call)
        self._resubmit(call)

    def _finish(self, call: Call, result: object) -> None:
        """Nothing more can come of this call."""
        self._forget(call)
        call.state = DONE
        self._complete(call, result)

    def _complete(self, call: Call, result: object) -> None:
        if not call.completed:
            call.completed = True
            call.result = result
            if call.done is None:
                self._completed.append(call)
            else:
                call.done(call)
        if isinstance(result, Failure):
            self._was_aborted(call, result)

    def _was_aborted(self, call: Call, failure: Failure) -> None:
        """If this is how a call failed, or was found to have failed when it was given up, its
        owner was a victim."""
        session = call.session
        if failure.code is Code.DEADLOCK and session is not None:
            owner = max(map(int, failure.detail[::3]))
            # An answer to what was asked in an earlier life says nothing of this one.
            if call.sequence >= session.restarts.get(owner, 0):
                self._abort(session, owner)

    def _abort(self, session: Session, owner: int) -> None:
        """A victim of a deadlock: it has lost all it held, and the cluster is told we know."""
        if owner not in session.aborted:
            session.abort(owner)
            self.losses.append(session)
            if session is self.session:
                undo = Call("lock", Abort(owner), waits=True, session=session)
                undo.target = undo
                self._unsent["lock"].append(undo)
                self._doubts.begin(undo)

    def _forget(self, call: Call) -> None:
        if call.group:
            group = self._groups.get(call.group)
            if group is not None:
                group.open.pop(call.sequence, None)
                group.queries.pop(call.sequence, None)
        elif call.session is None:
            self._free.pop(call.sequence, None)
        else:
            call.session.open.pop(call.sequence, None)
            if call.session.waits.get(call.wait) is call:  # who asked `once` more has the same
                del call.session.waits[call.wait]

    def _resubmit(self, call: Call) -> None:
        """Begin anew, under a new sequence: nothing of the old one is left."""
        call.state = UNSENT
        if begins_anew(call.operation):
            call.session = None
        call.sequence = call.copies = call.wait = 0
        self._unsent[call.plugin].append(call)

    def _park(self, session: Session) -> None:
        """Let long waits no longer keep the cluster from forgetting the answers given since.

        The cluster remembers 65,536 answers above the oldest open sequence. A parked wait lives
        on by its number, by which it is also given up.
        """
        newest = self._outbox.next_sequence
        parked: list[int] = []
        for sequence, call in session.open.items():
            if newest - sequence <= SPAN_MAX or call.state != WAITING:
                break
            parked.append(sequence)
        for sequence in parked:
            del session.open[sequence]

    def _sent(self) -> list[Call]:
        """The calls asked and not answered yet."""
        table = self.session.open if self.session is not None else {}
        calls = [call for call in table.values() if call.state == SENT]
        calls.extend(self._free.values())
        return calls

    def _everything(self) -> list[Call]:
        calls = list(self._free.values()) + self._free_unsent + self._doubts.held()
        for unsent in self._unsent.values():
            calls.extend(unsent)
        if self.session is not None:
            calls.extend(self.session.everything())
        return calls + self._undoing()

    def _undoing(self) -> list[Call]:
        """What is being undone: a wait that was parked is in no table any more."""
        return [call.target for call in self._undos() if call.target is not None]

    def _undos(self) -> list[Call]:
        """What undoes something, and is not confirmed."""
        undos = [call for unsent in self._unsent.values() for call in unsent]
        if self.session is not None:
            undos.extend(self.session.open.values())
        return [call for call in undos if call.target is not None]

    def _drop_abandoned(self) -> None:
        unsent = [group.unsent for group in self._groups.values() if group.unsent]
        for calls in (*self._unsent.values(), self._free_unsent, self._unplaced, *unsent):
            calls[:] = [call for call in calls if call.state != DONE]
        self._abandoned = 0

    def _count_room(self) -> None:
        """Only once there seems to be none: it looks at every partition."""
        unsent = sum(map(len, self._unsent.values())) + len(self._free_unsent)
        unsent += len(self._doubts)
        held = len(self.session.open) if self.session is not None else 0
        self._room = CALLS_MAX - held - unsent - len(self._free)
        if self._active or self._unplaced:
            apart = sum([group.calls() for group in self._active.values()])
            self._room -= apart + len(self._unplaced)

    def _set_deadline(self, call: Call, deadline: float) -> None:
        call.deadline = deadline
        self._deadline_count += 1
        heapq.heappush(self._deadlines, (deadline, self._deadline_count, call))
        if len(self._deadlines) > 2 * CALLS_MAX:  # most of them are of calls long done
            self._deadlines = [entry for entry in self._deadlines if not entry[2].completed]
            heapq.heapify(self._deadlines)

    def _run_out(self, now: float) -> None:
        """Cancel what was not granted in its time."""
        while self._deadlines and self._deadlines[0][0] <= now:
            call = heapq.heappop(self._deadlines)[2]
            if call.completed or call.deadline is None or call.deadline > now:
                continue
            if call.group or call.key is not None:
                self._overdue(call, now)
                continue
            if call.state == DONE:  # it was given up before it left
                continue
            # Within an owner nobody is told before this is surely undone: who goes on would count
            # on a grant that the cancel takes away (seed 950), or on those of a victim (1000, and
            # 2742, where this call leaves only with the cancel of another, or after it).
            owned = concerned(call.operation)
            if owned and call.state == UNSENT and self._doubts.concern(call):
                self._set_deadline(call, now + CANCEL_GRACE_S)
            elif call.state == UNSENT or (call.state == CANCELLING and not owned):
                self.cancel(call, now)
                self._complete(call, Timeout("not granted in time"))
            elif call.state == SENT and now < call.submitted_at + RESPONSE_GRACE_S:
                self._set_deadline(call, now + RESPONSE_GRACE_S / 10)
            else:
                self.cancel(call, now)
                if not owned:
                    self._set_deadline(call, now + CANCEL_GRACE_S)

    def _overdue(self, call: Call, now: float) -> None:
        """A call at a partition is out of time. If it may have been done, it goes on by itself."""
        if call.state == UNSENT:
            self.cancel(call, now)
            self._complete(call, Timeout("not done in time"))
        elif now < call.submitted_at + RESPONSE_GRACE_S:
            self._set_deadline(call, now + RESPONSE_GRACE_S / 10)
        elif isinstance(call.operation, Query) or call.copies <= 0:
            self._finish(call, Timeout("not done in time"))
        else:
            self._complete(call, Indeterminate("no answer came in time; it may have been done"))

    def _give_up(self, now: float) -> None:
        """Tell those who do not wait for their turn that the cluster has been silent too long:
        altogether, or twice as long to this call alone."""
        limit = now - self._timeout_s
        oldest = limit if self._heard_at <= limit else limit - self._timeout_s
        for call in self._everything():
            if call.waits or call.completed or call.submitted_at > oldest:
                continue
            text = self._silence(call, now, limit)
            if type(call.operation) in LETS_GO:
                self._complete(call, Indeterminate(f"the release is still under way: {text}"))
            elif type(call.operation) in ACQUIRING or call.state == UNSENT:
                self._complete(call, Unavailable(text))
                self.cancel(call, now)
            elif isinstance(call.operation, Query) or call.copies <= 0:
                self._finish(call, Unavailable(text))
            else:
                self._complete(call, Indeterminate(f"it may have been done: {text}"))

    def _silence(self, call: Call, now: float, limit: float) -> str:
        if self._heard_at <= limit:
            return self.nodes.silence(now - max(call.submitted_at, self._heard_at), limit)
        return (
            f"no answer for {now - call.submitted_at:.1f} s, though the leader "
            f"({self.nodes.leader}) answers others; does it know {call.plugin!r}?"
        )
