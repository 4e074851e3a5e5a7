"""Guards the functions that a plugin's messages declare, such as `items` and `undo`.

Their callers handle an `Exception`. Clients share that code, and must let the `SystemExit` of a
signal handler pass. So only a node turns the other exceptions into ordinary ones.
It also converts the results, because all plugins share the counters that a size is added to.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from ..traits import ITEMS, READY, RENEWALS, UNDO, URGENT, VALUE_BYTES
from .round_trip import MESSAGE_BYTES_MAX


class GuardedFunction:
    """One declared function of the plugin `name`."""

    def __init__(
        self, name: str, function: Callable[..., Any], convert: Callable[[Any], Any]
    ) -> None:
        self.name = name
        self._function = function
        self._convert = convert

    def __call__(self, *arguments: Any) -> Any:
        try:
            return self._convert(self._function(*arguments))
        except Exception:
            raise
        except BaseException as error:
            raise RuntimeError(f"a declared function raised {type(error).__name__}") from error


def _as_size(found: Any) -> int:
    return min(max(0, int(found)), MESSAGE_BYTES_MAX)


def guard_declarations(name: str, messages: Iterable[type]) -> None:
    tables: list[tuple[dict[type, Any], Callable[[Any], Any]]] = [
        (ITEMS, _as_size),
        (VALUE_BYTES, _as_size),
        (RENEWALS, bool),
        (URGENT, bool),
        (READY, lambda query: query),
        (UNDO, lambda operation: operation),
    ]
    for kind in messages:
        for table, convert in tables:
            function = table.get(kind)
            if callable(function) and type(function) is not GuardedFunction:
                table[kind] = GuardedFunction(name, function, convert)
