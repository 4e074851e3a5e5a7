"""Runs a function as a transaction's last step. Django has callbacks only for after the commit."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def before_commit(connection: Any, step: Callable[[], None]) -> None:
    """Call `step` before the connection's next commit, even if its savepoint is rolled back."""
    if not hasattr(connection, "coterie_steps"):
        connection.coterie_steps = _steps_of(connection)
    connection.coterie_steps.append(step)


def _steps_of(connection: Any) -> list[Callable[[], None]]:
    steps: list[Callable[[], None]] = []
    commit, rollback = connection.commit, connection.rollback

    def run_and_commit() -> None:
        for step in steps:
            step()
        steps.clear()
        commit()

    def forget_and_roll_back() -> None:
        rollback()
        steps.clear()

    connection.commit, connection.rollback = run_and_commit, forget_and_roll_back
    return steps
