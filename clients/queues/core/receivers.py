"""Hands: those who wait for messages, and how these are handed over.

The law: a message is handed over once, with its lease still good, and the cluster is told before
the program sees it, unless it counts as begun already. What came and cannot be handed over goes
back uncounted: when a hand has gone, when a program takes nothing for a second, when a stream ends.
So no message waits here while another consumer is idle, and nothing stays leased to nobody.
"""

from __future__ import annotations

from typing import Any

from ....protocols.errors import Code
from ....protocols.plugin import Failure
from ....protocols.queue.messages import BEGIN, EXTEND, RELEASE, Look, Looked
from ...core.records import Call
from ...errors import Busy, CoterieError
from .records import Errands, Lease, QueueState, Receiver, Stream
from .settlements import Settlements

RESERVE_MAX = 1_000
RESERVE_BYTES = 4 * 1024 * 1024
"""Messages, and bytes of them, that a stream has fetched ahead at most."""

RESERVE_S = 0.05
"""What a program takes in so long is fetched ahead, beyond what its hands take at once: slow work
leaves no message parked here."""

MISSING_PART = 4
"""The leader is told of idle hands at once when it knows of this part of them too few."""

MEASURED_S = 0.1
PROMPT = 0.9
"""A message that counts as begun keeps its lease as it is if so much of it is left."""

PROBE_S = 0.25
LOOK_AGAIN_S = 0.03
"""Who does not wait is answered after looking whether there is anything; who then loses the race
for it looks again, and has its answer after PROBE_S at the latest."""

HANDS_MAX = 65_536
STREAMS_MAX = 10_000
EMPTY = Failure(Code.WOULD_BLOCK, "the queue has nothing to give")


class Hands:
    """The streams of a client, and those who wait at them."""

    def __init__(self, errands: Errands, settlements: Settlements) -> None:
        self._errands = errands
        self._settlements = settlements
        self._streams: dict[int, Stream] = {}
        self._next = 1
        self._changed: list[Stream] = []
        self._looked: list[tuple[Receiver, object]] = []
        self._looking: list[Receiver] = []
        self._hands = 0
        self._closed: CoterieError | None = None

    # --- what programs do -----------------------------------------------------------------------

    def open(self, queue: QueueState, begun: bool, auto_extend: bool = False) -> Stream:
        """A new stream of a queue. Raises `Busy`."""
        if len(self._streams) >= STREAMS_MAX:
            self._drop_idle()
        stream = Stream(queue, self._next, begun, auto_extend)
        self._next += 1
        self._streams[stream.number] = queue.streams[stream.number] = stream
        return stream

    def submit(self, hand: Receiver, now: float) -> None:
        """Somebody waits for messages. Raises `Busy`."""
        if self._hands >= HANDS_MAX:
            raise Busy("too many wait for messages at this client; let some of them end")
        stream = hand.stream
        hand.submitted_at = now
        self._hands += 1
        if not stream.open:
            self._finish(hand, EMPTY)
            return
        if not stream.taken_since:
            stream.taken_since = stream.taken_at = now
        if hand.deadline is not None:
            self._errands.set_deadline(hand, hand.deadline)
        if hand.nonblocking and not stream.fetched:
            self._look(hand)
        else:
            self._join(hand)
            if hand.nonblocking:  # others in line may take what came
                self._errands.set_deadline(hand, now + LOOK_AGAIN_S)

    def cancel(self, hand: Receiver) -> None:
        """Nobody waits there any more: what had just been handed over goes back."""
        if not hand.completed:
            self._leave(hand)
            self._finish(hand, EMPTY)
        elif isinstance(hand.result, list):
            for lease in hand.result:
                self._release(lease)
            hand.result = []

    def run_out(self, hand: Receiver, now: float) -> None:
        """A hand's time is up. If it has waited only briefly, it first sees whether there is
        anything: what is free is had, however short a time one would wait."""
        end = hand.submitted_at + PROBE_S
        if now < end:
            self._look(hand)
            self._errands.set_deadline(hand, end)
        else:
            self._leave(hand)
            self._finish(hand, EMPTY)

    def end(self, stream: Stream) -> None:
        """Nobody will take from this stream any more."""
        if stream.open:
            stream.open = False
            stream.reserve = 0
            for hand in list(stream.hands):
                self._leave(hand)
                self._finish(hand, EMPTY)
            self._change(stream)

    # --- a turn ends ----------------------------------------------------------------------------

    def flush(self, now: float) -> None:
        """Hand over what came, and tell leaders what is wanted now."""
        looked, self._looked = self._looked, []
        for hand, result in looked:
            self._has_looked(hand, result, now)
        looking, self._looking = self._looking, []
        for hand in looking:
            self._ask_whether(hand, now)
        declared, self._errands.declared = self._errands.declared, []
        for queue in declared:
            for stream in queue.streams.values():
                self._change(stream)
                for hand in list(stream.hands) if queue.refused is not None else ():
                    self._leave(hand)
                    self._finish(hand, queue.refused)
        changed, self._changed = self._changed, []
        for stream in changed:
            self._hand_over(stream, now)
            self._wish(stream, now)
            stream.changed = False

    def _hand_over(self, stream: Stream, now: float) -> None:
        fetched, hands = stream.fetched, stream.hands
        stream.idle_most = max(stream.idle_most, stream.wanted)
        while fetched and hands:
            hand = hands[0]
            given: list[Lease] = []
            while fetched and len(given) < hand.max_messages:
                lease = fetched.popleft()
                if lease.expires_at > now:
                    given.append(lease)
                    self._begin(stream, lease, now)
                else:
                    self._release(lease)
            if given:
                self._leave(hand)
                self._finish(hand, given)
                stream.taken += len(given)
                stream.taken_at = now
        if fetched and not (stream.open and stream.reserve):
            while fetched:
                self._release(fetched.pop())
        self._measure(stream, now)

    def _begin(self, stream: Stream, lease: Lease, now: float) -> None:
        settings = lease.queue.settings
        visibility_us = 0 if settings is None else settings.visibility_us
        if not lease.delivery.begun:
            self._settlements.say(lease, BEGIN)
            lease.expires_at = max(lease.expires_at, now + visibility_us / 1e6)
        elif (
            lease.expires_at - now < PROMPT * visibility_us / 1e6
        ):  # begun for a hand that had gone
            self._settlements.say(lease, EXTEND, visibility_us)
            lease.expires_at = now + visibility_us / 1e6
        if stream.auto_extend:
            self._settlements.extend(lease, now)

    def _measure(self, stream: Stream, now: float) -> None:
        """How much to fetch ahead."""
        passed = now - stream.taken_since
        if stream.begun or not stream.open or passed < MEASURED_S:
            return
        rate = stream.taken / passed
        reserve = min(RESERVE_MAX, max(0, int(rate * RESERVE_S) - stream.idle_most))
        if stream.average_bytes:
            reserve = min(reserve, int(RESERVE_BYTES / stream.average_bytes))
        # It rises at once and falls by halves: a short pause shall not empty it.
        stream.reserve = max(reserve, stream.reserve // 2)
        stream.taken, stream.taken_since, stream.idle_most = 0, now, 0

    def _wish(self, stream: Stream, now: float) -> None:
        """Have the leader told if it would lease too little, or too much."""
        if stream.open and stream.hands:
            self._errands.declare(stream.hands[0], now)
        hungry, wanted, allowance = hunger(stream), credit(stream), stream.allowance
        missing = hungry - allowance > hungry // MISSING_PART
        running_low = 2 * (allowance + len(stream.fetched)) < stream.wanted + stream.reserve
        if (stream.again and not stream.idle) or missing or running_low:
            self._beat_soon(stream)
        elif not wanted and allowance:
            stream.lingers = 1
            self._beat_soon(stream)
        elif not wanted and not stream.lingers and not stream.open and not stream.fetched:
            self._drop(stream)

    def _beat_soon(self, stream: Stream) -> None:
        group = self._errands.group_of(stream.queue)
        if group and not stream.queue.declaring:
            self._errands.core.keepalive_soon(group)

    # --- details --------------------------------------------------------------------------------

    def _drop_idle(self) -> None:
        """Make room for another stream. An open iteration may be at work on a message, and will
        want the next."""
        streams = self._streams.values()
        idle = [stream for stream in streams if stream.idle and (stream.begun or not stream.open)]
        if not idle:
            raise Busy(f"{STREAMS_MAX} consumers are open in this client; close some of them")
        for stream in idle:
            self._drop(stream)

    def _drop(self, stream: Stream) -> None:
        self._streams.pop(stream.number, None)
        stream.queue.streams.pop(stream.number, None)
        if stream.queue.hands is stream:
            stream.queue.hands = None

    def _change(self, stream: Stream) -> None:
        if not stream.changed:
            stream.changed = True
            self._changed.append(stream)

    def _join(self, hand: Receiver) -> None:
        stream = hand.stream
        stream.hands.append(hand)
        stream.wanted += hand.max_messages
        self._change(stream)

    def _leave(self, hand: Receiver) -> None:
        stream = hand.stream
        if stream.hands and stream.hands[0] is hand:
            stream.hands.popleft()
        else:
            try:
                stream.hands.remove(hand)
            except ValueError:
                return
        stream.wanted -= hand.max_messages
        self._change(stream)

    def _finish(self, hand: Receiver, result: object) -> None:
        if not hand.completed:
            self._hands -= 1
            self._errands.finish(hand, result)

    def _release(self, lease: Lease) -> None:
        self._settlements.say(lease, RELEASE)

    def _look(self, hand: Receiver) -> None:
        if not hand.looking:
            hand.looking = True
            self._looking.append(hand)

    def _ask_whether(self, hand: Receiver, now: float) -> None:
        def answered(call: Call) -> None:
            self._looked.append((hand, call.result))
            if self._closed is not None:  # no turn will end that sees to it
                self._finish(hand, self._closed)

        look = Look(hand.stream.queue.name, exact=True)
        self._errands.ask(hand.stream.queue, look, answered, now)

    def _has_looked(self, hand: Receiver, result: Any, now: float) -> None:
        """There is something, or there is not; a hand that waits already may have it coming."""
        hand.looking = False
        if hand.completed:
            return
        waits = hand in hand.stream.hands
        if type(result) is not Looked:
            self._leave(hand)
            self._finish(hand, result)
        elif any(queue.ready and not queue.paused for queue in result.queues):
            if not waits:
                self._join(hand)
            self._errands.set_deadline(hand, now + LOOK_AGAIN_S)
        elif waits:
            hand.leaves_at = now
            hand.stream.leaving = True
            self._beat_soon(hand.stream)
        else:
            self._finish(hand, EMPTY)


def hunger(stream: Stream) -> int:
    """How many messages hands wait for."""
    return max(0, stream.wanted - len(stream.fetched))


def credit(stream: Stream) -> int:
    """How many messages the leader may lease to a stream beyond what came."""
    return max(0, stream.wanted + stream.reserve - len(stream.fetched))
