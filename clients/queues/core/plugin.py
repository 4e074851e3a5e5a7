"""The queues of a client: the attendant of the plugin "queue", of which each room is a part.

The law: what callers want is taken on here (`submit`), given up here (`cancel`), and completed
through the core like any call. Nothing leaves before the end of the turn.
"""

from __future__ import annotations

from collections.abc import Iterable

from ....protocols.plugin import GroupId, Hint, Query, Result
from ....protocols.queue.messages import (
    ACK,
    DRAINED,
    Attend,
    Attended,
    Attending,
    Came,
    Delivered,
    QueueSettings,
    Settle,
    Settlement,
)
from ...core.core import Core
from ...core.records import Call
from ...errors import CLOSED, Busy, CoterieError
from .puts import Puts
from .records import (
    NO_STREAM,
    PLUGIN,
    Errands,
    JoinRequest,
    PutRequest,
    QueueRequest,
    QueueState,
    Receiver,
    SettleRequest,
    Stream,
    Unsubscribe,
)
from .settlements import Settlements
from .streams import Streams
from .waits import Awaits


class QueueClientPlugin:
    """The pure client side of queues."""

    plugin = PLUGIN

    def __init__(self, core: Core) -> None:
        self._errands = errands = Errands(core)
        self._awaits = Awaits(errands)
        self._puts = Puts(errands, self._awaits)
        self._settlements = Settlements(errands)
        self._streams = Streams(errands, self._settlements)
        self._closing = False

    # --- what objects ask -----------------------------------------------------------------------

    def submit(self, errand: Call, now: float) -> None:
        """Take on an errand; it leaves at the end of the turn. Raises `Busy`, or `CoterieError`
        once closed."""
        if self._closing:
            raise CoterieError(CLOSED)
        assert isinstance(errand, QueueRequest) and errand.key is not None
        if type(errand) is Unsubscribe:
            self._end(errand)
            return
        errand.queue = self._errands.queue(errand.key)
        try:
            self._take_on(errand, errand.queue, now)
        except Busy:
            # A thread cancels it all the same, and it was counted nowhere. A settlement may go on.
            errand.completed = type(errand) is not SettleRequest
            raise

    def _take_on(self, errand: QueueRequest, queue: QueueState, now: float) -> None:
        if type(errand) is PutRequest:
            self._puts.submit(errand)
        elif type(errand) is SettleRequest:
            self._settlements.submit(errand)
        elif type(errand) is Receiver:
            errand.stream = self._stream_of(errand, queue)
            self._streams.submit(errand, now)
        elif type(errand) is JoinRequest:
            queue.draining.append(errand)
            self._awaits.wait(queue, DRAINED, 1, 0, lambda: self._drained(queue))

    def _stream_of(self, hand: Receiver, queue: QueueState) -> Stream:
        subscription = hand.subscription
        if subscription is None:
            if queue.hands is None:
                queue.hands = self._streams.open(queue, begun=True)
            return queue.hands
        if subscription.stream is None and not subscription.ended:
            subscription.stream = self._streams.open(
                queue, begun=False, auto_extend=subscription.auto_extend
            )
        return subscription.stream or NO_STREAM

    def _end(self, ending: Unsubscribe) -> None:
        subscription = ending.subscription
        subscription.ended = True
        if subscription.stream is not None:
            self._streams.end(subscription.stream)
        self._errands.finish(ending, None)

    def configured(self, name: str, settings: QueueSettings) -> None:
        """These are its settings from now on."""
        self._errands.queue(name).settings = settings

    def cancel(self, errand: Call, now: float) -> None:
        """Nobody waits for an errand any more. What was put or settled already stays so."""
        if type(errand) is PutRequest:
            self._puts.cancel(errand)
        elif type(errand) is Receiver:
            self._streams.cancel(errand)
        elif type(errand) is JoinRequest and errand in errand.queue.draining:
            errand.queue.draining.remove(errand)
            self._errands.finish(errand, None)
            if not errand.queue.draining:
                self._awaits.drop(errand.queue, DRAINED)

    def _drained(self, queue: QueueState) -> None:
        draining, queue.draining = queue.draining, []
        for errand in draining:
            self._errands.finish(errand, None)

    # --- what the core asks ---------------------------------------------------------------------

    def flush(self, now: float) -> None:
        """A turn ends: submit what was gathered in it."""
        self._streams.flush(now)
        self._settlements.flush(now)
        self._puts.flush(now)
        self._awaits.flush(now)

    def groups(self) -> Iterable[GroupId]:
        return self._streams.groups()

    def keepalive(self, group: GroupId, now: float) -> Query | None:
        return self._streams.beat(group, now)

    def on_keepalive(
        self, group: GroupId, term: int, sent_at: float, result: Result, now: float
    ) -> None:
        """A leader has taken in a beat."""
        if type(result) is Attended:
            self._streams.answered(group, sent_at, result, now)

    def on_notification(self, hint: Hint, now: float) -> None:
        """A hint came."""
        if type(hint) is Delivered:
            self._streams.told(hint, now)
            if self._closing:
                self._settlements.flush(now)
        elif type(hint) is Came:
            self._awaits.told(hint)

    def on_leader(self, group: GroupId, term: int, now: float) -> None:
        """Another leader: it knows nothing of what the old one kept in memory."""
        self._streams.led(group)
        self._awaits.led(group)

    def deadline(self) -> float | None:
        rooms = (self._errands, self._settlements, self._awaits, self._puts)
        times = [room.deadline() for room in rooms]
        return min((time for time in times if time is not None), default=None)

    def on_deadline(self, now: float) -> None:
        """Time has passed; what follows from it leaves at the end of the turn."""
        for errand in self._errands.run_out(now):
            if type(errand) is PutRequest:
                self._puts.run_out(errand)
            elif type(errand) is Receiver:
                self._streams.run_out(errand, now)
        self._settlements.on_deadline(now)

    # --- the end --------------------------------------------------------------------------------

    def close(self, now: float) -> None:
        """End every errand, give back what was fetched, and find out what else was leased."""
        error = CoterieError(CLOSED)
        self._closing = True
        self._puts.close(error)
        self._awaits.close()
        leased = self._streams.close(error)
        for queue in self._errands.queues.values():
            for errand in queue.draining:
                self._errands.finish(errand, error)
            queue.draining.clear()
        self._settlements.flush(now)
        for stream in leased:
            self._leave(stream, now)

    def _leave(self, stream: Stream, now: float) -> None:
        """Take back our credit: nothing more is leased to us then, but what may have been before.
        That stands in the log before a settlement that we make now (of no message there is), so it
        is told before an answer to what we ask after that."""
        name, number, queue = stream.queue.name, stream.number, stream.known_token
        attend = Attend((Attending(name, number, queue, 0, 0, stream.begun),))
        settle = Settle(name, (Settlement(0, 0, ACK),))
        ask = self._errands.ask
        ask(stream.queue, attend, lambda call: None, now)
        ask(stream.queue, settle, lambda call: self._last_word(stream, attend, now), now)

    def _last_word(self, stream: Stream, attend: Attend, now: float) -> None:
        self._errands.ask(stream.queue, attend, lambda call: None, now)
