"""Credit-based flow control: tells leaders how much to deliver and takes in the deliveries.

A leader remembers a stream's credit for one second and one term, so every keepalive restates it.
Lost deliveries are requested again, duplicates are dropped, and unwanted ones are released.

A stream that has waited in vain for a second is *parked*: the leader wakes it when there are
messages, so it needs a keepalive only every few seconds. It polls again if one of those has no
response for `QUIET_S`.
"""

from __future__ import annotations

from collections.abc import Iterator

from ....protocols.plugin import GroupId
from ....protocols.queue.messages import (
    PARKED_TTL_S,
    ConsumerCredit,
    CreditUpdated,
    Delivered,
    MessagesReady,
    ParkConsumers,
    UpdateCredit,
)
from ..needs import Need
from ..policy import LONG_AGO, NEVER, QUIET_S, next_keepalive
from ..records import remember
from .automatic import AutomaticSettlements
from .prefetch import ROUND_TRIP_MAX_S
from .receivers import Receivers
from .records import Lease, Receipt, Stream, is_denied
from .registry import QueueRegistry
from .streams import Streams
from .timeouts import ReceiverTimeouts

SHORTFALL_DIVISOR = 4
"""Send credit at once when the leader lacks more than 1/n of what receivers and prefetch want."""

NO_RECALL_S = 2.0
"""A leader recalls a stream's prefetched messages 3 s after the last keepalive that it got."""

LOST_S = 0.1
"""A delivery that has not arrived after this long is considered lost."""

PARK_AFTER_S = 0.9
"""A stream that has not changed for this long is parked by its next keepalive."""

REFRESH = 2 / 3
"""Parked streams are renewed within this part of their TTL. A late renewal loses nothing."""

ROWS_MAX = 1_000
KEEPALIVES_MAX = 256


class FlowControl:
    """Keeps each stream's credit and deliveries in step with its leader."""

    def __init__(
        self,
        registry: QueueRegistry,
        streams: Streams,
        receivers: Receivers,
        timeouts: ReceiverTimeouts,
        automatic: AutomaticSettlements,
    ) -> None:
        self._registry = registry
        self._streams = streams
        self._receivers = receivers
        self._timeouts = timeouts
        self._automatic = automatic
        self._keepalives: dict[tuple[GroupId, float], list[Stream]] = {}
        self._watch = registry.core.watch
        self._watch.poll_handlers.append(self.refresh)
        self.refresh_at = NEVER
        """The earliest `Stream.refresh_at` of those that are asleep."""
        self._parked_s = PARKED_TTL_S
        """The last TTL that a leader has granted."""
        registry.core.needs.sources.append(self._needs)

    def flush(self, now: float) -> None:
        """Serve the receivers of each changed stream, then update its credit."""
        if now >= self.refresh_at:
            self._refresh_due(now)
        for stream in self._streams.take_changed():
            self._receivers.dispatch(stream, now)
            self._update_credit(stream, now)
            stream.park_at = now + PARK_AFTER_S
            self._streams.mark_handled(stream)

    def _update_credit(self, stream: Stream, now: float) -> None:
        """Request a keepalive if the leader has too little or too much credit."""
        if stream.wanted:
            self._registry.declare(stream.receivers[0], now)
        wanted, allowance = stream.credit, stream.allowance
        is_short = wanted - allowance > (stream.wanted + stream.prefetch) // SHORTFALL_DIVISOR
        if is_short or ((stream.resend or stream.parked) and not stream.idle):
            self._registry.keepalive_soon(stream.queue)
        elif not wanted and allowance:
            stream.lingers = True
            self._registry.keepalive_soon(stream.queue)
        elif not stream.open and stream.idle:
            self._streams.drop(stream)

    def groups(self) -> Iterator[GroupId]:
        """Yield the partitions that have active streams. A turn takes only the first."""
        seen: dict[GroupId, None] = {0: None}
        for stream in self._streams.active():
            if not stream.idle and (group := self._registry.group_of(stream.queue)) not in seen:
                seen[group] = None
                yield group

    def keepalive(self, group: GroupId, now: float) -> UpdateCredit | None:
        """Build the credit update for a partition's streams."""
        group_of = self._registry.group_of
        rows: list[ConsumerCredit] = []
        streams: list[Stream] = []
        for stream in self._streams.active():
            if group_of(stream.queue) != group or not self._needs_keepalive(stream, now):
                continue
            wanted = stream.credit
            streams.append(stream)
            rows.append(
                ConsumerCredit(
                    stream.queue.name,
                    stream.number,
                    stream.known_token,
                    wanted,
                    stream.demand,
                    begun=False,
                    resend=stream.resend,
                )
            )
            if stream.allowance and not wanted:  # a delivery may be in transit, and get lost
                stream.lingers = True
            if wanted:
                stream.granted_at = now
            stream.allowance = wanted
            stream.resend = False
            if len(rows) == ROWS_MAX:
                break
        if not rows:
            return None
        if len(rows) == ROWS_MAX:  # rotate, so the next keepalive covers the others
            for stream in streams:
                self._streams.move_to_end(stream)
        remember(self._keepalives, (group, now), streams, KEEPALIVES_MAX)
        # A park that fails is followed by ordinary updates, so that messages can still arrive.
        park = self._may_park(streams, now)
        for stream in streams:
            stream.parked = park
            if park and stream.park_at == LONG_AGO and now >= stream.refresh_at:  # a renewal
                self._sleep(stream, now + QUIET_S)
            if park:
                stream.park_at = now + PARK_AFTER_S
        return (ParkConsumers if park else UpdateCredit)(tuple(rows))

    def _may_park(self, streams: list[Stream], now: float) -> bool:
        if not all(now >= stream.park_at and _only_waits(stream) for stream in streams):
            return False
        self._watch.renew(now)
        return self._watch.is_active(now)

    def refresh(self, now: float) -> None:
        """Send a keepalive for all parked streams."""
        self.refresh_at = NEVER
        for stream in list(self._streams.asleep.values()):
            self._park_again(stream)

    def _needs(self, timeout_s: float, now: float) -> Iterator[Need]:
        """The leader must be able to wake a parked stream. One in a crowd has a longer TTL, and
        can wait for its renewal while the others take the messages."""
        core = self._registry.core
        for stream in self._streams.asleep.values():
            if self._parked_s <= PARKED_TTL_S or stream.heard_at < stream.granted_at:
                yield core.last_leader_of(self._registry.group_of(stream.queue)), now + timeout_s

    def _refresh_due(self, now: float) -> None:
        for stream in list(self._streams.asleep.values()):
            if now >= stream.refresh_at:
                self._park_again(stream)
                if stream.heard_at < stream.granted_at:  # the last renewal had no response
                    stream.park_at = now + PARK_AFTER_S
        self._set_refresh_at()

    def _sleep(self, stream: Stream, until: float) -> None:
        self._streams.sleep(stream)
        stream.refresh_at = until
        self.refresh_at = min(self.refresh_at, until)

    def _set_refresh_at(self) -> None:
        times = [stream.refresh_at for stream in self._streams.asleep.values()]
        self.refresh_at = min(times, default=NEVER)

    def _park_again(self, stream: Stream) -> None:
        self._streams.wake(stream)
        stream.park_at = LONG_AGO
        self._registry.keepalive_soon(stream.queue)

    def on_ready(self, notification: MessagesReady) -> None:
        stream = self._streams.get(notification.consumer)
        if stream is not None and stream.parked:
            self._streams.mark_changed(stream)

    def _needs_keepalive(self, stream: Stream, now: float) -> bool:
        queue = stream.queue
        if is_denied(queue.declare_error) or (queue.declaring and queue.settings is None):
            return False  # one forbidden queue would get the whole keepalive denied
        if stream.oldest_if_unwanted(now) is not None:
            stream.stop_prefetch()
            self._streams.mark_changed(stream)
        stream.resize_prefetch(0, stream.wanted, now)
        return not stream.idle

    def on_keepalive(
        self, group: GroupId, sent_at: float, result: CreditUpdated, now: float
    ) -> None:
        """Compare the last token that the leader sent on each stream with the last received."""
        streams = self._keepalives.pop((group, sent_at), [])
        for stream, last_sent in zip(streams, result.last_sent, strict=False):
            stream.heard_at = max(stream.heard_at, sent_at)
            is_latest_park = stream.parked and stream.park_at == sent_at + PARK_AFTER_S
            if is_latest_park and stream.number in self._streams.asleep:
                self._streams.wake(stream)  # the response decides whether it sleeps on
            if last_sent < 0:
                self._receivers.discard_prefetched(stream.queue)
                stream.queue.declared = False
                stream.allowance = 0
                stream.lingers = False
                self._streams.mark_changed(stream)
            elif last_sent > stream.known_token:
                self._on_missing(stream, last_sent, now)
                continue
            elif stream.number in (result.promised or ()):
                continue
            self._timeouts.on_caught_up(stream, sent_at, result.exhausted, now)
            self._on_caught_up(stream, sent_at)
            if is_latest_park and _only_waits(stream):
                self._sleep(stream, next_keepalive(sent_at, REFRESH * result.parked_s))
        if streams and streams[0].parked:
            self._parked_s = result.parked_s
            self._set_refresh_at()

    def on_denied(self, group: GroupId, sent_at: float) -> None:
        """The user was removed. Declaring the queues again reports that to the receivers."""
        for stream in self._keepalives.pop((group, sent_at), []):
            stream.queue.declared = False
            stream.allowance, stream.lingers = 0, False
            stream.stop_prefetch()
            self._streams.mark_changed(stream)

    def _on_missing(self, stream: Stream, last_sent: int, now: float) -> None:
        """Request a resend if a delivery has been missing for `LOST_S`."""
        if not stream.lingers:
            stream.lingers = True
            self._streams.mark_changed(stream)
        if stream.missing_token <= stream.known_token:
            stream.missing_token, stream.missing_since = last_sent, now
        elif now - stream.missing_since >= LOST_S:
            stream.missing_token, stream.missing_since = last_sent, now
            stream.resend = True
            self._streams.mark_changed(stream)

    def _on_caught_up(self, stream: Stream, sent_at: float) -> None:
        stream.missing_token = 0
        if stream.lingers and sent_at > stream.granted_at:  # or else more may have been leased
            stream.lingers = False
            self._streams.mark_changed(stream)

    def on_leader(self, group: GroupId) -> None:
        """Ask a new leader, which has no delivery state, to resend this client's leases."""
        for stream in self._streams:
            if self._registry.group_of(stream.queue) != group:
                continue
            if stream.number in self._streams.asleep:  # nothing was leased to it
                self._park_again(stream)
            else:
                stream.resend = True
                if stream.allowance:  # the old leader may have leased without notifying us
                    stream.lingers = True
                stream.allowance = 0
                self._streams.mark_changed(stream)

    def on_notification(self, notification: Delivered, now: float) -> None:
        """Add delivered messages to their stream's buffer, or release them if it is closed."""
        stream = self._streams.get(notification.consumer)
        if notification.deleted:
            if stream is not None:
                self._receivers.discard_prefetched(stream.queue)
            return
        if stream is None or stream.queue.name != notification.queue or not stream.open:
            queue = self._registry.queue(notification.queue)
            known_token = self._streams.known_token(notification.consumer)
            for delivery in notification.deliveries:
                if delivery.token > known_token:  # a duplicate's message may still be in use
                    self._automatic.release(Receipt(queue, delivery.id, delivery.token))
            return
        if notification.after > stream.known_token:
            stream.resend = True  # an earlier delivery was lost
            self._streams.mark_changed(stream)
            return
        stream.accepts_started = notification.accepts_started
        commit_s = min(stream.queue.response_s, ROUND_TRIP_MAX_S)
        size = 0
        count = 0
        for delivery in notification.deliveries:
            if delivery.token > stream.known_token:
                stream.known_token = delivery.token
                left_s = delivery.left_us / 1e6
                ttl_at = NEVER if delivery.ttl_us is None else now + delivery.ttl_us / 1e6
                # The frame may have waited in the socket, but it was sent after that response.
                certain_until = stream.heard_at + min(left_s - commit_s, NO_RECALL_S)
                stream.buffer.append(
                    Lease(stream.queue, delivery, now + left_s, ttl_at, certain_until, now)
                )
                size += len(delivery.body)
                count += 1
        if count:
            # If the leader exceeded the credit we know of, 1 forces another credit update.
            stream.allowance = stream.allowance - count if count <= stream.allowance else 1
            stream.recent.on_delivery(size / count)
            self._streams.mark_changed(stream)


def _only_waits(stream: Stream) -> bool:
    """Whether a stream has receivers, and nothing else that the leader must hear of."""
    queue = stream.queue
    busy = stream.changed or stream.buffer or stream.prefetch or stream.has_overdue
    unreported = (
        stream.missing_token or stream.confirming or queue.automatic or queue.automatic_in_flight
    )
    return bool(stream.receivers and not busy and not unreported)
