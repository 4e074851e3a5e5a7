"""Generates the OpenAPI 3.1 document from the routes and their request and response types."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Any

import msgspec

from .operation_ids import OPERATION_IDS
from .routing import Content, Route

REF = "#/components/schemas/{name}"
JSON = "application/json"
BINARY = "application/octet-stream"
UNTYPED = {JSON: {"type": "object"}, BINARY: {"type": "string", "format": "binary"}}
"""Schemas by content type. Any other content is text."""
FORMATS = {"integer": "int64", "number": "double"}
FAILURES: dict[int, str] = {
    400: "The request is invalid; see the message",
    401: "The token is missing or wrong",
    403: "The Host or Origin is not allowed",
    404: "Not found, or the session has ended",
    405: "Method not allowed",
    408: "Timed out",
    409: "Conflict with the current state (such as LockLost, Deadlock, KeyExists or StaleLease)",
    412: "The key has changed or already exists",
    413: "Too large",
    415: "Unsupported Content-Type or Content-Encoding",
    417: "Unsupported Expect header",
    429: "A limit was reached (Busy, Full); retry later",
    431: "The header fields are too large",
    500: "The plugin has a bug; see the message",
    503: "No quorum, or the cluster did not respond; retry later",
}
EVERYWHERE = (400, 401, 403, 429, 503)
WITH_BODY = (408, 413, 415, 417)


class Error(msgspec.Struct, omit_defaults=True):
    """`error` is the Python exception name; `message` gives the cause and the next step. For a
    deadlock, `cycle` lists (waiter, holder, lock name)."""

    error: str
    message: str
    cycle: list[Annotated[list[str], msgspec.Meta(min_length=3, max_length=3)]] = []


def parameter(name: str, text: str, *, place: str = "path", **schema: Any) -> dict[str, Any]:
    """Describe a parameter. Path parameters are required."""
    required = schema.pop("required", place == "path")
    return {
        "name": name,
        "in": place,
        "required": required,
        "description": text,
        "schema": {"type": "string", **schema},
    }


def query(name: str, text: str, **schema: Any) -> dict[str, Any]:
    return parameter(name, text, place="query", **schema)


def name_parameter(name: str, text: str) -> dict[str, Any]:
    """Describe a name in the path. `paths.name` also checks its bytes and dot segments."""
    return parameter(name, text, minLength=1, maxLength=255, pattern=r"^[^\x00-\x1f\x7f-\x9f]+$")


IDEMPOTENCY_KEY = parameter(
    "Idempotency-Key", "deduplicates retries of this request", place="header",
    pattern=r"^[!-~]([ -~]{0,253}[!-~])?$",
)  # fmt: skip


def _operation(route: Route, kinds: dict[Any, dict[str, Any]]) -> dict[str, Any]:
    """Describe a route, and add an empty schema to `kinds` for each of its JSON types."""

    def content(kind: Content) -> dict[str, Any]:
        if isinstance(kind, str):
            return {
                text: {"schema": UNTYPED.get(text, {"type": "string"})} for text in kind.split()
            }
        return {JSON: {"schema": kinds.setdefault(kind, {})}}

    operation: dict[str, Any] = {
        "operationId": OPERATION_IDS[f"{route.method} {route.path}"],
        "summary": route.summary,
    }
    keyed = [IDEMPOTENCY_KEY] if route.method != "GET" else []
    if parameters := [*route.parameters, *keyed]:
        operation["parameters"] = parameters
    if isinstance(route.body, str):
        binary = content(BINARY)
        operation["requestBody"] = {"required": True, "description": route.body, "content": binary}
    elif route.body:
        fields = () if route.body is dict else msgspec.structs.fields(route.body)
        required = any(field.required for field in fields)  # no body counts as {}
        operation["requestBody"] = {"required": required, "content": content(route.body)}
    responses = operation["responses"] = {
        str(status): {"description": "Success", "content": content(kind)}
        for status, kind in route.returns.items()
    }
    for status in sorted({*route.errors, *EVERYWHERE, *(WITH_BODY if route.body else ())}):
        failure = {"description": FAILURES[status], "content": content(Error)}
        responses.setdefault(str(status), failure)
    return operation


def _with_formats(part: Any) -> Any:
    """Without a format, generators for Java and Go give tokens and times only 32 bits."""
    if isinstance(part, list):
        return [_with_formats(item) for item in part]
    if not isinstance(part, dict):
        return part
    copy = {key: _with_formats(value) for key, value in part.items()}
    if isinstance(kind := part.get("type"), str) and kind in FORMATS:
        copy["format"] = FORMATS[kind]
    return copy


def document(routes: Iterable[Route], version: str, token: bool) -> dict[str, Any]:
    described: dict[str, dict[str, Any]] = {}
    kinds: dict[Any, dict[str, Any]] = {}
    for route in routes:
        operation = _operation(route, kinds)
        if token and not route.open:
            operation["security"] = [{"token": []}]
        described.setdefault(route.path, {})[route.method.lower()] = operation
    found, schemas = msgspec.json.schema_components(kinds, ref_template=REF)
    for empty, schema in zip(kinds.values(), found, strict=True):
        empty.update(schema)
    return {
        "openapi": "3.1.0",
        "info": {"title": "coterie", "version": version},
        "paths": _with_formats(described),
        "components": {
            "schemas": _with_formats(schemas),
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }
