"""The inputs of a plugin since its replica's last snapshot, without their operations.

The log has the operations, but not what the replica made of them: their numbers, which ones were
repeats, and which sessions ended. All of that depends on the built-in machines. To compute it again
would take a second copy of their state, so an outline keeps it, in a few bytes for each input.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import msgspec

from ..plugin import Command
from .journal import Apply, Input, decode_inputs

PAGE_INPUTS = 128

_encode = msgspec.msgpack.Encoder().encode


class Page(NamedTuple):
    """Compressed inputs. An `Apply` has a position in `operations_of` for its operation."""

    last_index: int
    data: bytes

    def inputs(self) -> Sequence[Input]:
        return decode_inputs(zlib.decompress(self.data))


def operations_of(plugin: str, commands: Sequence[Command]) -> Iterator[Any]:
    """A plugin's operations among the commands of one entry."""
    for command in commands:
        if command.plugin == plugin:
            yield from command.operations


def position_of(one: Apply) -> int:
    """Where the entry has the operation of an outline's `Apply`."""
    return msgspec.msgpack.decode(one.operation, type=int)


class Outline:
    """Collects the inputs in pages. `bytes` is the size of the complete pages."""

    def __init__(self, plugin: str) -> None:
        self.bytes = 0
        self._plugin = plugin
        self._pages: deque[Page] = deque()
        self._open: list[Input] = []
        self._operations: Iterator[tuple[int, Any]] = iter(())

    def set_commands(self, commands: Sequence[Command]) -> None:
        """Name the commands that the next inputs come from."""
        self._operations = enumerate(operations_of(self._plugin, commands))

    def add(self, one: Input) -> None:
        if type(one) is Apply:
            position: Any = next(at for at, found in self._operations if found is one.operation)
            one = Apply(one.index, one.context, position, one.window, one.key)
        self._open.append(one)
        if len(self._open) >= PAGE_INPUTS:
            self._close_page()

    def _close_page(self) -> None:
        page = Page(self._open[-1].index, zlib.compress(_encode(self._open), level=1))
        self._pages.append(page)
        self._open = []
        self.bytes += len(page.data)

    def pages(self) -> list[Page]:
        """Capture all inputs so far."""
        if self._open:
            self._close_page()
        return list(self._pages)

    def trim(self, index: int) -> None:
        """Drop the pages that have no input after this entry."""
        while self._pages and self._pages[0].last_index <= index:
            self.bytes -= len(self._pages.popleft().data)
