"""Request, response and route types.

A resource is one module with the routes under one first path segment; `server.py` lists them. Each
route carries its OpenAPI operation next to its handler, which keeps the two in step.

A name may contain slashes. Paths are matched before percent-decoding, so any name can be expressed.
"""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

import msgspec

from ...protocols.users.rules import NODE, Rights
from . import paths
from .errors import HttpError

B = TypeVar("B")
BODY_BYTES_MAX = 64 * 1024
KEY = re.compile(r"[\x21-\x7e]{1,255}")


class Response(NamedTuple):
    """`content` is encoded as JSON unless it is bytes. `confirm` is called with whether the
    response was written, so a handler can undo what the caller never received."""

    content: object
    status: int = 200
    headers: Mapping[str, str] = {}
    confirm: Callable[[bool], None] | None = None


class Request(NamedTuple):
    """A request that passed the guard. `message` is the second path parameter, undecoded."""

    method: str
    target: paths.Target
    headers: Mapping[str, str]
    body: bytes
    message: str = ""
    rights: Rights = NODE
    """The caller. It is the node itself without keys, or with the node's own token."""

    @property
    def name(self) -> str:
        """The first path parameter, decoded and validated. Raises `HttpError`."""
        return paths.name(self.target.rest or "")

    def parameters(self, *known: str) -> dict[str, str]:
        """Return the query parameters. Raises `HttpError` for any not in `known`."""
        found = paths.parameters(self.target.query)
        for parameter in found:
            if parameter not in known:
                raise HttpError(400, "BadRequest", f"unknown query parameter {parameter!r}")
        return found

    def json(self, kind: type[B]) -> B:
        """Decode the body, treating an empty one as `{}`. Raises `HttpError`."""
        try:
            return msgspec.json.decode(self.body.removeprefix(BOM_UTF8) or b"{}", type=kind)
        except msgspec.DecodeError as error:
            cause = re.sub(r"`str` matching regex '\^\[ -~\].*'", "printable ASCII", str(error))
        except UnicodeDecodeError:
            cause = "it is not UTF-8"
        except RecursionError:
            cause = "it is nested too deeply"
        raise HttpError(400, "BadRequest", f"invalid request body: {cause}")

    def idempotency_key(self) -> str:
        """Return the Idempotency-Key scoped to the user, or "" if absent. Raises `HttpError`."""
        key = self.headers.get("Idempotency-Key")
        if key is None:
            return ""
        if not KEY.fullmatch(key):
            text = "Idempotency-Key must be 1 to 255 printable ASCII characters"
            raise HttpError(400, "BadRequest", text)
        return key if self.rights is NODE else f"{self.rights.user.id} {key}"


Handler = Callable[[Request], Awaitable[Response]]


class Route(NamedTuple):
    """One method on one path.

    - `path`: a literal path, or "/resource" followed by "/{name}", "/{name}/verb",
      "/{name}/{message}/verb" or "/{name}/{key}". A key is the whole rest of the path.
    - `operation`: its OpenAPI operation.
    - `open`: no bearer token is required.
    - `raw`: the body is bytes rather than JSON.
    """

    method: str
    path: str
    handler: Handler
    operation: dict[str, Any]
    open: bool = False
    raw: bool = False
    body_bytes: int = BODY_BYTES_MAX

    @property
    def resource(self) -> str:
        """The first segment of its path."""
        return self.path[1:].partition("/")[0]

    def match(self, rest: str | None) -> tuple[str | None, str] | None:
        """Return the two path parameters if `rest` matches this route."""
        _, slash, pattern = self.path[1:].partition("/")
        if rest is None or not slash:
            return (None, "") if rest is None and not slash else None
        if "{" not in pattern:
            return (None, "") if rest == pattern else None
        _, _, words = pattern.partition("/")
        if not words:
            return rest, ""
        if words == "{key}":
            name, _, key = rest.partition("/")
            return (name, key) if name and key else None
        name, *last = rest.rsplit("/", words.count("/") + 1)
        if len(last) != words.count("/") + 1 or last[-1] != words.rpartition("/")[2] or not name:
            return None
        return name, last[0] if len(last) > 1 else ""


class Resource(Protocol):
    def routes(self) -> Sequence[Route]: ...
