"""One queue's part of a selector's room. It is a receiver on that queue's stream."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum

from ....errors import Busy
from ...policy import LONG_AGO, NEVER
from ...records import Call
from ..receivers import EMPTY, Receivers
from ..records import Receiver, Stream, Subscription
from .watches import Watch


class Role(Enum):
    CLAIM = "Room for messages that were offered"
    STANDING = "Spare room, so that a new message is leased in the commit of its put"
    PROBE = "Credit without room. What arrives stays in the buffer, where it counts as an offer"


CLAIM, STANDING, PROBE = Role


class Reservation:
    """`on_result` gets this and a list of leases or an error, in mid-turn."""

    def __init__(
        self,
        receivers: Receivers,
        subscription: Subscription,
        stream: Stream,
        on_result: Callable[[Reservation, object], None],
    ) -> None:
        self._receivers = receivers
        self._on_result = on_result
        self._receiver: Receiver | None = None
        self.subscription = subscription
        self.stream = stream
        self.name = subscription.name
        self.watch: Watch | None = None
        self.role = CLAIM
        self.count = 0
        self.rank = 0
        self.order = (0, 0)
        """The `Offer.order` of its last claim."""
        self.shuffle = (0, 0)
        """Decides between equal queues that were served at the same time, or never."""
        self.claimed_at = self.asked_at = self.served_at = LONG_AGO
        self.check_at = NEVER
        """When to ask the leader whether a claim's messages are still there."""

    @property
    def is_confirming(self) -> bool:
        """It has messages whose start is being committed, so it cannot change."""
        return self._receiver is not None and not self._receiver.is_queued

    @property
    def is_probing(self) -> bool:
        return self.role is PROBE and self.count > 0

    def set(self, role: Role, count: int, now: float) -> None:
        self.role, self.count = role, count
        self.stream.has_room = role is not PROBE
        self.stream.is_spare = role is STANDING and self.stream.is_watched
        receiver = self._receiver
        if receiver is None:
            if count:
                self._submit(now)
        elif not count:
            self._receiver = None
            self._receivers.resolve(receiver, EMPTY)
        else:
            receiver.max_messages = count
            self._receivers.ask(receiver)

    def _submit(self, now: float) -> None:
        self._receiver = receiver = Receiver(
            key=self.name,
            defaults=self.subscription.defaults,
            queue=self.stream.queue,
            subscription=self.subscription,
            stream=self.stream,
            max_messages=self.count,
            done=self._on_done,
        )
        try:
            self._receivers.submit(receiver, now)
        except Busy as error:
            receiver.result = error
            self._on_done(receiver)

    def _on_done(self, receiver: Call) -> None:
        if receiver is self._receiver:
            self._receiver = None
            self._on_result(self, receiver.result)
