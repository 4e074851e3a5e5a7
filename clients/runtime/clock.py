"""The monotonic clock for client deadlines.

It includes time spent suspended where the OS allows, because a laptop that slept has lost its
locks.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from functools import partial

from ...bus.timers import monotonic

if sys.platform == "linux" and hasattr(time, "CLOCK_BOOTTIME"):
    now: Callable[[], float] = partial(time.clock_gettime, time.CLOCK_BOOTTIME)
elif sys.platform == "darwin":
    now = partial(time.clock_gettime, time.CLOCK_MONOTONIC)  # includes suspension on macOS
else:
    now = monotonic
