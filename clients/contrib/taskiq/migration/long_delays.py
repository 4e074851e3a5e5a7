"""Completes the delays of over 366 days, which release 0.9 cut to that length."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping

from ....queues.message import Message
from ..._shared.migration.long_delays import CUT_S
from ..._shared.workers.jobs import DELAY_MAX_S
from ..labels import delay_of


def remaining_delay_s(labels: Mapping[str, object], message: Message) -> float:
    """Return what is left of such a delay, or 0 if the task is due.

    A task that has not waited out the first part was rescheduled, or its label is a back-off.
    """
    if "delay" not in labels or round(message.due_at - message.enqueued_at) not in (0, CUT_S):
        return 0
    if (waited_s := time.time() - message.enqueued_at) > CUT_S - 86_400:
        with contextlib.suppress(ValueError):
            return min(max(delay_of(labels) - waited_s, 0), DELAY_MAX_S)
    return 0
