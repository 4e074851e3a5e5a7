"""Maps errors to HTTP responses.

Every error response has the body {"error", "message"}, where "error" is the Python class name.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ....clients.errors import (
    BadName,
    Busy,
    CoterieError,
    Deadlock,
    Full,
    Indeterminate,
    KeyExists,
    LockLost,
    PermissionDenied,
    SessionExpired,
    SettingsDiffer,
    StaleLease,
    Timeout,
    TooLarge,
    Unavailable,
    Unsupported,
)
from ....protocols.replica.replica import NO_PRINCIPAL

RETRY_AFTER_S = "1"
"""Sent with 429 and 503."""

ECHO_MAX = 1_000
"""The characters of a message about an invalid request, which may quote any part of it."""

STATUSES: dict[type[CoterieError], int] = {
    PermissionDenied: 403,
    Timeout: 408,
    Deadlock: 409,
    KeyExists: 409,
    LockLost: 409,
    SettingsDiffer: 409,
    StaleLease: 409,
    Unsupported: 409,
    BadName: 400,
    TooLarge: 413,
    Busy: 429,
    Full: 429,
    Unavailable: 503,
    Indeterminate: 503,
}


class HttpError(Exception):
    """An error response. `more` adds fields to its body."""

    def __init__(
        self,
        status: int,
        error: str,
        message: str,
        headers: dict[str, str] | None = None,
        **more: Any,
    ) -> None:
        if error == "BadRequest" and len(message) > ECHO_MAX:
            # The end says where the fault is.
            message = f"{message[: ECHO_MAX // 2]}…{message[-ECHO_MAX // 4 :]}"
        super().__init__(message)
        self.status = status
        self.headers = headers or ({"Retry-After": RETRY_AFTER_S} if status in (429, 503) else {})
        self.body = {"error": error, "message": message, **more}


@contextmanager
def as_bad_request() -> Iterator[None]:
    """Refuse a request for which the client library raises ValueError."""
    try:
        yield
    except CoterieError:  # Some are a ValueError too, and have their own status.
        raise
    except ValueError as error:
        raise HttpError(400, "BadRequest", str(error)) from None


def to_http_error(error: CoterieError) -> HttpError:
    if isinstance(error, PermissionDenied) and str(error) == NO_PRINCIPAL.text:
        return HttpError(404, "SessionExpired", str(error))
    if isinstance(error, SessionExpired):
        # The gateway's own session expired, not the caller's.
        error = Indeterminate("this node lost contact with the cluster during the request; retry")
    status = STATUSES.get(type(error), 500 if type(error) is not CoterieError else 503)
    more = {"cycle": error.cycle} if isinstance(error, Deadlock) else {}
    return HttpError(status, type(error).__name__, str(error), None, **more)


def drop_tracebacks(error: BaseException | None) -> None:
    """Free a failed request at once. Its frames hold the call whose result is this error."""
    while error is not None:
        error.__traceback__ = None
        error = error.__context__
