"""Reads that any node answers: asked at one node, the same as long as it answers.

The law: a read changes nothing, so it may be asked twice and of anybody. Who is asked stays the
same, for that node keeps what is read often; a node that is silent is left for another, and what a
node owes for too long is asked of another as well. A read is answered once, at the latest when the
cluster has been silent for `timeout_s`.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import TYPE_CHECKING

from ...protocols.errors import Code
from ...protocols.plugin import Failure, Result
from ..errors import CLOSED, Busy, CoterieError, Unavailable
from .records import DONE, SENT, Call

if TYPE_CHECKING:
    from .core import Core

READS_MAX = 65_536
"""Reads under way at once; more are refused (`Busy`)."""

LATE_S = 0.5
"""A read that is not answered for so long is asked of another node, too."""

LOOK_S = 0.1
PAUSE_S = (0.005, 0.05)
BATCH = 1_000


class ReadRequest(Call, eq=False, kw_only=True):
    """A read. `name`: of the line, where it is read near; else it is asked of a node. `node`: asked
    of this one and no other, and given up if that is silent."""

    plugin: str = "mesi"
    name: tuple[str, str] | None = None
    bounded: bool = False
    node: str = ""


class Reads:
    """Of one plugin. `flush`, `answered`, `on_deadline` and `close` are its owner's to call."""

    def __init__(
        self, core: Core, plugin: str, given: Sequence[str], source: random.Random, timeout_s: float
    ) -> None:
        self._core = core
        self._plugin = plugin
        self._given = tuple(given)
        self._random = source
        self._timeout_s = timeout_s
        self._node: str | None = None
        self._heard_at = float("-inf")
        self._open: dict[int, ReadRequest] = {}
        """By sequence, in the order in which they were first asked."""
        self._unsent: list[ReadRequest] = []
        self._refused: list[ReadRequest] = []
        self._again_at = self._look_at = float("inf")
        core.hear_nodes(plugin, self._answered)

    def submit(self, call: ReadRequest, now: float) -> None:
        """Take on a read; it leaves at the next `flush`. Raises `Busy`."""
        if len(self._open) + len(self._unsent) >= READS_MAX:
            raise Busy(f"{READS_MAX} reads are under way; wait for some of them")
        call.submitted_at = now
        self._unsent.append(call)

    def flush(self, now: float) -> None:
        """The turn ends: what was gathered leaves."""
        if not self._unsent:
            return
        if self._node is None:
            self._node = self._random.choice(self._given)
            self._heard_at = now
        calls, self._unsent = self._unsent, []
        draw, opened = self._core.draw, self._open
        sticky: list[ReadRequest] = []
        for call in calls:
            call.sequence = draw()
            opened[call.sequence] = call
            if call.node:
                self._ask(call.node, [call], now)
            else:
                sticky.append(call)
        self._ask(self._node, sticky, now)
        self._look_at = min(self._look_at, now + LOOK_S)

    def _ask(self, node: str, calls: Sequence[ReadRequest], now: float) -> None:
        for start in range(0, len(calls), BATCH):
            part = calls[start : start + BATCH]
            for call in part:
                call.state = SENT
                call.sent_at = now
            sequences = [call.sequence for call in part]
            self._core.ask_node(node, self._plugin, sequences, [call.operation for call in part])

    def _answered(
        self, endpoint: str, sequences: Sequence[int], results: Sequence[Result], now: float
    ) -> None:
        """The hot path: a turn's answers of one node."""
        if endpoint == self._node:
            self._heard_at = now
        opened, complete = self._open, self._core.complete
        for sequence, result in zip(sequences, results, strict=True):
            call = opened.get(sequence)
            if call is None:
                continue  # answered by another node, or given up
            if type(result) is Failure and result.code is Code.BUSY and not call.node:
                self._refused.append(call)
                self._again_at = min(self._again_at, now + self._random.uniform(*PAUSE_S))
            else:
                del opened[sequence]
                complete(call, result)

    def cancel(self, call: ReadRequest) -> None:
        """Nobody waits for this read any more."""
        call.state = DONE
        self._open.pop(call.sequence, None)
        if call in self._unsent:
            self._unsent.remove(call)

    def deadline(self) -> float | None:
        at = min(self._again_at, self._look_at)
        return at if at < float("inf") else None

    def on_deadline(self, now: float) -> None:
        if now >= self._again_at:
            self._again_at = float("inf")
            calls, self._refused = self._refused, []
            if self._node is not None:
                open_still = [call for call in calls if call.sequence in self._open]
                self._ask(self._node, open_still, now)
        if now >= self._look_at:
            self._look(now)

    def _look(self, now: float) -> None:
        """Is what was asked being answered?"""
        self._give_up(now)
        self._look_at = now + LOOK_S if self._open else float("inf")
        late = [c for c in self._open.values() if not c.node and c.sent_at <= now - LATE_S]
        if not late:
            return
        other = self._another()
        if self._heard_at <= now - LATE_S:
            self._node, self._heard_at = other, now
        self._ask(other, late, now)

    def _give_up(self, now: float) -> None:
        for sequence, call in list(self._open.items()):
            if call.submitted_at > now - LATE_S:
                break
            if not call.node and call.submitted_at > now - self._timeout_s:
                continue
            del self._open[sequence]
            text = self._core.nodes.silence(now - call.submitted_at, call.submitted_at, "answer")
            self._core.complete(call, Unavailable(text))

    def _another(self) -> str:
        """Any other node that is known; the same if there is none."""
        others = [node for node in self._core.nodes.distinct() if node != self._node]
        return self._random.choice(others or self._given)

    def close(self) -> None:
        """The client closes: whoever waits is told."""
        calls = [*self._open.values(), *self._unsent]
        self._open.clear()
        self._unsent.clear()
        self._look_at = self._again_at = float("inf")
        for call in calls:
            self._core.complete(call, CoterieError(CLOSED))
