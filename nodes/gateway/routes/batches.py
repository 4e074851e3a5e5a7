"""What the routes for many messages or keys share.

They live under /api/ and take the name from the query string, because any path below /queue/ or
/cache/ is already somebody's name. Each checks all of its rows before it acts on one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

import msgspec

from ....clients.errors import BadName, TooLarge
from ..http.errors import STATUSES, HttpError

MANY_MAX = 1_000

MANY = msgspec.Meta(max_length=MANY_MAX)

T = TypeVar("T")
R = TypeVar("R")


def convert_rows(path: str, rows: Iterable[T], convert: Callable[[T], R]) -> list[R]:
    """Raises an `HttpError` that locates the first bad row. `path` has {} for its index."""
    converted: list[R] = []
    try:
        for row in rows:
            converted.append(convert(row))  # its length locates the error
    except (BadName, TooLarge, ValueError) as error:
        raise invalid_field(path.format(len(converted)), error) from None
    return converted


def invalid_field(field: str, error: Exception) -> HttpError:
    """In the notation of msgspec's errors."""
    text = f"invalid request body: {error} - at `$.{field}`"
    if isinstance(error, BadName | TooLarge):
        return HttpError(STATUSES[type(error)], type(error).__name__, text)
    return HttpError(400, "BadRequest", text)


def text_or_binary(field: str, text: str | None, binary: bytes | None) -> bytes:
    """The bytes of a row that has either `field` or `field_base64`. Raises ValueError."""
    if text is not None and binary is None:
        return text.encode()
    if binary is not None and text is None:
        return binary
    raise ValueError(f"give either {field} or {field}_base64")
