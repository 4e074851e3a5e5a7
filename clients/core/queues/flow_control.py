"""Credit-based flow control: tells leaders how much to deliver and takes in the deliveries.

A leader remembers a stream's credit for one second and one term, so every keepalive restates it.
Lost deliveries are requested again, duplicates are dropped, and unwanted ones are released.

A stream that has waited in vain for a second is *parked*: the leader wakes it when there are
messages, so it needs a keepalive only every few seconds. It polls again if one of those has no
response for `QUIET_S`. `states.py` lists the states.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from ....protocols.plugin import GroupId
from ....protocols.queue.messages import (
    PARKED_TTL_S,
    ConsumerCredit,
    CreditUpdated,
    Delivered,
    Delivery,
    MessagesReady,
    ParkConsumers,
    UpdateCredit,
)
from ..locating.needs import Need
from ..policy import NEVER, QUIET_S, next_keepalive
from ..records import remember
from .automatic import AutomaticSettlements
from .busy import BusyReports
from .pace import paced_at
from .prefetch import ROUND_TRIP_MAX_S
from .receivers import Receivers
from .records import Receipt, Stream, is_denied, leases_of
from .registry import QueueRegistry
from .states import (
    ASLEEP,
    CLOSED,
    CURRENT,
    DUE,
    FORGOTTEN,
    MISSING,
    PARKING,
    POLLING,
    RENEWING,
    UNSURE,
    WAKING,
    Event,
)
from .streams import Streams
from .timeouts import ReceiverTimeouts

SHORTFALL_DIVISOR = 4
"""Send credit at once when the leader lacks more than 1/n of what receivers and prefetch want."""

NO_RECALL_S = 2.0
"""A leader recalls a stream's prefetched messages 3 s after the last keepalive that it got."""

LOST_S = 0.1
"""A delivery that has not arrived after this long is considered lost."""

IN_LINK_MAX = 1 / 4
"""After a delivery that spent this part of its lease in the link, a stream lets the link drain.
Otherwise leases would end there, and their messages would be sent again and again."""

PARK_AFTER_S = 0.9
"""A stream that has not changed for this long is parked by its next keepalive."""

REFRESH = 2 / 3
"""Parked streams are renewed within this part of their TTL. A late renewal loses nothing."""

ROWS_MAX = 1_000
KEEPALIVES_MAX = 256


class _Keepalive(NamedTuple):
    number: int
    streams: Sequence[Stream]
    parks: bool


_UNKNOWN = _Keepalive(0, (), False)


class FlowControl:
    """Keeps each stream's credit and deliveries in step with its leader."""

    def __init__(
        self,
        registry: QueueRegistry,
        streams: Streams,
        receivers: Receivers,
        timeouts: ReceiverTimeouts,
        automatic: AutomaticSettlements,
        on_exhausted: Callable[[Stream, float], None],
    ) -> None:
        self._on_exhausted = on_exhausted
        self._registry = registry
        self._streams = streams
        self._receivers = receivers
        self._timeouts = timeouts
        self._automatic = automatic
        self.busy = BusyReports(registry, streams)
        self._keepalives: dict[tuple[GroupId, float], _Keepalive] = {}
        self._last_number = 0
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
        for stream in list(self._streams.changed):
            self._receivers.dispatch(stream, now)
            self._update_credit(stream, now)
            stream.park_at = now + PARK_AFTER_S
            self._streams.mark_handled(stream)
        if now >= self.busy.due_at:
            self.busy.send_due(now)

    def _update_credit(self, stream: Stream, now: float) -> None:
        """Request a keepalive if the leader has too little or too much credit."""
        if stream.wanted:
            self._registry.declare(stream.receivers[0], now)
        if stream.is_congested:
            stream.is_congested = self._registry.core.links.is_any_full(now)
        wanted, allowance = stream.credit, stream.allowance
        if not wanted:
            self.busy.on_no_credit(stream, now)
        is_short = wanted - allowance > (stream.wanted + stream.prefetch) // SHORTFALL_DIVISOR
        if stream.is_reserved:  # Its unused credit lasts, as a rule, until the next keepalive.
            is_short = is_short and allowance <= wanted // SHORTFALL_DIVISOR
        if is_short or stream.deliveries is MISSING or (stream.state is WAKING and not stream.idle):
            self._registry.keepalive_soon(stream.queue)
        elif not wanted and allowance:
            self._streams.on_event(stream, Event.IN_TRANSIT)
            self._registry.keepalive_soon(stream.queue)
        elif stream.state is CLOSED and stream.idle:
            self.busy.on_closed(stream, now)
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
        streams: list[Stream] = []
        for stream in self._streams.active():
            if group_of(stream.queue) == group and self._needs_keepalive(stream, now):
                streams.append(stream)
                if len(streams) == ROWS_MAX:
                    break
        if not streams:
            return None
        if len(streams) == ROWS_MAX:  # rotate, so the next keepalive covers the others
            for stream in streams:
                self._streams.move_to_end(stream)
        # A response names only the time of its request, so those of one instant share a number.
        self._last_number += 1
        number = self._keepalives.get((group, now), _UNKNOWN).number or self._last_number
        keepalive = _Keepalive(number, streams, self._may_park(streams, now))
        remember(self._keepalives, (group, now), keepalive, KEEPALIVES_MAX)
        rows = tuple([self._restate_credit(stream, keepalive, now) for stream in streams])
        return ParkConsumers(rows) if keepalive.parks else UpdateCredit(rows)

    def _restate_credit(self, stream: Stream, keepalive: _Keepalive, now: float) -> ConsumerCredit:
        row = ConsumerCredit(
            stream.queue.name,
            stream.number,
            stream.known_token,
            stream.credit,
            stream.demand,
            begun=False,
            resend=stream.deliveries is MISSING,
            reserved=stream.is_reserved,
            spare=stream.is_spare,
        )
        if row.credit:
            stream.credit_request = keepalive.number
        elif stream.allowance:
            self._streams.on_event(stream, Event.IN_TRANSIT)
        stream.allowance = row.credit
        self._streams.on_event(stream, Event.PARK_SENT if keepalive.parks else Event.POLL_SENT)
        if keepalive.parks:
            # A park that fails is followed by ordinary updates, so that messages can still arrive.
            stream.park_at = now + PARK_AFTER_S
        if stream.state is RENEWING:
            stream.refresh_at = now + QUIET_S
            self.refresh_at = min(self.refresh_at, stream.refresh_at)
        return row

    def _may_park(self, streams: list[Stream], now: float) -> bool:
        for stream in streams:
            has_waited = stream.state in (DUE, FORGOTTEN) or now >= stream.park_at
            if not (has_waited and self._only_waits(stream)):
                return False
        self._watch.renew(now)
        return self._watch.is_active(now)

    def _only_waits(self, stream: Stream) -> bool:
        """Whether a stream has receivers, and nothing else that the leader must hear of."""
        queue = stream.queue
        busy = stream in self._streams.changed or stream.buffer or stream.prefetch or stream.overdue
        unreported = (
            stream.missing_token
            or stream.confirming
            or queue.automatic
            or queue.automatic_in_flight
        )
        return bool(stream.receivers and not busy and not unreported)

    def refresh(self, now: float) -> None:
        """Send a keepalive for all parked streams."""
        self.refresh_at = NEVER
        for stream in list(self._streams.asleep.values()):
            self._wake(stream, Event.RECONNECT)

    def _needs(self, timeout_s: float, now: float) -> Iterator[Need]:
        """The leader must be able to wake a parked stream. One in a crowd has a longer TTL, and
        can wait for its renewal while the others take the messages."""
        core = self._registry.core
        for stream in self._streams.asleep.values():
            if self._parked_s <= PARKED_TTL_S or stream.state is RENEWING:
                yield core.last_leader_of(self._registry.group_of(stream.queue)), now + timeout_s

    def _refresh_due(self, now: float) -> None:
        for stream in list(self._streams.asleep.values()):
            if now >= stream.refresh_at:
                self._wake(stream, Event.TIMER)
                stream.park_at = now + PARK_AFTER_S
        self._set_refresh_at()

    def _set_refresh_at(self) -> None:
        times = [stream.refresh_at for stream in self._streams.asleep.values()]
        self.refresh_at = min(times, default=NEVER)

    def _wake(self, stream: Stream, event: Event) -> None:
        self._streams.on_event(stream, event)
        self._registry.keepalive_soon(stream.queue)

    def on_ready(self, notification: MessagesReady) -> None:
        stream = self._streams.get(notification.consumer)
        if stream is not None and stream.state is not POLLING:
            self._streams.mark_changed(stream)

    def _needs_keepalive(self, stream: Stream, now: float) -> bool:
        queue = stream.queue
        if is_denied(queue.declare_error) or (queue.declaring and queue.settings is None):
            return False  # one forbidden queue would get the whole keepalive denied
        if queue.declaring and queue.expects:
            return False  # credit must not overtake the settings
        if stream.oldest_if_unwanted(now) is not None:
            stream.stop_prefetch()
            self._streams.mark_changed(stream)
        stream.resize_prefetch(0, stream.wanted, now)
        return not stream.idle

    def on_keepalive(
        self, group: GroupId, sent_at: float, result: CreditUpdated, now: float
    ) -> None:
        """Compare the last token that the leader sent on each stream with the last received."""
        keepalive = self._keepalives.pop((group, sent_at), _UNKNOWN)
        for stream, last_sent in zip(keepalive.streams, result.last_sent, strict=False):
            stream.heard_at = max(stream.heard_at, sent_at)
            is_promised = stream.number in (result.promised or ())
            if last_sent < 0:
                self._receivers.discard_prefetched(stream.queue)
                self._on_refused(stream)
            if last_sent > stream.known_token:
                self._on_missing(stream, last_sent, now)
            elif not is_promised:
                is_exhausted = stream.number in (result.exhausted or ())
                self._timeouts.on_caught_up(stream, sent_at, is_exhausted)
                self._on_caught_up(stream, keepalive)
                if is_exhausted:
                    self._on_exhausted(stream, now)
            if stream.state in (PARKING, RENEWING) and stream.credit_request == keepalive.number:
                sleeps = not is_promised and self._only_waits(stream)
                self._streams.on_event(stream, Event.PARK_CONFIRMED if sleeps else Event.CHANGE)
                stream.refresh_at = next_keepalive(sent_at, REFRESH * result.parked_s)
        if keepalive.parks:
            self._parked_s = result.parked_s
            self._set_refresh_at()

    def on_denied(self, group: GroupId, sent_at: float) -> None:
        """The user was removed. Declaring the queues again reports that to the receivers."""
        for stream in self._keepalives.pop((group, sent_at), _UNKNOWN).streams:
            stream.stop_prefetch()
            self._on_refused(stream)

    def _on_refused(self, stream: Stream) -> None:
        stream.queue.declared = False
        stream.allowance = 0
        self._change(stream, Event.REFUSED)

    def _on_missing(self, stream: Stream, last_sent: int, now: float) -> None:
        """Request a resend if a delivery has been missing for `LOST_S`."""
        if stream.deliveries is CURRENT:
            self._change(stream, Event.IN_TRANSIT)
        if stream.missing_token <= stream.known_token:
            stream.missing_token, stream.missing_since = last_sent, now
        elif now - stream.missing_since >= LOST_S:
            stream.missing_token, stream.missing_since = last_sent, now
            self._change(stream, Event.LOSS)

    def _on_caught_up(self, stream: Stream, keepalive: _Keepalive) -> None:
        stream.missing_token = 0
        if stream.deliveries is UNSURE and keepalive.number > stream.credit_request:
            self._change(stream, Event.DRAINED)

    def _change(self, stream: Stream, event: Event) -> None:
        self._streams.on_event(stream, event)
        self._streams.mark_changed(stream)

    def on_leader(self, group: GroupId) -> None:
        """Ask a new leader, which has no delivery state, to resend this client's leases."""
        for stream in self._streams:
            if self._registry.group_of(stream.queue) != group:
                continue
            if stream.state in ASLEEP:  # nothing was leased to it
                self._wake(stream, Event.RECONNECT)
            elif stream.may_get_more:  # the old leader may have leased without notifying us
                stream.allowance = 0
                self._change(stream, Event.LOSS)

    def on_notification(self, notification: Delivered, now: float) -> None:
        """Add delivered messages to their stream's buffer, or release them if it is closed."""
        stream = self._streams.get(notification.consumer)
        if notification.deleted:
            if stream is not None:
                self._receivers.discard_prefetched(stream.queue)
                stream.queue.pace = None
            return
        if stream is None or stream.queue.name != notification.queue or stream.state is CLOSED:
            queue = self._registry.queue(notification.queue)
            known_token = self._streams.known_token(notification.consumer)
            for delivery in notification.deliveries:
                if delivery.token > known_token:  # a duplicate's message may still be in use
                    self._automatic.release(Receipt(queue, delivery.id, delivery.token))
            return
        if notification.after > stream.known_token:
            self._change(stream, Event.LOSS)
            return
        stream.queue.takeable = notification.takeable
        stream.queue.pace = paced_at(
            stream.queue.pace, notification.interval_ns / 1e9, notification.group_interval_ns / 1e9
        )
        if notification.no_prefetch:  # Credit for it would put off the request for each message.
            stream.stop_prefetch()
        if new := [one for one in notification.deliveries if one.token > stream.known_token]:
            self._add_to_buffer(stream, new, now)

    def _add_to_buffer(self, stream: Stream, deliveries: list[Delivery], now: float) -> None:
        queue, count = stream.queue, len(deliveries)
        commit_s = min(queue.response_s, ROUND_TRIP_MAX_S)
        shortest_s = min([one.left_us for one in deliveries]) / 1e6
        # The frame may have waited in the socket, but it was sent after that response.
        certain_until = stream.heard_at + min(shortest_s - commit_s, NO_RECALL_S)
        stream.buffer.extend(leases_of(queue, deliveries, certain_until, now))
        stream.known_token = deliveries[-1].token
        core, is_late = self._registry.core, now - stream.heard_at > IN_LINK_MAX * shortest_s
        stream.is_congested = is_late and core.links.is_any_full(now)
        # If the leader exceeded the credit we know of, 1 forces another credit update.
        stream.allowance = stream.allowance - count if count <= stream.allowance else 1
        stream.recent.on_delivery(sum([len(one.body) for one in deliveries]) / count)
        self._streams.mark_changed(stream)
