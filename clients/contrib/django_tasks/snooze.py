"""The exception with which a task postpones itself."""

from __future__ import annotations

from datetime import timedelta

from .._shared.workers.jobs import DELAY_MAX_S


class Snooze(Exception):
    """Raise it in a task to run that task again after `delay`, in seconds or as a `timedelta`.

    The run counts as neither an attempt nor a failure, so it uses no retry.

    ```python
    raise Snooze(30)
    ```
    """

    def __init__(self, delay: float | timedelta) -> None:
        self.seconds = delay.total_seconds() if isinstance(delay, timedelta) else delay
        if not 0 <= self.seconds <= DELAY_MAX_S:
            raise ValueError(f"a snooze must be from 0 to {DELAY_MAX_S} seconds, not {delay!r}")
        super().__init__(self.seconds)
