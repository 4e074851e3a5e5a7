"""Generates the OpenAPI 3.1 document from the routes and their request and response types."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, Any

import msgspec

REF = "#/components/schemas/{name}"
JSON = "application/json"
FAILURES: dict[int, str] = {
    400: "The request is invalid; see the message",
    401: "The token is missing or wrong",
    403: "The Host or Origin is not allowed",
    404: "Not found, or the session has ended",
    405: "Method not allowed",
    408: "Timed out",
    409: "Conflict with the current state (LockLost, Deadlock, SettingsDiffer, StaleLease)",
    412: "The key has changed or already exists",
    413: "Too large",
    415: "Unsupported Content-Type or Content-Encoding",
    417: "Unsupported Expect header",
    429: "A limit was reached (Busy, Full); retry later",
    431: "The header fields are too large",
    503: "No quorum, or the cluster did not respond; retry later",
}
EVERYWHERE = (401, 403, 429, 503)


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


def json_body(kind: type[Any]) -> dict[str, Any]:
    """Describe an optional JSON request body."""
    return {
        "requestBody": {"required": False, "content": {JSON: {"schema": _reference(kind)}}},
        "x-idempotency": idempotency(),
    }


def idempotency() -> dict[str, Any]:
    """Describe the Idempotency-Key header, which every POST accepts."""
    return parameter(
        "Idempotency-Key", "deduplicates retries of this request", place="header",
        pattern=r"^[!-~]{1,255}$",
    )  # fmt: skip


def binary_body(text: str) -> dict[str, Any]:
    """Describe a binary request body."""
    return {
        "requestBody": {
            "required": True,
            "description": text,
            "content": {"application/octet-stream": {"schema": {}}},
        }
    }


def responses(good: Mapping[int, type[Any] | str], *failures: int) -> dict[str, Any]:
    """Describe an operation's responses. `good` maps a status to a JSON type or to space-separated
    content types; `failures` lists the error statuses."""
    described: dict[str, Any] = {}
    for status, kind in good.items():
        if isinstance(kind, str):
            content: dict[str, Any] = {text: {} for text in kind.split()}
        else:
            content = {JSON: {"schema": _reference(kind)}}
        described[str(status)] = {"description": "Success", "content": content}
    error = {JSON: {"schema": _reference(Error)}}
    for status in sorted({*failures, *EVERYWHERE} - set(good)):
        described[str(status)] = {"description": FAILURES[status], "content": error}
    return {"responses": described}


def document(routes: Iterable[Any], version: str, token: bool) -> dict[str, Any]:
    """Build the document for a list of `routing.Route`."""
    found = list(routes)
    described: dict[str, dict[str, Any]] = {}
    for route in found:
        operation = dict(route.operation)
        key = operation.pop("x-idempotency", None)
        if key is not None:
            operation["parameters"] = [*operation.get("parameters", []), key]
        if token and not route.open:
            operation["security"] = [{"token": []}]
        described.setdefault(route.path, {})[route.method.lower()] = operation
    _, schemas = msgspec.json.schema_components(_KINDS, ref_template=REF)
    return {
        "openapi": "3.1.0",
        "info": {"title": "coterie", "version": version},
        "paths": described,
        "components": {
            "schemas": schemas,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


_KINDS: list[type[Any]] = []


def _reference(kind: type[Any]) -> dict[str, str]:
    if kind not in _KINDS:
        _KINDS.append(kind)
    return {"$ref": REF.format(name=kind.__name__)}
