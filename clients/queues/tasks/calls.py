"""Writes a task's arguments as Python would, in a bounded text."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import chain

TEXT_MAX = 1_000
"""Characters of an id, a key or a name."""
ARGUMENTS_MAX = 300
DEPTH_MAX = 8
VALUE_MAX = 100
"""Characters of one string, so that a long one does not hide the arguments after it."""

_KEYWORD = re.compile(r"'(\w+)': ")
_TOKEN = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|, |.""", re.DOTALL)


def text(given: str, most: int = TEXT_MAX) -> str:
    """Return a text that is cut to length, and that can be encoded as UTF-8."""
    start = given[: most + 1].encode(errors="backslashreplace").decode()
    return start if len(start) <= most else f"{start[: most - 1]}…"


def from_values(args: object, kwargs: object) -> str:
    positional = args if isinstance(args, list) else []
    keywords = kwargs if isinstance(kwargs, dict) else {}
    labelled = chain(
        (("", value) for value in positional),
        ((f"{name}=", value) for name, value in keywords.items()),
    )
    written = ""
    for piece in _items(labelled):
        written += piece
        if len(written) > ARGUMENTS_MAX:
            break
    return text(written, ARGUMENTS_MAX)


def from_reprs(args: object, kwargs: object) -> str:
    """Join Celery's `argsrepr` and `kwargsrepr`. A caller may set them to any text, to hide a
    secret, so the real arguments are never read."""
    positional, keywords = (one if isinstance(one, str) else "" for one in (args, kwargs))
    if closing := {"(": ")", "[": "]"}.get(positional[:1]):
        positional = positional[1:].removesuffix(closing).removesuffix(",")
    if keywords.startswith("{"):
        keywords = _as_keywords(keywords[1:].removesuffix("}")[:TEXT_MAX])
    return text(", ".join(filter(None, (positional, keywords))), ARGUMENTS_MAX)


def _as_keywords(items: str) -> str:
    """Turn `'a': 1, 'b': {'c': 2}` into `a=1, b={'c': 2}`."""
    written, position, depth, is_at_item = "", 0, 0, True
    while token := _TOKEN.match(items, position):
        if is_at_item and (keyword := _KEYWORD.match(items, position)):
            piece, position = f"{keyword[1]}=", keyword.end()
        else:
            piece, position = token[0], token.end()
        depth += (piece in ("(", "[", "{")) - (piece in (")", "]", "}"))
        is_at_item = piece == ", " and not depth
        written += piece
    return written


def _items(labelled: Iterable[tuple[str, object]], depth: int = 0) -> Iterator[str]:
    for number, (label, value) in enumerate(labelled):
        yield ", " * bool(number) + label
        yield from _pieces(value, depth + 1)


def _pieces(value: object, depth: int) -> Iterator[str]:
    """Yield a value's text lazily, because the reader stops early."""
    if depth > DEPTH_MAX:
        yield "…"
    elif isinstance(value, list):
        yield "["
        yield from _items((("", one) for one in value), depth)
        yield "]"
    elif isinstance(value, dict):
        yield "{"
        yield from _items(((f"{_scalar(name)}: ", one) for name, one in value.items()), depth)
        yield "}"
    else:
        yield _scalar(value)


def _scalar(value: object) -> str:
    if isinstance(value, str | bytes) and len(value) > VALUE_MAX:
        written = repr(value[:VALUE_MAX])
        return f"{written[:-1]}…{written[-1]}"
    return repr(value)
