"""Fences an external store and brings it up to date before a home uses it.

A new home raises the store's fence, waits until the log is applied, and replays every write that
is not known to be saved. It starts over when a write's outcome is unknown. If the store's identity
(`run`) changes or its fence is gone, it may have lost acknowledged writes, so the home also waits
until all leases have expired.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from ...errors import Code
from ...plugin import Failure
from ..messages import Name
from ..store import Fenced, Keep, Loaded, RaiseFence, Save, Stored, Task, Wipe, Wiped
from .backend import RETRY_S, Callback, Host

EPOCH_BITS = 32
"""Low bits of a fencing token; the high bits are the term."""

ROWS_MAX = 256
"""Rows per `Load`, `Save` or `Saved`."""

SAVE_BYTES = 1 << 20

ADMIT_S = 0.1
"""After the store reports room, writes are committed for this long without asking it again."""

RESET = Failure(Code.NO_STORE, "the cache's store restarted or left a write unanswered; retry")


class StoreConnection:
    def __init__(self, home: Host) -> None:
        self.ready = False
        self.run = ""
        self.retry_at = 0.0
        self.saved: dict[Name, int] = {}
        """Versions that the store has, although the log may not say so yet."""
        self.fault: Failure | None = None
        """Why nothing can be saved at present."""
        self.admit_until = 0.0
        self._home = home
        self._recovering = False
        self._epoch = 0  # Outcomes of tasks from earlier epochs are discarded.

    @property
    def token(self) -> int:
        return self._home.term << EPOCH_BITS | self._epoch

    def call(self, task: Task, done: Callable[[Any], None]) -> None:
        """Run a task and pass its outcome or `Failure` to `done`."""
        home = self._home
        token = Callback(home, partial(self._on_outcome, self._epoch, done))
        home.port.store(home.group, task, token)

    def back_off(self) -> None:
        self.retry_at = self._home.port.now() + RETRY_S

    def _on_outcome(self, epoch: int, done: Callable[[Any], None], outcome: Any) -> None:
        if epoch == self._epoch:
            self._observe(outcome)
        if self.ready and epoch == self._epoch:
            if getattr(outcome, "run", self.run) != self.run or type(outcome) is Fenced:
                self._on_data_loss()
            elif type(outcome) is Failure and outcome.code is Code.STORE_UNSURE:
                # The write may still land, even after a later value has expired and left no
                # version to compare with. Fence it out first. Leases stay valid.
                self._epoch += 1
                self.ready = False
        done(outcome if epoch == self._epoch else self.fault or RESET)

    def _observe(self, outcome: Any) -> None:
        if type(outcome) is Failure and outcome.code is not Code.NOT_LEADER:
            self.fault = Failure(Code.NO_STORE, outcome.text)
        elif isinstance(outcome, Fenced | Loaded | Stored):
            refusal = outcome.refusal
            self.fault = refusal if refusal and refusal.code is not Code.FULL else None
            self.admit_until = 0.0 if refusal else self._home.port.now() + ADMIT_S

    def _on_data_loss(self) -> None:
        self._epoch += 1
        self.ready = False
        self.saved.clear()
        self._home.suspend()

    # Recovery, step by step

    def recover_at(self) -> float | None:
        """When the next attempt is due; None while one is running."""
        return None if self._recovering else max(self._home.serving_at, self.retry_at)

    def recover(self) -> None:
        due = self.recover_at()
        if due is not None and self._home.port.now() >= due:
            self._recovering = True
            self._epoch += 1
            self.call(RaiseFence(self.token), self._on_fenced)

    def _on_fenced(self, outcome: Any) -> None:
        if type(outcome) is not Fenced:
            self._fail()
        elif self._home.serving and outcome.run != self.run:
            self._recovering = False
            self._on_data_loss()
        else:
            self.run = outcome.run
            self._home.read_barrier(self._on_log_applied)

    def _on_log_applied(self, confirmed: bool) -> None:
        if confirmed:
            self.saved.clear()
            self._replay()
        else:
            self._fail()

    def _replay(self) -> None:
        """Repeat the next unsaved clear or batch of writes; with none left, become ready."""
        home = self._home
        now_us = home.port.real_time_us(home.group)
        left = [k for n, k in home.machine.unsaved.items() if self.saved.get(n) != k.version]
        # A clear that this home is running resumes by itself, and keeps its count.
        clears = [k for k in left if not k.key and not home.is_writing((k.cache, ""))]
        rows = first_batch([with_remaining_ttl(keep, now_us) for keep in left if keep.key])
        if clears:
            self._replay_clear(clears[0], "")
        elif rows:
            self.saved.update(((row.cache, row.key), row.version) for row in rows)
            self.call(Save(self.token, tuple(rows)), self._on_saved)
        else:
            self._recovering, self.ready = False, True

    def _on_saved(self, outcome: Any) -> None:
        if type(outcome) is Stored and outcome.run == self.run:
            self._replay()
        else:
            self._fail()

    def _replay_clear(self, clear: Keep, after: str) -> None:
        task = Wipe(self.token, clear.cache, clear.version, after)
        self.call(task, partial(self._on_wiped, clear))

    def _on_wiped(self, clear: Keep, outcome: Any) -> None:
        if type(outcome) is not Wiped or outcome.run != self.run:
            self._fail()
        elif outcome.after:
            self._replay_clear(clear, outcome.after)
        else:
            self.saved[clear.cache, ""] = clear.version
            self._replay()

    def _fail(self) -> None:
        self._recovering = False
        self.back_off()
        # Reads would pile up during an outage. Without a fault, the next attempt or home has them.
        self._home.refuse_waiting(self.fault or RESET, self.fault is not None)


def with_remaining_ttl(keep: Keep, now_us: int) -> Keep:
    """Shorten the TTL to what is left of it. An expired value becomes a deletion."""
    if not keep.deadline_us:
        return keep
    if keep.deadline_us <= now_us:
        return msgspec.structs.replace(keep, value=None, ttl_us=0)
    return msgspec.structs.replace(keep, ttl_us=keep.deadline_us - now_us)


def first_batch(keeps: list[Keep]) -> list[Keep]:
    """Return the longest prefix that fits one `Save`."""
    size = 0
    part: list[Keep] = []
    for keep in keeps[:ROWS_MAX]:
        size += len(keep.value or b"")
        if part and size > SAVE_BYTES:
            break
        part.append(keep)
    return part
