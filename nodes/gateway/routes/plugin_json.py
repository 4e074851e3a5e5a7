"""A plugin's messages as JSON objects. Between clients and nodes they are arrays."""

from __future__ import annotations

import functools
from typing import Any

import msgspec

from ....protocols.plugin import Message
from ....protocols.plugin_hosting import faults
from ....protocols.traits import label_of
from ..http.errors import HttpError
from ..http.routing import Request


class PluginResult(msgspec.Struct):
    """`type` names the result's class. The other properties are its fields."""

    type: str


@functools.cache
def _object_type(kind: type[Message]) -> type[msgspec.Struct]:
    """A struct with the fields of `kind`, which is encoded as an object."""
    fields = []
    for field in msgspec.structs.fields(kind):
        defaults: Any = {"default": field.default, "default_factory": field.default_factory}
        fields.append((field.name, field.type, msgspec.field(**defaults)))
    return msgspec.defstruct(kind.__name__, fields, kw_only=True, forbid_unknown_fields=True)


def decode(kind: type[Message], request: Request) -> Message:
    """Raises `HttpError`."""
    fields = msgspec.structs.asdict(request.json(_object_type(kind)))
    for name, value in fields.items():
        try:
            msgspec.msgpack.encode(value)
        except (OverflowError, RecursionError) as error:  # JSON's integers have no limit
            raise _invalid(f"{error} - at `$.{name}`") from None
    try:
        return kind(**fields)
    except (TypeError, ValueError, SystemExit) as error:  # from `__post_init__`
        raise _invalid(str(error)) from None


def encode(plugin: str, result: Message) -> bytes:
    """Raises `HttpError`."""
    label = label_of(type(result))
    try:
        return msgspec.json.encode({"type": label, **msgspec.structs.asdict(result)})
    except TypeError as error:
        text = faults.failure(plugin, f"the JSON form of {label}", error).text
        raise HttpError(500, "CoterieError", f"{text}; the call has taken effect") from None


def _invalid(cause: str) -> HttpError:
    return HttpError(400, "BadRequest", f"invalid request body: {cause}")
