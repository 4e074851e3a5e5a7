"""Streams: messages come from leaders by credit.

The law: what a leader keeps of a stream, it keeps for a second and for its term; so it is told
again in every pulse, and at once where that matters. A hint that was lost is told once more, one
that comes twice is dropped, and what comes for nobody goes back.
"""

from __future__ import annotations

from collections.abc import Iterable

from ....protocols.plugin import GroupId
from ....protocols.queue.messages import Attend, Attended, Attending, Delivered
from ...errors import CoterieError
from .receivers import EMPTY, Hands, credit, hunger
from .records import Errands, Lease, Stream
from .settlements import Settlements

HOLD_S = 1.0
"""Messages fetched ahead for a program that took none for so long go back."""

DOUBT_S = 0.1
"""A hint takes no longer, if it comes at all."""

ROWS_MAX = 1_000
BEATS_MAX = 256


class Streams(Hands):
    """The streams of a client, and what its pulses say of them."""

    def __init__(self, errands: Errands, settlements: Settlements) -> None:
        super().__init__(errands, settlements)
        self._beats: dict[tuple[GroupId, float], list[Stream]] = {}

    # --- pulses ---------------------------------------------------------------------------------

    def groups(self) -> Iterable[GroupId]:
        """Where leaders are to be told of streams."""
        groups: dict[GroupId, None] = {}
        for stream in self._streams.values():
            if not stream.idle:
                groups[self._errands.group_of(stream.queue)] = None
        groups.pop(0, None)
        return groups

    def beat(self, group: GroupId, now: float) -> Attend | None:
        """What the leader of a partition is told of the streams there."""
        group_of = self._errands.group_of
        rows: list[Attending] = []
        streams: list[Stream] = []
        for stream in self._streams.values():
            if group_of(stream.queue) != group or not self._is_told_of(stream, now):
                continue
            wanted = credit(stream)
            streams.append(stream)
            rows.append(
                Attending(
                    stream.queue.name,
                    stream.number,
                    stream.known_token,
                    wanted,
                    min(wanted, hunger(stream)),
                    stream.begun,
                    stream.again,
                )
            )
            stream.allowance = wanted
            stream.again = False
            if len(rows) == ROWS_MAX:
                break
        if not rows:
            return None
        if len(rows) == ROWS_MAX:  # the next beat begins with the others
            for stream in streams:
                self._streams[stream.number] = self._streams.pop(stream.number)
        self._beats[group, now] = streams
        while len(self._beats) > BEATS_MAX:
            del self._beats[next(iter(self._beats))]
        return Attend(tuple(rows))

    def _is_told_of(self, stream: Stream, now: float) -> bool:
        if stream.fetched and not stream.hands and now - stream.taken_at > HOLD_S:
            stream.reserve = 0  # they go back at the end of the next turn
            self._change(stream)
        elif stream.reserve and not stream.hands:
            self._measure(stream, now)
        return bool(stream.hands or stream.reserve or stream.lingers or stream.allowance)

    def answered(self, group: GroupId, sent_at: float, result: Attended, now: float) -> None:
        """A leader has taken in a pulse, and tells up to which token it told us messages."""
        streams = self._beats.pop((group, sent_at), [])
        for stream, told in zip(streams, result.told, strict=False):
            if told < 0:
                stream.queue.declared = False
                stream.allowance = 0
                stream.lingers = 0
                self._change(stream)
            elif told > stream.known_token:
                self._doubt(stream, told, now)
            else:
                self._has_all(stream, sent_at)

    def _doubt(self, stream: Stream, told: int, now: float) -> None:
        """Something was told that has not come; if it has not for a while, it is lost."""
        if stream.doubt <= stream.known_token:
            stream.doubt, stream.doubt_at = told, now
        elif now - stream.doubt_at >= DOUBT_S:
            stream.doubt, stream.doubt_at = told, now
            stream.again = True
            self._change(stream)

    def _has_all(self, stream: Stream, sent_at: float) -> None:
        stream.doubt = 0
        if stream.lingers and not stream.hands and not stream.reserve:
            stream.lingers -= 1
            self._change(stream)
        if stream.leaving:
            stream.leaving = False
            for hand in list(stream.hands):
                if hand.leaves_at is not None:
                    stream.leaving = True
                    if hand.leaves_at <= sent_at:
                        self._leave(hand)
                        self._finish(hand, EMPTY)

    def led(self, group: GroupId) -> None:
        """A leader that does not know what was told: it tells again what is leased to us."""
        for stream in self._streams.values():
            if self._errands.group_of(stream.queue) == group:
                stream.again = True
                if stream.allowance:  # something may have been leased that was not told
                    stream.lingers = max(1, stream.lingers)
                stream.allowance = 0
                self._change(stream)

    def told(self, hint: Delivered, now: float) -> None:
        """Messages came."""
        stream = self._streams.get(hint.consumer)
        if stream is None or stream.queue.name != hint.queue or not stream.open:
            queue = self._errands.queue(hint.queue)
            for delivery in hint.deliveries:
                if stream is None or delivery.token > stream.known_token:
                    self._release(Lease(queue, delivery, now))
            return
        if hint.after > stream.known_token:
            stream.again = True  # something before these was lost
            self._change(stream)
            return
        size = 0
        came = 0
        for delivery in hint.deliveries:
            if delivery.token > stream.known_token:
                stream.known_token = delivery.token
                expires_at = now + delivery.left_us / 1e6
                stream.fetched.append(Lease(stream.queue, delivery, expires_at))
                size += len(delivery.body)
                came += 1
        if came:
            # A leader that gives more than we know of is told what we want now.
            stream.allowance = stream.allowance - came if came <= stream.allowance else 1
            average = stream.average_bytes or size / came
            stream.average_bytes = average + (size / came - average) / 8
            self._change(stream)

    # --- the end --------------------------------------------------------------------------------

    def close(self, error: CoterieError) -> list[Stream]:
        """End all hands and give back what was fetched; the streams to which more may have been
        leased."""
        self._closed = error
        leased: list[Stream] = []
        for stream in self._streams.values():
            for hand in list(stream.hands):
                self._leave(hand)
                self._finish(hand, error)
            for lease in stream.fetched:
                self._release(lease)
            stream.fetched.clear()
            stream.open = False
            stream.reserve = 0
            if stream.allowance or stream.lingers or stream.doubt or stream.again:
                leased.append(stream)
        for hand in (*self._looking, *(hand for hand, _ in self._looked)):
            self._finish(hand, error)
        return leased
