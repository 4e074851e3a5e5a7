"""A node with a full disk transfers leadership at a limited rate."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from coterie.nodes.storage.maintenance import TRANSFER_INTERVAL_S, DiskMaintenance


def test_leaderships_are_given_away_now_and_then() -> None:
    """Where all disks are full, leaderships come back at once: that made 50 terms a second."""
    nothing: Any = None
    maintenance = DiskMaintenance(
        nothing, nothing, nothing, execute=nothing, clock=nothing, schedule=nothing,
        on_full=nothing, on_failed=nothing,
    )  # fmt: skip
    given: list[float] = []
    engine: Any = SimpleNamespace(now=100.0)
    engine.log = SimpleNamespace(transfer=lambda: given.append(engine.now))
    for _ in range(30):
        maintenance.transfer_leaderships(engine)
        engine.now += TRANSFER_INTERVAL_S / 10
    assert given == [100.0, 100.0 + TRANSFER_INTERVAL_S, 100.0 + 2 * TRANSFER_INTERVAL_S]
