"""The old home's side of a handover. Every phase has a time limit, and may be cut short safely."""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum
from typing import Any

from ...plugin import NodeId
from ..home.home import Home
from ..messages import CopiedWindow, HandoverDone
from ..timing import HOME_LEASE_S
from .leases import LeaseRecall
from .values import CHUNK_ROWS, SILENCE_S, ValueSender

COPY_S, DRAIN_S = 3.0, 0.2

HANDOVER_MAX_S = COPY_S + HOME_LEASE_S + DRAIN_S + SILENCE_S

RESULTS_MAX, RESULT_BYTES_MAX = 20_000, 1 << 20
"""With more, no deduplication windows are passed on, and unanswered writes are not repeated."""

TERMS_MAX = 8
"""Windows cover the writes of so many terms."""


class Phase(Enum):
    COPY = "The volatile values are copied. Their changes follow in all later phases"
    RECALL = "No leases are granted, and the holders drop their lines"
    DRAIN = "New writes wait. Those in progress finish, and their changes are copied"
    READY = "The leadership may move"


class OutgoingHandover:
    def __init__(self, home: Home, target: NodeId, attempt: int) -> None:
        self.home = home
        self.target = target
        self.attempt = attempt
        self.phase = Phase.COPY
        self.values = ValueSender(home, target, attempt)
        self._recall: LeaseRecall | None = None
        self.began_at = home.port.now()
        self._until = self.began_at + COPY_S

    def advance(self) -> None:
        """Call it before the home's `flush`."""
        home, values, now = self.home, self.values, self.home.port.now()
        if self.phase is Phase.COPY and self._ends(values.is_behind(CHUNK_ROWS, now), now):
            values.skip_rest()
            self._recall = LeaseRecall(home)
            self.phase, self._until = Phase.RECALL, now + HOME_LEASE_S
        if self.phase is Phase.RECALL and self._ends(self._has_leases(now), now):
            home.pause(True)
            self.phase, self._until = Phase.DRAIN, now + DRAIN_S
        writing = bool(home.writes.batches or home.writes.behind_reads)
        copying = values.is_behind(0, now) and now < self._until + SILENCE_S
        if self.phase is Phase.DRAIN and self._ends(writing, now) and not copying:
            self.phase = Phase.READY
        values.send(now)
        if self._recall is not None:
            self._recall.send(now)

    def _ends(self, busy: bool, now: float) -> bool:
        return not busy or now >= self._until

    def _has_leases(self, now: float) -> bool:
        return any(end > now for end in self._lease_ends())

    def _lease_ends(self) -> Iterator[float]:
        recall, directory = self._recall, self.home.directory
        holders = directory.holders.values() if recall is None else recall.holders()
        return (holder.until for holder in holders if not holder.gone)

    def cancel(self) -> None:
        """The leadership did not move: go on as before."""
        self.values.close()
        if self._recall is not None:
            self._recall.cancel()
        self.home.pause(False)

    def finish(self) -> None:
        """Report to the successor. The home must close before it handles anything else."""
        home, volatile = self.home, self.home.backend.volatile
        self.values.close()
        # A home that is not serving may still be waiting for the leases of earlier ones.
        wait_s = max([home.serving_at, *self._lease_ends()]) - home.port.clock()
        windows = self._windows()
        first_term = max(volatile.first_term, home.term - TERMS_MAX)
        done = HandoverDone(
            home.group,
            home.term,
            self.attempt,
            wait_us=max(0, int(wait_s * 1.02e6)),  # The successor's clock may be 2 % faster.
            chunks=self.values.acknowledged,
            removed=self.values.unconfirmed(),
            offset=volatile.offset,
            first_term=home.term + 1 if windows is None else first_term,
            windows=windows or (),
            taken=tuple(sorted(volatile.taken)),
            keyed=volatile.keyed.newest(RESULT_BYTES_MAX, home.port.log_time_us(home.group)),
        )
        home.port.send(self.target, done)
        if self.values.skipped:
            home.port.note(
                f"partition {home.group} moved without {self.values.skipped} of its volatile"
                f" values: {self.target} did not take them in time"
            )

    def _windows(self) -> tuple[CopiedWindow, ...] | None:
        windows: list[Any] = []
        count = size = 0
        for one in self.home.backend.volatile.windows.values():
            count += 1 + len(one.responses)
            values = (getattr(result, "value", None) for result in one.responses.values())
            size += sum(len(value) for value in values if type(value) is bytes)
            count += sum(len(getattr(result, "heads", ())) for result in one.responses.values())
            if count > RESULTS_MAX or size > RESULT_BYTES_MAX:
                return None
            windows.append((one.client, one.done_below, one.last_not_after_us, one.responses))
        return tuple(windows)
