"""Request, response and route types.

A resource is one module with the routes under one first path segment; `server.py` lists them. A
handler's `@route` declaration gives its checks and its OpenAPI operation, so the two agree.

A name may contain slashes. Paths are matched before percent-decoding, so any name can be expressed.
"""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

import msgspec

from ...protocols.users.rules import NODE, Rights
from . import paths
from .errors import HttpError
from .permissions import PERMISSIONS, PUBLIC

B = TypeVar("B")
H = TypeVar("H", bound=Callable[..., Awaitable[object]])
BODY_BYTES_MAX = 64 * 1024
BINARY_BYTES_MAX = 1024 * 1024
BATCH_BYTES_MAX = 2 * BINARY_BYTES_MAX
"""It holds the largest message or value in base64."""
KEY = re.compile(r"[\x21-\x7e]{1,255}")


class Response(NamedTuple):
    """`content` is encoded as JSON unless it is bytes. `confirm` is called with whether the
    response was written, so a handler can undo what the caller never received. `rest` makes it a
    stream, of which `content` is the first part. The server closes it, and then calls `on_end`.
    It does so early if the caller `is_barred`."""

    content: object
    status: int = 200
    headers: Mapping[str, str] = {}
    confirm: Callable[[bool], None] | None = None
    rest: AsyncGenerator[bytes, None] | None = None
    on_end: Callable[[], None] = lambda: None
    is_barred: Callable[[], bool] = lambda: False


class Request(NamedTuple):
    """A request that passed the guard. `message` is the second path parameter, undecoded."""

    method: str
    target: paths.Target
    headers: Mapping[str, str]
    body: bytes
    message: str = ""
    rights: Rights = NODE
    """The caller. It is the node itself without keys, or with the node's own token."""
    query: Mapping[str, str] = {}
    """Holds only parameters that the route declares."""

    @property
    def name(self) -> str:
        """The first path parameter, decoded and validated. Raises `HttpError`."""
        return paths.name(self.target.rest or "")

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


Handler = Callable[..., Awaitable[Response]]
Content = type[Any] | str
"""A JSON type, or content types separated by spaces."""


class Route(NamedTuple):
    """One method on one path.

    - `path`: a literal path, or "/resource" followed by "/{name}", "/{name}/verb",
      "/{name}/{message}/verb", "/{name}/{message}" or "/{name}/{key}". The last two end with the
      whole rest of the path.
    - `returns`, `errors`: the content of each successful status, and the error statuses besides
      those that every route, or every route with a body, has.
    - `parameters`: from `openapi.parameter`.
    - `body`: its JSON type, or the description of a binary body.
    - `is_batch`: its JSON body holds many rows, so it may be large and waits like a binary one.
    """

    method: str
    path: str
    handler: Handler
    summary: str
    returns: Mapping[int, Content]
    errors: Sequence[int] = ()
    parameters: Sequence[Mapping[str, Any]] = ()
    body: type[Any] | str | None = None
    is_batch: bool = False

    @property
    def open(self) -> bool:
        """Whether no bearer token is required."""
        return PERMISSIONS.get(self.path) == PUBLIC

    @property
    def raw(self) -> bool:
        return isinstance(self.body, str)

    @property
    def body_bytes(self) -> int:
        if self.is_batch:
            return BATCH_BYTES_MAX
        return BINARY_BYTES_MAX if self.raw else BODY_BYTES_MAX

    def parse_query(self, query: str) -> dict[str, str]:
        """Raises `HttpError` for a parameter that this route does not declare."""
        found = paths.parameters(query)
        for name in found:
            if not any(
                known["name"] == name and known["in"] == "query" for known in self.parameters
            ):
                raise HttpError(400, "BadRequest", f"unknown query parameter {name!r}")
        return found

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
        if words in ("{key}", "{message}"):
            name, _, key = rest.partition("/")
            return (name, key) if name and key else None
        name, *last = rest.rsplit("/", words.count("/") + 1)
        if len(last) != words.count("/") + 1 or last[-1] != words.rpartition("/")[2] or not name:
            return None
        return name, last[0] if len(last) > 1 else ""


def route(
    target: str,
    returns: Content | Mapping[int, Content],
    *parameters: Mapping[str, Any],
    body: type[Any] | str | None = None,
    errors: Sequence[int] = (),
    is_batch: bool = False,
) -> Callable[[H], H]:
    """Declare a method as the handler of "METHOD /path". Its docstring is the route's summary."""
    method, path = target.split()
    by_status = returns if isinstance(returns, Mapping) else {200: returns}

    def declare(handler: Any) -> Any:
        summary = " ".join((handler.__doc__ or "").split()).removesuffix(".")
        handler.route = Route(
            method, path, handler, summary, by_status, errors, parameters, body, is_batch
        )
        return handler

    return declare


def routes_of(*resources: object) -> list[Route]:
    """The routes that these objects declare, bound to them."""
    return [
        member.route._replace(handler=partial(member.route.handler, resource))
        for resource in resources
        for member in vars(type(resource)).values()
        if hasattr(member, "route")
    ]
