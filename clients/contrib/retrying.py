"""What the Dramatiq and taskiq adapters share about failed jobs."""

from __future__ import annotations

COPY_TTL_S = 7 * 86_400
"""How long a retry's copy outlasts its delay. Without it, the count of retries starts again."""
ROOM_WAIT_S = 30.0
"""How long a finished job waits for room for its result or its successors. An endless wait could
block the only workers that make room."""
TEXT_CHARACTERS = 50_000
"""Of an error or a traceback, which must fit in a value beside the job's arguments."""


def text_of(error: BaseException) -> str:
    try:
        return str(error)[:TEXT_CHARACTERS]
    except Exception:
        return "<str() failed>"


def describe(error: BaseException) -> str:
    while isinstance(error, BaseExceptionGroup):  # A task group's own text names no cause.
        error = error.exceptions[0]
    return f"{type(error).__name__}: {text_of(error)}"


def can_retry_in_place(deliveries: int, max_deliveries: int) -> bool:
    """Half of the deliveries are kept for crashes. After that, a retry is a new message."""
    return deliveries < max_deliveries // 2
