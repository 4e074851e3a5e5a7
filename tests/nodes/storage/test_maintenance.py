"""A node whose disk is full hands over, and does not wear out what room is left."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from coterie.nodes.storage.maintenance import HAND_OVER_S, Keeping


def test_leaderships_are_given_away_now_and_then() -> None:
    """Where all disks are full, leaderships come back at once: that made 50 terms a second."""
    nothing: Any = None
    keeping = Keeping(
        nothing, nothing, execute=nothing, clock=nothing, schedule=nothing,
        on_full=nothing, on_failed=nothing,
    )  # fmt: skip
    given: list[float] = []
    engine: Any = SimpleNamespace(now=100.0)
    engine.log = SimpleNamespace(transfer=lambda: given.append(engine.now))
    for _ in range(30):
        keeping.hand_over(engine)
        engine.now += HAND_OVER_S / 10
    assert given == [100.0, 100.0 + HAND_OVER_S, 100.0 + 2 * HAND_OVER_S]
