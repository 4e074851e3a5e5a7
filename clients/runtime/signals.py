"""Keeps signal handlers from running where no `try` block can cover them."""

from __future__ import annotations

import dis
import sys
from collections.abc import Callable
from typing import Any, TypeVar

F = TypeVar("F", bound=Callable[..., Any])

_KNOWN_BYTECODE = sys.implementation.name == "cpython" and sys.version_info < (3, 15)
"""Bytecode is no stable interface, so other interpreters keep theirs."""

_AFTER_AWAIT = 3
"""The argument of RESUME after an `await`, where CPython does not check for signals."""


def uninterrupted_entry(function: F) -> F:
    """Postpone a pending signal's handler from the start of a function to its first call or loop.

    CPython checks for signals in the RESUME instruction that precedes the first statement. Ctrl-C
    at the end of a `with` block would be raised there, and `__exit__` would release nothing.
    Python has no syntax for this, so the instruction's argument is changed.
    """
    if not _KNOWN_BYTECODE:
        return function
    code = bytearray(function.__code__.co_code)
    offset = 2 * code[::2].index(dis.opmap["RESUME"])
    code[offset + 1] = _AFTER_AWAIT
    function.__code__ = function.__code__.replace(co_code=bytes(code))
    return function
