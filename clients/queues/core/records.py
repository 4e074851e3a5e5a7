"""What callers want of queues, as the pure core keeps it: errands, queues, fetched messages.

The law: an errand is a call that is never sent itself; what many callers want in one turn is sent
as one operation, and each of them is answered once. `done` of a call is called in the midst of a
turn: it notes what is to be done, and the end of the turn does it.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable
from typing import Any

import msgspec

from ....protocols.errors import Code
from ....protocols.plugin import Failure, GroupId, Message
from ....protocols.queue.messages import Declare, Declared, Delivery, QueueSettings, Row, Settlement
from ...core.core import Core
from ...core.records import Call
from ...errors import CoterieError, Indeterminate

PLUGIN = "queue"
KNOWN_MAX = 10_000
"""Queues that are remembered; beyond that, those without errands are forgotten, oldest first."""

DEADLINES_MIN = 16
"""So many deadlines are kept without looking whether their errands are done."""


class QueueState(msgspec.Struct, eq=False):
    """A queue as this client knows it.

    `group`: its partition, 0 while their number is unknown (`Errands.group_of`). `settings`: those
    stored, as last told;
    `doubtful`: they may have changed since `asked_at`. `declared`: a `Declare` was answered, or is
    on its way (`declaring`) before whatever else is asked; `refused`: why it was not done.
    `gathered`, `settling` and `saying`: what leaves at the end of the turn, the last on the core's
    own account, as (message, verb, argument). `blocked`: puts that wait for
    room, in their order. `held_at`: since when the gathered puts are held back; `put_bytes`: of
    those under way. `under_way`: calls on behalf of errands.
    """

    name: str
    group: GroupId = 0
    settings: QueueSettings | None = None
    declared: bool = False
    declaring: bool = False
    refused: Any = None
    doubtful: bool = False
    asked_at: float = float("-inf")
    gathered: list[PutRequest] = []
    settling: list[SettleRequest] = []
    saying: list[tuple[Lease, int, int]] = []
    blocked: deque[PutRequest] = msgspec.field(default_factory=deque)
    unblocking: int = 0
    draining: list[Call] = []
    streams: dict[int, Stream] = {}
    hands: Stream | None = None
    under_way: int = 0
    held_at: float | None = None
    put_bytes: int = 0

    @property
    def idle(self) -> bool:
        """Nobody wants anything of it now."""
        leaving = self.gathered or self.settling or self.saying
        busy = leaving or self.blocked or self.draining or self.under_way
        return not busy and all(stream.idle for stream in self.streams.values())


UNKNOWN = QueueState("")
USUAL = QueueSettings()


class QueueRequest(Call, eq=False, kw_only=True):
    """What a caller wants of the queue `key`; never sent itself, so that it has no `operation`.
    `wish`: the queue's settings, if there is none of that name. `known` is filled in when it is
    taken on."""

    plugin: str = PLUGIN
    operation: Message = USUAL
    defaults: QueueSettings = USUAL
    queue: QueueState = msgspec.field(default_factory=lambda: UNKNOWN)


class PutRequest(QueueRequest, eq=False, kw_only=True):
    """Messages of one caller. `whole`: all or none; else it is one. `waits`: for room, if the queue
    is one that lets wait. `sent`: it may be stored. `blocked`: it waits for room; `unblocked`: it
    had, and tries anew. `again`: how often the queue was made for it. `number`: in order of their
    coming, which they keep when they are tried anew."""

    rows: tuple[Row, ...]
    size: int = 0
    whole: bool = False
    sent: bool = False
    blocked: bool = False
    unblocked: bool = False
    again: int = 0
    number: int = 0


class SettleRequest(QueueRequest, eq=False, kw_only=True):
    """What is said of one message; without a `future` nobody waits to hear how it went. `held`: the
    message, if the core keeps it."""

    row: Settlement
    lease: Lease | None = None


class JoinRequest(QueueRequest, eq=False, kw_only=True):
    """A caller waits for the queue to be drained."""


class Lease(msgspec.Struct, eq=False):
    """A message that was leased to this client. `until`: when the lease surely has run out, on our
    clock. `extends`: it is extended until it is settled."""

    queue: QueueState
    delivery: Delivery
    expires_at: float
    auto_extend: bool = False


class Subscription(msgspec.Struct, eq=False):
    """Where one iteration, or one consumer, takes its messages from. Its stream is opened at the
    first use and `ended` once. `extends`: what is handed over is kept leased until settled."""

    name: str
    defaults: QueueSettings
    auto_extend: bool = False
    stream: Stream | None = None
    ended: bool = False


class Unsubscribe(QueueRequest, eq=False, kw_only=True):
    """Nobody takes from a tap any more: what was fetched ahead goes back."""

    subscription: Subscription


class Receiver(QueueRequest, eq=False, kw_only=True):
    """A caller waits for at most `most` messages; its result is a list of `Held`. `tap`: where;
    without one, where those wait who `get` from the queue.

    `looks`: it does not wait, but first asks whether there is anything. `looking`: it asks.
    `leaves_at`: there was nothing then; it goes unless something is on its way.
    """

    subscription: Subscription | None = None
    stream: Stream = msgspec.field(default_factory=lambda: nowhere())
    max_messages: int = 1
    nonblocking: bool = False
    looking: bool = False
    leaves_at: float | None = None


class Stream(msgspec.Struct, eq=False):
    """A consumer: messages flow from the leader to hands.

    `begun`: what comes counts as begun at once, for it only comes for hands (`get`); else there may
    be a `reserve` of messages fetched ahead, as many as the program takes in a moment beyond those
    its hands wait for (at most `idle_most`, lately).
    `leaving`: some of the hands may have a `leaves_at`.
    `known_token`: all that was leased up to it came. `allowance`: how many more the leader may
    lease. `lingers`: beats still wanted though nobody waits, to hear of what was leased meanwhile.
    `doubt`: a token that was told, and had not come at `doubt_at`; `again`: have it told once more.
    """

    queue: QueueState
    number: int
    begun: bool
    auto_extend: bool = False
    hands: deque[Receiver] = msgspec.field(default_factory=deque)
    wanted: int = 0
    leaving: bool = False
    fetched: deque[Lease] = msgspec.field(default_factory=deque)
    known_token: int = 0
    allowance: int = 0
    reserve: int = 0
    idle_most: int = 0
    lingers: int = 0
    doubt: int = 0
    doubt_at: float = 0.0
    again: bool = False
    open: bool = True
    changed: bool = False
    taken: int = 0
    taken_since: float = 0.0
    taken_at: float = 0.0
    average_bytes: float = 0.0

    @property
    def idle(self) -> bool:
        """Nobody waits, and nothing comes."""
        busy = self.hands or self.fetched or self.reserve or self.lingers or self.allowance
        return not busy


NO_STREAM = Stream(UNKNOWN, 0, True, open=False)


def nowhere() -> Stream:
    """The stream of who waits at none yet: one that is over."""
    return NO_STREAM


class Errands:
    """What the rooms of the queues' core share: the queues known, the errands' deadlines, and the
    way to the cluster."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self.queues: dict[str, QueueState] = {}
        self.declared: list[QueueState] = []
        """Queues of which a `Declare` was answered, since somebody last emptied this list."""
        self._deadlines: list[tuple[float, int, Call]] = []
        self._deadlines_most = DEADLINES_MIN
        self._count = 0

    def queue(self, name: str) -> QueueState:
        """A queue by its name."""
        found = self.queues.get(name)
        if found is None:
            if len(self.queues) >= KNOWN_MAX:
                self._forget_some()
            found = self.queues[name] = QueueState(name)
        return found

    def _forget_some(self) -> None:
        idle = [name for name, queue in self.queues.items() if queue.idle]
        for name in idle[: KNOWN_MAX // 10]:
            del self.queues[name]

    def group_of(self, queue: QueueState) -> GroupId:
        """The partition of a queue; 0 while unknown."""
        if not queue.group:
            queue.group = self.core.group_of(queue.name)
        return queue.group

    def ask(
        self,
        queue: QueueState,
        operation: Message,
        done: Callable[[Call], None],
        now: float,
        waits: bool = False,
    ) -> None:
        """Send an operation or query about a queue; `done` is called with its call, also when it
        is refused here."""
        queue.under_way += 1

        def answered(call: Call) -> None:
            queue.under_way -= 1
            done(call)

        call = Call(PLUGIN, operation, waits=waits, key=queue.name, done=answered)
        try:
            self.core.submit(call, now)
        except CoterieError as error:
            call.result = error
            answered(call)

    def declare(self, errand: QueueRequest, now: float) -> None:
        """See to it that there is such a queue, before what is asked next of it; if it has to be
        made, as this errand wishes."""
        queue = errand.queue
        if not queue.declared:
            queue.declared = queue.declaring = True
            operation = Declare(queue.name, errand.defaults)
            self.ask(queue, operation, lambda call: self._declared(queue, call), now, waits=True)

    def _declared(self, queue: QueueState, call: Call) -> None:
        result: Any = call.result
        queue.declaring = False
        if type(result) is Declared:
            queue.settings, queue.refused = result.settings, None
        elif type(result) is Indeterminate:
            # Who waits outlives the silence; said again it does no harm.
            queue.declared, queue.refused = False, None
        else:
            queue.declared, queue.refused = False, result
        self.declared.append(queue)

    def finish(self, errand: Call, result: object) -> None:
        """Answer an errand, once."""
        if not errand.completed:
            self.core.complete(errand, result)

    def set_deadline(self, errand: Call, deadline: float) -> None:
        """Let `run_out` be told of an errand at `deadline`."""
        errand.deadline = deadline
        self._count += 1
        heapq.heappush(self._deadlines, (deadline, self._count, errand))
        if len(self._deadlines) > self._deadlines_most:
            # An errand that is done holds bodies still. Looked at whenever they have doubled, all
            # of them cost as much as one look each.
            self._deadlines = [entry for entry in self._deadlines if not entry[2].completed]
            heapq.heapify(self._deadlines)
            self._deadlines_most = max(DEADLINES_MIN, 2 * len(self._deadlines))

    def deadline(self) -> float | None:
        """When an errand runs out of time next."""
        deadlines = self._deadlines
        while deadlines and deadlines[0][2].completed:
            heapq.heappop(deadlines)
        return deadlines[0][0] if deadlines else None

    def run_out(self, now: float) -> list[Call]:
        """The errands whose time is up."""
        over: list[Call] = []
        while self._deadlines and self._deadlines[0][0] <= now:
            deadline, _, errand = heapq.heappop(self._deadlines)
            if not errand.completed and errand.deadline == deadline:
                over.append(errand)
        return over


def is_missing(result: object) -> bool:
    """True if a queue was not there: never declared, or deleted since."""
    return type(result) is Failure and result.code is Code.NO_QUEUE
