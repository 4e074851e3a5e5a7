"""Reports the subscriptions that want no messages now, so that they still count as workers.

Such a stream sends no keepalives, and it has no lease if its handler acks first. Only the
statistics depend on these reports.
"""

from __future__ import annotations

from functools import partial

from ....protocols.plugin import Failure
from ....protocols.queue.messages import PARKED_TTL_S, ReportBusy
from ..policy import NEVER
from ..records import Call
from .records import Stream
from .registry import QueueRegistry
from .streams import Streams

FIRST_S = 1.0
"""Until a busy stream first reports, its last settlement makes it count."""

REPEAT_S = PARKED_TTL_S / 2

REFUSED_S = 60.0
"""The interval while the queue is missing or forbidden, or the cluster version is too low."""


def _is_busy(stream: Stream) -> bool:
    return stream.prefetches and not stream.is_watched and not stream.credit


class BusyReports:
    """A stream has at most one report in flight."""

    def __init__(self, registry: QueueRegistry, streams: Streams) -> None:
        self._registry = registry
        self._streams = streams
        self.due_at = NEVER

    def on_no_credit(self, stream: Stream, now: float) -> None:
        if stream.prefetches and not stream.is_watched:
            self.due_at = min(self.due_at, max(now + FIRST_S, stream.report_at))

    def on_closed(self, stream: Stream, now: float) -> None:
        if now < stream.report_at + REPEAT_S:  # The leader may still count it.
            report = ReportBusy(stream.queue.name, stream.number, ended=True)
            self._registry.send(stream.queue, report, lambda call: None, now)

    def send_due(self, now: float) -> None:
        self.due_at = NEVER
        for stream in [one for one in self._streams if _is_busy(one)]:
            if now >= stream.report_at:
                stream.report_at = NEVER
                report = ReportBusy(stream.queue.name, stream.number)
                done = partial(self._on_response, stream, now)
                self._registry.send(stream.queue, report, done, now)
            self.due_at = min(self.due_at, stream.report_at)

    def _on_response(self, stream: Stream, sent_at: float, call: Call) -> None:
        stream.report_at = sent_at + (REFUSED_S if type(call.result) is Failure else REPEAT_S)
        self.due_at = min(self.due_at, stream.report_at)
