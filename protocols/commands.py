"""Encodes commands for log entries and deduplication windows for snapshots.

Windows and their responses keep their order, so that equal states give equal snapshots.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from .plugin import (
    Cancel,
    Cancelled,
    ClientId,
    Command,
    Failure,
    Internal,
    Message,
    Operation,
    Result,
    SessionId,
)

CHUNK_RESPONSES, CHUNK_BYTES = 1_000, 64 * 1024
"""The approximate size of a snapshot chunk of windows."""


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


class WindowRow(msgspec.Struct, array_like=True, gc=False):
    """A window in a snapshot, or the continuation of the previous one. Each response is (sequence,
    plugin that defines its type or "" if shared, encoding)."""

    key: int
    client: ClientId
    done_below: int
    last_not_after_us: int
    responses: list[tuple[int, str, msgspec.Raw]]


class CommandCodec:
    """`types_by_plugin` maps each plugin name to its message types."""

    def __init__(self, types_by_plugin: Mapping[str, Sequence[type[Message]]]) -> None:
        self._encoder = msgspec.msgpack.Encoder()
        self._outer = msgspec.msgpack.Decoder(list[Payload])
        self._inner: dict[str, msgspec.msgpack.Decoder[Any]] = {}
        self._owners: dict[type[Any], str] = {Failure: "", Cancelled: ""}
        self._results = {"": msgspec.msgpack.Decoder(Failure | Cancelled)}
        self._rows = msgspec.msgpack.Decoder(list[WindowRow])
        self._trim: dict[type[Any], Any] = {}
        """By type, how to omit unset fields that older nodes do not know (`versions.since`)."""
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
                encoded = encode(trim(response) if trim else response)
                row.responses.append((sequence, owners[type(response)], msgspec.Raw(encoded)))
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
                window.responses[sequence] = self._results[owner].decode(response)

    def encode(self, commands: Sequence[Command]) -> bytes:
        return self._encoder.encode([self._row(command) for command in commands])

    def _row(self, command: Command) -> tuple[Any, ...]:
        trim = self._trim
        if trim and not trim.keys().isdisjoint(map(type, command.operations)):
            operations = [trim[type(o)](o) if type(o) in trim else o for o in command.operations]
            command = msgspec.structs.replace(command, operations=operations)
        return msgspec.structs.astuple(command)

    def decode(self, payload: bytes) -> list[Command]:
        return [
            Command(
                outer.plugin,
                outer.client,
                outer.session,
                outer.done_below,
                outer.not_after_us,
                outer.sequences,
                self._inner[outer.plugin].decode(outer.operations),
                outer.principals,
            )
            for outer in self._outer.decode(payload)
        ]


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
