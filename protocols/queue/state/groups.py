"""The message groups of one queue. They are derived from its records.

Every message may have a group of its own, so the small groups of a backlog are packed between uses.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

import msgspec

from ...common.sorted_keys import SortedKeys
from .packed.names import PackedNames
from .records import GROUP_BYTES, STEP, text_memory
from .usage import Usage

PACKED_MEMBERS_MAX = 8
"""In a larger group, enough messages share the memory of its objects."""

MEMBER_BYTES = 42
"""Measured memory of an id in a group that is not packed."""


class Group(msgspec.Struct, gc=False):
    """A group's `count` waiting and delayed messages. `offered` is the one that may be leased, or
    0. `ready` and `ready_bytes` measure the waiting ones. `is_delayed`: they wait for a delay."""

    ids: SortedKeys[int]
    count: int = 0
    offered: int = 0
    ready: int = 0
    ready_bytes: int = 0
    is_delayed: bool = False

    def packed(self) -> list[int]:
        return [self.offered, self.ready, self.ready_bytes, int(self.is_delayed), *self.ids]

    @classmethod
    def unpacked(cls, packed: list[int]) -> Group:
        offered, ready, ready_bytes, is_delayed, *ids = packed
        group = cls(SortedKeys(), len(ids), offered, ready, ready_bytes, bool(is_delayed))
        for message in ids:
            group.ids.add(message)
        return group


class Groups:
    """Only a group from `open`, `join` or `leave` may be changed, and only until `pack`."""

    __slots__ = ("_open", "_packed", "_usage")

    def __init__(self, usage: Usage) -> None:
        self._usage = usage
        self._open: dict[str, Group] = {}
        self._packed = PackedNames(usage)

    def __iter__(self) -> Iterator[str]:
        return chain(self._open, self._packed)

    def __getitem__(self, name: str) -> Group:
        if (group := self.get(name)) is None:
            raise KeyError(name)
        return group

    def get(self, name: str) -> Group | None:
        packed = self._packed.get(name)
        return self._open.get(name) if packed is None else Group.unpacked(packed)

    def open(self, name: str) -> Group | None:
        group = self._open.get(name)
        if group is None and (packed := self._packed.pop(name)) is not None:
            return self._add(name, Group.unpacked(packed))
        return group

    def join(self, name: str, message: int) -> Group:
        group = self.open(name) or self._add(name, Group(SortedKeys()))
        group.ids.add(message)
        group.count += 1
        self._usage.add_fixed(MEMBER_BYTES)
        return group

    def leave(self, name: str, message: int) -> Group:
        """A group ends with its last message."""
        group = self.open(name)
        assert group is not None, name
        group.ids.remove(message)
        group.count -= 1
        self._usage.add_fixed(-MEMBER_BYTES)
        if not group.count:
            self._remove(name)
        return group

    def pack(self, name: str) -> None:
        group = self._open.get(name)
        if group is not None and group.count <= PACKED_MEMBERS_MAX:
            self._packed.add(name, group.packed())
            self._remove(name)

    def free(self) -> Iterator[None]:
        """The steps that free groups that are no longer used."""
        while self._open:
            for _ in range(min(STEP, len(self._open))):
                name, group = self._open.popitem()
                self._usage.add_fixed(-_memory(name, group))
                while group.ids.clear_step():
                    yield
            yield
        while self._packed.clear_step(STEP):
            yield

    def recount(self, usage: Usage) -> None:
        """Charge `usage` what the groups should have charged their own."""
        usage.add_fixed(sum(_memory(name, group) for name, group in self._open.items()))
        self._packed.recount(usage)

    def _add(self, name: str, group: Group) -> Group:
        self._open[name] = group
        self._usage.add_fixed(_memory(name, group))
        return group

    def _remove(self, name: str) -> None:
        self._usage.add_fixed(-_memory(name, self._open.pop(name)))
        if not self._open:
            self._open.clear()  # an emptied dict keeps its table


def _memory(name: str, group: Group) -> int:
    return GROUP_BYTES + text_memory(name) + MEMBER_BYTES * group.count
