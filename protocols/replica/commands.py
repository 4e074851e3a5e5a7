"""Encodes commands for log entries and deduplication windows for snapshots.

Windows and their responses keep their order, so that equal states give equal snapshots.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from ..errors import Code
from ..plugin import (
    Cancel,
    Cancelled,
    ClientId,
    Command,
    Failure,
    IdempotencyKey,
    Internal,
    Message,
    Operation,
    Result,
    SessionId,
)
from .idempotency import has_failed

CHUNK_RESPONSES, CHUNK_BYTES = 1_000, 64 * 1024
"""The approximate size of a snapshot chunk of windows."""

_split = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_UNENCODABLE = Failure(
    Code.STORE_UNSURE,
    "a plugin returned an invalid result; it may have taken effect",
    ("plugin fault",),
)
_CANCEL = msgspec.msgpack.encode(Cancel(0))[:2]


class EncodedResult(Result, frozen=True):
    """A stored response of a plugin whose types the codec does not know."""

    plugin: str
    data: bytes


class Payload(msgspec.Struct, array_like=True, gc=False):
    """A `Command` inside an entry; `operations` is decoded with the plugin's own types."""

    plugin: str
    client: ClientId
    session: SessionId
    done_below: int
    not_after_us: int
    sequences: list[int]
    operations: msgspec.Raw
    principals: list[int] = []
    keys: dict[int, IdempotencyKey] | None = None


class WindowRow(msgspec.Struct, array_like=True, gc=False):
    """A window in a snapshot, or the continuation of the previous one. Each response is (sequence,
    plugin that defines its type or "" if shared, encoding)."""

    key: int
    client: ClientId
    done_below: int
    last_not_after_us: int
    responses: list[tuple[int, str, msgspec.Raw]]


class CommandCodec:
    """`types_by_plugin` maps each plugin name to its message types.

    The operations of any other plugin are `msgspec.Raw`, so that no foreign code runs here.
    """

    def __init__(self, types_by_plugin: Mapping[str, Sequence[type[Message]]]) -> None:
        self._encoder = msgspec.msgpack.Encoder()
        self._outer = msgspec.msgpack.Decoder(list[Payload])
        self._inner: dict[str, msgspec.msgpack.Decoder[Any]] = {}
        self._owners: dict[type[Any], str] = {Failure: "", Cancelled: "", type(None): ""}
        self._results = {"": msgspec.msgpack.Decoder(Failure | Cancelled)}
        self._rows = msgspec.msgpack.Decoder(list[WindowRow])
        self._trim: dict[type[Any], Any] = {}
        """By type, how to omit the trailing fields of `versions.since` that have their defaults."""
        for plugin, messages in types_by_plugin.items():
            self._trim |= {m: m.__trimmed__ for m in messages if hasattr(m, "__trimmed__")}
            results: list[Any] = [m for m in messages if issubclass(m, Result)]
            if results:
                self._owners.update(dict.fromkeys(results, plugin))
                kind: Any = results[0]
                for result in results[1:]:
                    kind |= result
                self._results[plugin] = msgspec.msgpack.Decoder(kind)
            kinds: tuple[Any, ...] = tuple(
                m for m in messages if issubclass(m, Operation | Internal)
            )
            if kinds:
                union: Any = Cancel
                for kind in kinds:
                    union |= kind
                self._inner[plugin] = msgspec.msgpack.Decoder(list[union])

    def owner(self, response: Result) -> str:
        """The plugin that defines a response's type, or "" if none does."""
        if type(response) is EncodedResult:
            return response.plugin
        return self._owners.get(type(response), "")

    def encode_windows(self, windows: Iterable[tuple[int, Window]]) -> Iterator[bytes]:
        """Windows as chunks of a snapshot."""
        encode, owners = self._encoder.encode, self._owners
        rows: list[WindowRow] = []
        count = size = 0
        for key, window in windows:
            head = (key, window.client, window.done_below, window.last_not_after_us)
            rows.append(row := WindowRow(*head, []))
            count += 1
            for sequence, response in window.responses.items():
                trim = self._trim.get(type(response))
                if type(response) is EncodedResult:
                    owner, encoded = response.plugin, response.data
                else:
                    try:
                        owner = owners[type(response)]
                        encoded = encode(trim(response) if trim else response)
                    except Exception:  # stored before `rules.CHECKED_RESULTS`
                        owner, encoded = "", encode(_UNENCODABLE)
                row.responses.append((sequence, owner, msgspec.Raw(encoded)))
                count += 1
                size += len(encoded)
                if count >= CHUNK_RESPONSES or size >= CHUNK_BYTES:
                    yield encode(rows)
                    rows = [row := WindowRow(*head, [])]
                    count = size = 0
            if count >= CHUNK_RESPONSES:
                yield encode(rows)
                rows, count, size = [], 0, 0
        if rows:
            yield encode(rows)

    def decode_windows(self, chunk: bytes, windows: dict[int, Window]) -> None:
        """Append the windows of a chunk to `windows`."""
        for row in self._rows.decode(chunk):
            window = windows.get(row.key)
            if window is None:
                head = (row.client, row.done_below, row.last_not_after_us)
                window = windows[row.key] = Window(*head, responses={})
            for sequence, owner, response in row.responses:
                window.responses[sequence] = self._decode_result(owner, response)

    def _decode_result(self, owner: str, data: msgspec.Raw) -> Any:
        if owner not in self._results:
            return EncodedResult(owner, bytes(data))
        if owner:
            return self._results[owner].decode(data)
        with suppress(msgspec.ValidationError):
            return self._results[owner].decode(data)
        # Before `rules.CHECKED_RESULTS`, a plugin could store None or a mistyped failure.
        fields = msgspec.msgpack.decode(data)
        return fields and Failure(*fields[1:])

    def encode_recorded(self, plugin: str, operation: Any, result: Result) -> bytes | None:
        """What an idempotency key keeps of a result, or None if the operation had no effect. One
        of our results may define `recorded()` to decide that."""
        if isinstance(result, Failure):
            return None
        kept = result.recorded() if hasattr(result, "recorded") else result
        if kept is None or has_failed(operation, result):
            return None
        trim = self._trim.get(type(kept))
        return self._encoder.encode(trim(kept) if trim else kept)

    def decode_recorded(self, plugin: str, data: bytes) -> Result:
        result: Result = self._results[plugin].decode(data)
        return result

    def encode(self, commands: Sequence[Command]) -> bytes:
        return self._encoder.encode([self._row(command) for command in commands])

    def _row(self, command: Command) -> tuple[Any, ...]:
        trim = self._trim
        if trim and not trim.keys().isdisjoint(map(type, command.operations)):
            operations = [trim[type(o)](o) if type(o) in trim else o for o in command.operations]
            command = msgspec.structs.replace(command, operations=operations)
        row = msgspec.structs.astuple(command)
        return row if command.keys else row[:-1]  # A row omits empty `keys`.

    def decode(self, payload: bytes) -> list[Command]:
        return [
            Command(
                outer.plugin,
                outer.client,
                outer.session,
                outer.done_below,
                outer.not_after_us,
                outer.sequences,
                self._decode_operations(outer),
                outer.principals,
                outer.keys,
            )
            for outer in self._outer.decode(payload)
        ]

    def _decode_operations(self, outer: Payload) -> Any:
        if outer.plugin in self._inner:
            return self._inner[outer.plugin].decode(outer.operations)
        return list(map(_encoded_operation, _split(outer.operations)))


def _encoded_operation(data: msgspec.Raw) -> Cancel | msgspec.Raw:
    """The replica itself applies a `Cancel`."""
    is_cancel = memoryview(data)[:2] == _CANCEL
    return msgspec.msgpack.decode(data, type=Cancel) if is_cancel else data


class Window(msgspec.Struct):
    """Stored responses to the requests that `client` may still retry."""

    client: ClientId = 0
    done_below: int = 0
    last_not_after_us: int = 0
    responses: dict[int, Result] = {}

    def forget_below(self, done_below: int) -> None:
        """Drop the responses that the client has acknowledged."""
        responses = self.responses
        if (
            len(responses) == 1 and max(responses) < done_below
        ):  # the usual case of a blocking caller
            responses.clear()
        elif done_below - self.done_below > len(responses):
            self.responses = {n: response for n, response in responses.items() if n >= done_below}
        else:
            for sequence in range(self.done_below, done_below):
                responses.pop(sequence, None)
        self.done_below = done_below
