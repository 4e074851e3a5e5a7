"""Builds a route from a handler's type hints, which give both its validation and its schema.

Names travel in the query string, so none can be mistaken for a route or rewritten by a browser.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Annotated, Any, get_type_hints

import msgspec

from ....clients.arguments import check_name
from ..http.errors import HttpError
from ..http.openapi import parameter
from ..http.routing import H, Request, Response, route

Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Limit = Annotated[int, msgspec.Meta(ge=1, le=200)]

NAME = parameter(
    "name", "the queue or cache", place="query", required=True, minLength=1, maxLength=255
)


class NoQuery(msgspec.Struct):
    pass


class Named(msgspec.Struct):
    name: Annotated[str, msgspec.Meta(min_length=1, max_length=255)]


class Affected(msgspec.Struct):
    """The number of messages, keys or holders that an action affected."""

    count: int


def name_in_query(request: Request) -> str:
    """The `NAME` of a route that has a body, and so is no view."""
    if "name" not in request.query:
        raise HttpError(400, "BadRequest", "the query parameter `name` is missing")
    check_name(request.query["name"])
    return request.query["name"]


def view(target: str) -> Callable[[H], H]:
    """Like `route`, for a method that takes a query and the caller's rights, and returns JSON.
    One that changes something takes the `request` in place of the rights."""
    return lambda handler: _declare(target, handler)


def _declare(target: str, handler: Any) -> Any:
    type_hints = get_type_hints(handler)
    kind = type_hints["query"]
    schema = msgspec.json.schema(kind)["$defs"][kind.__name__]
    parameters = [
        {"name": name, "in": "query", "required": name in schema["required"], "schema": field}
        for name, field in schema["properties"].items()
    ]

    async def handle(resource: object, request: Request) -> Response:
        try:
            query = msgspec.convert(request.query, kind, strict=False)
        except msgspec.ValidationError as error:
            raise HttpError(400, "BadRequest", f"invalid query parameter: {error}") from None
        if isinstance(query, Named):
            check_name(query.name, target.split("/")[2])
        context = request if "request" in type_hints else request.rights
        return Response(await handler(resource, query, context))

    route(target, type_hints["return"], *parameters, errors=[404, 408, 409, 413, 415])(handler)
    handler.route = replace(handler.route, handler=handle)
    return handler
