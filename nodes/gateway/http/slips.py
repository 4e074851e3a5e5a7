"""Refuses a request of which a part would be ignored, or taken as data by mistake."""

from __future__ import annotations

import re
from collections.abc import Mapping

from ....clients.config import parsing
from .errors import HttpError
from .routing import Request, Route

_KEY = re.compile(r"[ -~]{1,255}")
UNSET = ("undefined", "null", "None", "nil")
"""What programs print for a variable without a value."""

_GUARDS = {
    prefix + header.lower().replace("-", separator): header
    for header in ("Idempotency-Key", "If-Match", "If-None-Match")
    for prefix in ("", "x-")
    for separator in ("-", "_", "")
}
"""The headers that guard a write, by their likely spellings in lower case."""

_PARAMETER = re.compile(r"[&;](\w+)=")


def check(route: Route, request: Request) -> None:
    """Raises `HttpError`."""
    if request.body and route.body is None and request.body.strip() not in (b"", b"{}"):
        raise _refusal("this route takes query parameters and no body")
    for part in (request.target.rest, request.message):
        if "=" in part:
            _check_path(route, part)
    if route.method != "GET" and not _GUARDS.keys().isdisjoint(map(str.lower, request.headers)):
        _check_guards(route, request.headers)
    if route.raw:
        _check_raw_body(request.headers)


def _check_path(route: Route, part: str) -> None:
    """/queue/jobs&delay=5 would use a queue of that name."""
    for option in _PARAMETER.findall(part):
        if option in route.options:
            raise _refusal(
                f"the path contains the option {option}. Put it into the query, after a ?, or into"
                " the JSON body. If it is part of the name, write its = as %3D"
            )


def _check_guards(route: Route, headers: Mapping[str, str]) -> None:
    keys = 0
    for name, value in headers.items():
        meant = _GUARDS.get(name.lower())
        if meant is None:
            continue
        if meant != "Idempotency-Key" and not route.takes_conditions:
            raise _refusal(f"only /cache/NAME/KEY takes {meant}")
        if meant not in headers:
            raise _refusal(f"write the header {name} as {meant}")
        if name.lower() == "idempotency-key":
            _check_key(value)
            keys += 1
    if keys > 1:
        raise _refusal("Idempotency-Key is given twice")


def _check_key(key: str) -> None:
    """A placeholder would make different requests count as repeats, which then share a lock."""
    if not _KEY.fullmatch(key) or key.isspace():
        raise _refusal("Idempotency-Key must be 1 to 255 printable ASCII characters")
    if key in UNSET or parsing.has_placeholder(key):
        raise _refusal(f"the Idempotency-Key {key!r} is a placeholder; give a random UUID")


def _check_raw_body(headers: Mapping[str, str]) -> None:
    if "Content-Range" in headers:
        raise _refusal("Content-Range is not supported; send the whole body")
    if headers.get("Content-Type", "").lower().startswith("multipart/form-data"):
        text = "send the data itself as the body, without a form (curl: --data-binary @FILE)"
        raise HttpError(415, "UnsupportedMediaType", text)


def _refusal(text: str) -> HttpError:
    return HttpError(400, "BadRequest", text)
