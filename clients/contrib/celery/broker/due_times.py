"""Keeps a task's ETA and its message's due time in step. The due time is the truth."""

from __future__ import annotations

import time
from collections.abc import Mapping, MutableMapping
from datetime import UTC, datetime
from typing import Any

from .....protocols.queue.bounds import DELAY_MAX_US


def eta_us(headers: Mapping[str, Any]) -> int:
    """Return a task's ETA as a Unix time, or 0. To Celery, an ETA without a zone is in UTC."""
    if not (text := headers.get("eta")) or "task" not in headers:
        return 0
    try:
        eta = datetime.fromisoformat(text)
    except (TypeError, ValueError):
        return 0
    return round((eta if eta.tzinfo else eta.replace(tzinfo=UTC)).timestamp() * 1e6)


def delay_us(headers: Mapping[str, Any], now_us: int) -> int:
    """Return the time until a task's ETA, as far as a queue allows."""
    return min(max(0, eta_us(headers) - now_us), DELAY_MAX_US)


def is_moved(headers: Mapping[str, Any], due_at: float | None) -> bool:
    """Whether a task's message was given another time than its ETA."""
    return bool(due_at) and "task" in headers and round((due_at or 0) * 1e6) != eta_us(headers)


def set_eta(headers: MutableMapping[str, Any], due_at: float) -> None:
    headers["eta"] = datetime.fromtimestamp(due_at, UTC).isoformat()


def end_wait(headers: MutableMapping[str, Any], due_at: float) -> None:
    """Let a moved task start, because its queue has delivered it."""
    if headers.get("eta"):
        set_eta(headers, min(due_at, time.time()))
