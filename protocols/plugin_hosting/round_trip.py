"""Encodes and decodes a plugin's messages. msgspec checks types only when it decodes."""

from __future__ import annotations

import operator
from collections.abc import Iterable
from contextlib import suppress
from functools import reduce
from typing import Any

import msgspec
from msgspec.msgpack import Decoder, Encoder, decode

from ..plugin import Cancel, Cancelled, Failure, Message, Result
from ..replica.commands import EncodedResult
from .faults import indeterminate

MESSAGE_BYTES_MAX = (8 << 20) - 4_096
"""What fits in a node's frame."""


def _plain(value: Any) -> str | bytes | int:
    """Accept the lookalikes that a frame accepts, such as numpy's."""
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, bytes):
        return bytes(value)
    if hasattr(value, "__index__"):
        return operator.index(value)
    raise TypeError(f"a value of type {type(value).__name__} cannot be encoded")


encode = Encoder(enc_hook=_plain).encode


def encode_trimmed(message: Any) -> bytes:
    """Without the trailing fields of `versions.since` that have their defaults."""
    return encode(message.__trimmed__() if hasattr(message, "__trimmed__") else message)


class RoundTrip:
    """The messages of one plugin."""

    def __init__(self, plugin: str, messages: Iterable[type[Message]]) -> None:
        self._plugin = plugin
        self._invalid = indeterminate(f"plugin {plugin!r} returned an invalid result")
        kinds: tuple[type[Message], ...] = (*messages, Cancel, Cancelled, Failure)
        self._by_tag = {kind.__struct_config__.tag: kind for kind in kinds}
        self._decoders = {kind: Decoder(kind).decode for kind in kinds}
        self._decode = Decoder(reduce(operator.or_, kinds)).decode

    def copy(self, message: Any, role: Any) -> Any:
        """Return `message` as its receiver would decode it. Raises if none could."""
        kind = type(message)
        if not isinstance(message, role):
            raise TypeError(f"{kind.__name__} is not the kind of message that belongs here")
        if kind not in self._decoders:
            # A subclass that keeps the tag is read as its base.
            kind = self._by_tag.get(kind.__struct_config__.tag, Failure)
            if not isinstance(message, kind):
                raise TypeError(f"{type(message).__name__} is not listed in the plugin's messages")
        data = encode(message)
        if len(data) > MESSAGE_BYTES_MAX:
            raise OverflowError(f"{kind.__name__} is too large: {len(data)} bytes, of about 8 MiB")
        try:
            return self._decoders[kind](data)
        except msgspec.ValidationError as error:
            raise TypeError(f"{kind.__name__} has a field of the wrong type: {error}") from None

    def storable(self, result: Any, is_checked: bool = True) -> Any:
        """What a window keeps of a result. `is_checked` is `rules.CHECKED_RESULTS`."""
        try:
            result = self.copy(result, Result) if is_checked else result
            if result is None or type(result) in (Failure, Cancelled):
                return result
            if type(result) in self._decoders:
                return EncodedResult(self._plugin, encode_trimmed(result))
        except (
            BaseException
        ):  # Its text may differ between nodes, so only the first response has it.
            return self._invalid
        return self._invalid

    def recorded(self, result: Any) -> bytes:
        """What an idempotency key keeps of a result."""
        stored = self.storable(result)
        return stored.data if type(stored) is EncodedResult else encode(stored)

    def read(self, stored: Result | bytes) -> Any:
        """A stored or recorded result in its own type, which may have changed since."""
        if type(stored) is EncodedResult and stored.plugin == self._plugin:
            stored = stored.data
        try:
            return self.decode(stored) if isinstance(stored, bytes) else stored
        except BaseException:
            return self._invalid

    def decode(self, data: Any) -> Any:
        """Old entries hold unchecked messages. A mistyped field keeps its value, as it did in the
        writer's memory, so that the entry keeps its effect."""
        with suppress(Exception):
            return self._decode(data)
        items = decode(data, type=list[msgspec.Raw] | None)
        if items is None:
            return None
        tag = decode(items[0])
        kind = self._by_tag.get(tag)
        if kind is None:
            raise TypeError(f"the plugin's messages list none with tag {tag}")
        fields = zip(msgspec.structs.fields(kind), items[1:], strict=False)
        return kind(**{field.name: _value(item, field.type) for field, item in fields})


def _value(data: msgspec.Raw, kind: Any) -> Any:
    with suppress(msgspec.ValidationError):
        value = decode(data, type=kind)
        again = encode(value)
        # An int in a float field would come back equal, but with other bytes.
        if again == bytes(data) or decode(again) != decode(data):
            return value
    return decode(data)
