"""Knows what is still in the link to each node, and so decides every resend of a late call.

`protocols/common/resends.py` gives the rule. Every `Locate` and keepalive serves as a probe, so an
idle client sends nothing for it. While a probe waits and bytes move, the link is *flowing*: the
node is not silent, and the calls in the link are not repeated. They do not time out either, unless
the bytes turn out to be notifications, which may go on for ever.

A session must not wait behind its client's bulk. While probes do, a copy of each takes an
*express* connection, which carries no bulk. So do copies of a queue's settlements.

Notifications also move bytes when no request gets through. If a trickle of them is all that arrives
while a probe waits, the link is not full but *one-way*, and the driver replaces its connection.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import TypeVar

from ....protocols.common.resends import LOST_S, SERVICE_S, Probes, ResendBudget
from ..policy import LONG_AGO, NEVER, RESEND_S, SUSPECT_S
from ..records import UNSENT, Call, remember

C = TypeVar("C", bound=Call)

PROBES_MAX = 256
"""Unanswered probes to remember, per link."""

TRICKLE_BYTES = 16_384
"""A full link moves more than this in `LOST_S`."""


def probe_pause_s(waited_s: float) -> float:
    """The least time between probes to a node that has owed a response for `waited_s`."""
    return min(waited_s / 2, RESEND_S)


class _Link:
    def __init__(self) -> None:
        self.probes = Probes()
        self.unanswered: dict[int, float] = {}
        """When each probe was sent, by sequence number."""
        self.probed_at = self.answered_probe_at = LONG_AGO
        """When the last probe was sent, and the last one that has its response."""
        self.waiting_since = NEVER
        """For the response to a probe."""
        self.sample: tuple[float, int, int] | None = None
        """The time and values of the last byte counts, unless a probe has returned since."""
        self.flowed_at = self.bulk_sent_at = self.reconnected_at = self.notified_at = LONG_AGO
        self.carried_at = LONG_AGO
        """The last `flowed_at` that is known to be due to requests or responses."""

    def on_bytes(self, moved_at: float, now: float) -> None:
        if self.waiting_since <= now - SERVICE_S:
            self.flowed_at = max(self.flowed_at, moved_at)


class Links:
    """`probe` sends `Locate` to an endpoint."""

    def __init__(self, probe: Callable[[str], None]) -> None:
        self.bytes_moved: Callable[[str], int] = lambda _: 0
        """The driver's count for an endpoint. It changes while a frame is partly transferred."""
        self.bytes_uploaded: Callable[[str], int] = lambda _: 0
        """The part of that count that goes to the node."""
        self.one_way: dict[str, None] = {}
        """The endpoints whose connection the driver has yet to replace."""
        self._trickles: dict[str, tuple[float, int]] = {}
        """The time and byte count at a notification that no response has followed."""
        self._probe = probe
        self._links: defaultdict[str | None, _Link] = defaultdict(_Link)
        self._budget = ResendBudget()

    # Events

    def on_probe(self, endpoint: str, sequence: int, now: float) -> bool:
        """Note a probe that is being sent. Return whether it will wait behind bulk."""
        link = self._sample(endpoint, now)
        if sequence not in link.unanswered:
            remember(link.unanswered, sequence, now, PROBES_MAX)
        link.probed_at = now
        link.waiting_since = min(link.waiting_since, now)
        return self.is_behind_bulk(endpoint, now)

    def on_probe_response(self, endpoint: str, sequences: Sequence[int], now: float) -> None:
        link = self._links[endpoint]
        for sequence in sequences:
            if (sent_at := link.unanswered.pop(sequence, None)) is not None:
                link.probes.on_response(sent_at, now)
                link.answered_probe_at = latest = max(link.answered_probe_at, sent_at)
                link.waiting_since = latest if latest < link.probed_at else NEVER
                link.sample = None

    def on_response(self, endpoint: str) -> None:
        self._trickles.pop(endpoint, None)
        link = self._links[endpoint]
        link.carried_at = link.flowed_at

    def on_notification(self, endpoint: str, now: float) -> None:
        link = self._links[endpoint]
        link.notified_at = now
        if link.waiting_since > now - SUSPECT_S:
            return
        start = self._trickles.get(endpoint)
        if start is None or start[0] <= now - LOST_S:
            count = self.bytes_moved(endpoint)
            self._trickles[endpoint] = (now, count)
            self.watch(endpoint, now)  # The node may have dropped the probe that waits.
            if start is not None and 0 < count - start[1] < TRICKLE_BYTES:
                self.one_way[endpoint] = None

    def on_bulk_sent(self, endpoint: str, now: float) -> None:
        self._links[endpoint].bulk_sent_at = now

    def on_bulk_received(self, endpoint: str, now: float) -> None:
        self._links[endpoint].on_bytes(now, now)

    def on_unusable_frame(self, endpoint: str) -> None:
        """A node of another version or cluster answers no probe, so its bytes are no progress."""
        link = self._links[endpoint]
        link.flowed_at, link.carried_at, link.sample = LONG_AGO, LONG_AGO, None

    def on_reconnected(self, endpoint: str, now: float) -> None:
        link = self._links[endpoint]
        link.reconnected_at, link.waiting_since, link.sample = now, NEVER, None
        self._trickles.pop(endpoint, None)

    def forget(self, endpoint: str) -> None:
        self._links.pop(endpoint, None)
        self._trickles.pop(endpoint, None)

    def watch(self, endpoint: str, now: float) -> None:
        """Call this regularly while a response is late. Probes slow down while they wait."""
        link = self._sample(endpoint, now)
        if now - link.probed_at >= max(SUSPECT_S, probe_pause_s(now - link.waiting_since)):
            link.probed_at = now
            self._probe(endpoint)

    def _sample(self, endpoint: str, now: float) -> _Link:
        link = self._links[endpoint]
        if link.sample is None or link.sample[0] < now:
            count, uploaded = self.bytes_moved(endpoint), self.bytes_uploaded(endpoint)
            if link.sample is not None and count > link.sample[1]:
                link.on_bytes(link.sample[0], now)
                if uploaded > link.sample[2]:
                    link.carried_at = link.flowed_at
            link.sample = (now, count, uploaded)
        return link

    # Questions

    def flowed_at(self, endpoint: str | None) -> float:
        return self._links[endpoint].flowed_at

    def progress_at(self, endpoint: str | None) -> float:
        """When the link last moved what a call may wait for. A frame that is still arriving counts,
        until it proves to be a notification."""
        link = self._links[endpoint]
        return link.flowed_at if link.flowed_at > link.notified_at else link.carried_at

    def has_answered(self, endpoint: str, since: float) -> bool:
        """Whether a probe has made the whole round trip since then."""
        return self._links[endpoint].answered_probe_at >= since

    def may_hold(self, endpoint: str | None, sent_at: float) -> bool:
        """Whether a request, or its response, may still be in the link."""
        link = self._links[endpoint]
        return sent_at >= link.reconnected_at and not link.probes.have_overtaken(
            sent_at, link.flowed_at
        )

    def is_carrying(self, endpoint: str | None, call: Call, since: float, now: float) -> bool:
        """Whether a call is late only because of a link that has flowed within its timeout, which
        began at `since`. Later copies do not count, or one that is always refused would never end.
        """
        sent_at = min(call.sent_at, call.submitted_at + now - since)
        if endpoint is None or call.state == UNSENT or self.progress_at(endpoint) <= since:
            return False
        self.watch(endpoint, now)
        return self.may_hold(endpoint, sent_at)

    def is_behind_bulk(self, endpoint: str | None, now: float) -> bool:
        """Whether probes wait behind bulk, in either direction."""
        link = self._links[endpoint]
        has_bulk = max(link.flowed_at, link.bulk_sent_at) >= link.answered_probe_at > LONG_AGO
        return has_bulk and link.waiting_since <= now - SUSPECT_S

    def is_any_full(self, now: float) -> bool:
        return any(
            link.flowed_at > max(link.waiting_since + SUSPECT_S, now - 2 * RESEND_S)
            for link in self._links.values()
        )

    def to_resend(self, endpoint: str | None, late: Sequence[C], now: float) -> list[C]:
        """Choose among calls whose response is late, and probe for the others."""
        gone = [call for call in late if not self.may_hold(endpoint, call.sent_at)]
        if endpoint is not None and len(gone) < len(late):
            self.watch(endpoint, now)
        return self.within_budget(endpoint, gone, now)

    def may_guess(self, calls: Sequence[Call], now: float) -> bool:
        """Whether a few small calls may go to another node without the round trip of a probe."""
        flowed_at = max(link.flowed_at for link in self._links.values())
        if any(call.sent_at <= flowed_at for call in calls):
            return False
        return self._budget.take(sum([call.cost for call in calls]), now)

    def within_budget(self, endpoint: str | None, calls: Sequence[C], now: float) -> list[C]:
        """Choose among calls that are lost or wait in the node. Those that the budget does not
        cover, or that are known to wait, are resent after a delay that grows with each copy."""
        reconnected_at = self._links[endpoint].reconnected_at
        is_covered = self._budget.take(sum([c.cost for c in calls if not c.overloaded]), now)
        chosen = []
        for call in calls:
            is_early = not call.overloaded and (is_covered or not call.cost)
            delay_s = LOST_S * min(max(call.copies, 1), 4)
            if is_early or call.sent_at < reconnected_at or call.sent_at <= now - delay_s:
                chosen.append(call)
        return chosen
