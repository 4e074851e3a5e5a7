"""Request, response and route types.

A resource is one module with the routes under one first path segment; `server.py` lists them. A
handler's `@route` declaration gives its checks and its OpenAPI operation, so the two agree.

Paths are matched before percent-decoding, so any name can be expressed. A slash in a name must be
%2F, or a guessed route such as /queue/jobs/put would act on another name. Only a lock's name and a
cache's key may have plain slashes (`paths.nested_name`).
"""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, TypeVar

import msgspec

from ....clients.config import parsing
from ....protocols.users.rules import NODE, Rights
from . import json_text, paths
from .errors import HttpError
from .permissions import ADMIN, PERMISSIONS, PUBLIC

B = TypeVar("B")
H = TypeVar("H", bound=Callable[..., Awaitable[object]])
BODY_BYTES_MAX = 64 * 1024
BINARY_BYTES_MAX = 1024 * 1024
BATCH_BYTES_MAX = 2 * BINARY_BYTES_MAX
"""It holds the largest message or value in base64."""

_OTHER_VERBS = {"release": "settle", "find": "messages", "delayed": "messages", "peek": "messages"}
"""The routes under /api/ for the Python methods that have none of their own name."""


class Response(msgspec.Struct, frozen=True):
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


class Request(msgspec.Struct, frozen=True):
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
    template: str = ""
    """The path of its route."""

    @property
    def name(self) -> str:
        """The first path parameter, decoded and validated. Raises `HttpError`."""
        return paths.name(self.target.rest)

    def json(self, kind: type[B], *, mend: bool = False) -> B:
        """Decode the body, treating an empty one as `{}`. Raises `HttpError`.

        `mend` replaces broken characters. A caller that cuts a reason may split one.
        """
        body = self.body.removeprefix(BOM_UTF8) or b"{}"
        try:
            return json_text.decode(body, kind, mend=mend)
        except msgspec.DecodeError as error:
            cause = re.sub(r"`str` matching regex '\^\[ -~\].*'", "printable ASCII", str(error))
        except UnicodeDecodeError:
            cause = "it is not UTF-8"
        except RecursionError:
            cause = "it is nested too deeply"
        raise HttpError(400, "BadRequest", f"invalid request body: {cause}")

    def duration(self, parameter: str) -> float | None:
        """The seconds in an optional query parameter. Raises `HttpError`."""
        text = self.query.get(parameter)
        try:
            return None if text is None else parsing.duration(text)
        except ValueError as error:
            raise HttpError(400, "BadRequest", f"{parameter}={text} {error}") from None

    def idempotency_key(self) -> str:
        """Return the Idempotency-Key scoped to the user, or "" if absent."""
        key = self.headers.get("Idempotency-Key")
        if key is None:
            return ""
        # The node's keys have no scope, so one with a space could pass for a user's.
        return key if self.rights is NODE and " " not in key else f"{self.rights.user.id} {key}"


Handler = Callable[..., Awaitable[Response]]
Content = type[Any] | str
"""A JSON type, or content types separated by spaces."""


@dataclass(frozen=True, eq=False)
class Route:
    """One method on one path. What follows from its fields is computed once, not per request.

    - `path`: a literal path, or "/resource" followed by "/{name}", "/{name}/verb",
      "/{name}/{message}/verb", "/{name}/{message}" or "/{name}/{key}". A lock's name and a key are
      the whole rest of the path.
    - `returns`, `errors`: the content of each successful status, and the error statuses besides
      those that every route, or every route with a body, has.
    - `parameters`: from `openapi.parameter`.
    - `body`: its JSON type, or the description of a binary body.
    - `is_batch`: its JSON body holds many rows or a reason, so it may be large and waits like a
      binary one.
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

    @cached_property
    def permission(self) -> str:
        return PERMISSIONS.get(self.path, ADMIN)

    @cached_property
    def open(self) -> bool:
        """Whether no bearer token is required."""
        return self.permission == PUBLIC

    @cached_property
    def raw(self) -> bool:
        return isinstance(self.body, str)

    @cached_property
    def body_bytes(self) -> int:
        if self.is_batch:
            return BATCH_BYTES_MAX
        return BINARY_BYTES_MAX if self.raw else BODY_BYTES_MAX

    @cached_property
    def _query_names(self) -> set[str]:
        return {known["name"] for known in self.parameters if known["in"] == "query"}

    def parse_query(self, query: str) -> dict[str, str]:
        """Raises `HttpError` for a parameter that this route does not declare."""
        found = paths.parameters(query)
        for name in found:
            if name not in self._query_names:
                raise HttpError(400, "BadRequest", f"unknown query parameter {name!r}")
        return found

    @cached_property
    def takes_conditions(self) -> bool:
        return any(known["name"] == "If-Match" for known in self.parameters)

    @cached_property
    def options(self) -> set[str]:
        """The names of its query parameters and of its body's fields."""
        return self._query_names.union(getattr(self.body, "__struct_fields__", ()))

    @property
    def resource(self) -> str:
        """The first segment of its path."""
        return self.path[1:].partition("/")[0]

    @cached_property
    def pattern(self) -> re.Pattern[str]:
        """Matches the undecoded paths of this route. Its two groups are the path parameters."""
        literal, brace, rest = self.path.partition("{")
        words = rest.partition("/")[2]
        if not brace:
            parameters = "()()"
        elif self.resource == "lock":
            parameters = "(.*)()"
        elif not words:
            parameters = "([^/]*)()"
        elif words in ("{key}", "{message}"):
            parameters = "([^/]+)/(.+)"
        elif words.startswith("{"):
            parameters = "([^/]+)/([^/]*)/" + re.escape(words.partition("/")[2])
        else:
            parameters = "([^/]+)/()" + re.escape(words)
        return re.compile(re.escape(literal) + parameters, re.DOTALL)


class Router:
    """Finds the route of a request."""

    def __init__(self, routes: Sequence[Route]) -> None:
        self._routes = routes
        self._candidates: dict[tuple[str, str], list[Route]] = {}
        for one in self._routes:
            # For HEAD, `Reply` leaves the body out.
            for method in ("GET", "HEAD") if one.method == "GET" else (one.method,):
                self._candidates.setdefault((method, one.resource), []).append(one)

    def find(self, method: str, target: str) -> tuple[Route, paths.Target, str] | None:
        """Return the route, the target with the first path parameter, and the second one."""
        path, _, query = target.partition("?")
        resource = path[1:].partition("/")[0]
        for one in self._candidates.get((method, resource), ()):
            if found := one.pattern.fullmatch(path):
                return one, paths.Target(resource, found[1], query), found[2]
        return None

    def refusal(self, method: str, target: str) -> HttpError:
        """The error for a request without a route."""
        if not target.startswith("/"):
            text = "the target must be a path, as in GET /lock/orders/42"
            return HttpError(400, "BadRequest", text)
        path = target.partition("?")[0]
        methods = {one.method: None for one in self._routes if one.pattern.fullmatch(path)}
        if not methods:
            return HttpError(404, "NotFound", f"no such route; {self._advice(path)}")
        allowed = ", ".join(methods).replace("GET", "GET, HEAD")
        text = f"{method[:32]} is not allowed on this path; use {allowed}"
        return HttpError(405, "MethodNotAllowed", text, {"Allow": allowed})

    def _advice(self, path: str) -> str:
        resource = path[1:].partition("/")[0]
        named = {one.path: None for one in self._routes if one.path.startswith(f"/{resource}/{{")}
        if not named:
            return "GET /openapi.json lists the routes"
        verb = path.rpartition("/")[2]
        meant = f"/api/{resource}/{_OTHER_VERBS.get(verb, verb)}"
        for one in self._routes:
            if one.path == meant:
                named = {f"{one.method} {meant}?name=NAME": None}
        return f"use {', '.join(named)}, and write a slash within a name as %2F"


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
        replace(member.route, handler=partial(member.route.handler, resource))
        for resource in resources
        for member in vars(type(resource)).values()
        if hasattr(member, "route")
    ]
