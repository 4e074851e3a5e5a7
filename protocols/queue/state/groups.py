"""The message groups of one queue. Apart from their turns, they are derived from its records.

Every message may have a group of its own, so the small groups of a backlog are packed between uses.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterator
from itertools import chain

import msgspec

from .packed.names import PackedNames
from .packed.pairs import SortedPairs
from .records import GROUP_BYTES, STEP, Record, text_memory
from .usage import Usage

PACKED_MEMBERS_MAX = 8
"""In a larger group, enough messages share the memory of its objects."""

MEMBER_BYTES = 18
"""Measured memory of a member of a group that is not packed."""

SIZE_BYTES = 18
"""Measured memory of an entry in the index by size."""

DELAYED_BIT = 1 << 63
"""Set in the position of a delayed member, so that those come after the ready ones."""


class Group(msgspec.Struct, gc=False):
    """A group's ready and delayed messages. `members` has the position and the id of each.

    - `offered`: the one that may be leased, or 0. It ranks no earlier than `turn`.
    - `behind`: how many are ready behind it. While the group has leases, only those that may join.
    - `ready`, `ready_bytes`: a measure of the ready ones.
    - `is_delayed`: they wait for a delay.
    """

    members: SortedPairs
    turn: int = 0
    offered: int = 0
    behind: int = 0
    ready: int = 0
    ready_bytes: int = 0
    is_delayed: bool = False

    def head(self, in_order: bool) -> tuple[int, bool]:
        """The next message, and whether it is delayed. Unless `in_order`, ready ones overtake."""
        position, message = self.members.first
        if in_order and self.ready and (found := self.members.first_from(DELAYED_BIT)):
            delayed, other = found
            if (delayed ^ DELAYED_BIT, other) < (position, message):
                return other, True
        return message, not self.ready

    def packed(self) -> list[int]:
        packed = [self.turn, self.offered, self.behind, self.ready, self.ready_bytes]
        packed.append(int(self.is_delayed))
        for position, message in self.members:
            packed += position % DELAYED_BIT - message, message
        return packed

    @classmethod
    def unpacked(cls, packed: list[int]) -> Group:
        turn, offered, behind, ready, ready_bytes, is_delayed, *rest = packed
        members = SortedPairs("QQ")
        for number, (shift, message) in enumerate(zip(rest[::2], rest[1::2], strict=True)):
            members.add(message + shift + (0 if number < ready else DELAYED_BIT), message)
        return cls(members, turn, offered, behind, ready, ready_bytes, bool(is_delayed))


class Groups:
    """Only a group from `open`, `join` or `leave` may be changed, and only until `pack`."""

    __slots__ = (
        "_by_behind",
        "_by_size",
        "_open",
        "_packed",
        "_partly_delayed",
        "_turns",
        "_usage",
    )

    def __init__(self, usage: Usage) -> None:
        self._usage = usage
        self._open: dict[str, Group] = {}
        self._packed = PackedNames(usage)
        self._turns = 0
        """How many groups have a turn."""
        self._partly_delayed = PackedNames(usage)
        self._by_behind: dict[int, int] = {}
        """How many groups have each `behind`. A new `group_concurrency` need not visit them."""
        self._by_size = SortedPairs("QQ")
        """Each group that has ready members, the largest first, with the id of the first."""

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

    def join(self, record: Record, *, is_delayed: bool) -> Group:
        name = record.row.group
        group = self.open(name) or self._add(name, Group(SortedPairs("QQ")))
        before = _size_key(group, group.ready)
        group.members.add(record.position + is_delayed * DELAYED_BIT, record.id)
        if not is_delayed:
            self._resize(before, _size_key(group, group.ready + 1))
        if _is_alone_of_its_kind(group, is_delayed, group.ready + (not is_delayed)):
            self._partly_delayed.add(name)
        self._usage.add_fixed(MEMBER_BYTES)
        return group

    def leave(self, record: Record, *, is_delayed: bool) -> Group:
        """A group ends with its last message."""
        group = self.open(name := record.row.group)
        assert group is not None, name
        if _is_alone_of_its_kind(group, is_delayed, group.ready):
            self._partly_delayed.pop(name)
        before = _size_key(group, group.ready)
        group.members.remove(record.position + is_delayed * DELAYED_BIT, record.id)
        if not is_delayed:
            self._resize(before, _size_key(group, group.ready - 1))
        self._usage.add_fixed(-MEMBER_BYTES)
        if not group.members.count:
            self._turns -= group.turn > 0
            self._remove(name)
        return group

    def _resize(self, before: tuple[int, int] | None, after: tuple[int, int] | None) -> None:
        if after is not None:
            self._by_size.add(*after)
        if before is not None:
            self._by_size.remove(*before)
        if before is None or after is None:
            self._usage.add_fixed(SIZE_BYTES if before is None else -SIZE_BYTES)

    @property
    def has_ready(self) -> bool:
        return self._by_size.count > 0

    def by_size(self) -> Iterator[int]:
        """Yield the first ready member of each group, for those with the most of them first."""
        return (first for _, first in self._by_size)

    def set_turn(self, group: Group, turn: int) -> None:
        self._turns += (turn > 0) - (group.turn > 0)
        group.turn = turn

    def capture_turns(self) -> Iterator[tuple[str, int]]:
        """Each group's present turn, by name, to be read while the groups change."""
        if not self._turns:
            return iter(())
        unsorted = [(name, group.turn) for name, group in self._open.items()]
        packed = ((name, values[0]) for name, values in self._packed.capture())
        return heapq.merge(sorted(unsorted), packed)

    def set_behind(self, group: Group, behind: int) -> None:
        if group.behind and (left := self._by_behind.pop(group.behind) - 1):
            self._by_behind[group.behind] = left
        if behind:
            self._by_behind[behind] = self._by_behind.get(behind, 0) + 1
        group.behind = behind

    def sum_behind(self, most: int) -> int:
        """The sum of each group's `behind`, or of `most` if that is less."""
        return sum([count * min(behind, most) for behind, count in self._by_behind.items()])

    def partly_delayed(self) -> list[str]:
        """The groups with both ready and delayed members."""
        return list(self._partly_delayed)

    def pack(self, name: str) -> None:
        group = self._open.get(name)
        if group is not None and group.members.count <= PACKED_MEMBERS_MAX:
            self._packed.add(name, group.packed())
            self._remove(name)

    def free(self) -> Iterator[None]:
        """The steps that free groups that are no longer used."""
        self._usage.add_fixed(-SIZE_BYTES * self._by_size.count)
        while self._open:
            for _ in range(min(STEP, len(self._open))):
                self._usage.add_fixed(-_memory(*self._open.popitem()))
            yield
        while self._packed.clear_step(STEP) or self._partly_delayed.clear_step(STEP):
            yield

    def recount(self, usage: Usage) -> None:
        """Charge `usage` what the groups should have charged their own."""
        assert self._turns == sum(self[name].turn > 0 for name in self)
        mixed = [name for name in self if 0 < self[name].ready < self[name].members.count]
        assert self.partly_delayed() == sorted(mixed)
        assert self._by_behind == Counter(filter(None, (self[name].behind for name in self)))
        sizes = [_size_key(self[name], self[name].ready) for name in self]
        assert list(self._by_size) == sorted(filter(None, sizes))
        usage.add_fixed(SIZE_BYTES * self._by_size.count)
        usage.add_fixed(sum(_memory(name, group) for name, group in self._open.items()))
        self._packed.recount(usage)
        self._partly_delayed.recount(usage)

    def _add(self, name: str, group: Group) -> Group:
        self._open[name] = group
        self._usage.add_fixed(_memory(name, group))
        return group

    def _remove(self, name: str) -> None:
        self._usage.add_fixed(-_memory(name, self._open.pop(name)))
        if not self._open:
            self._open.clear()  # an emptied dict keeps its table


def _size_key(group: Group, ready: int) -> tuple[int, int] | None:
    return (DELAYED_BIT - ready, group.members.first[1]) if ready else None


def _is_alone_of_its_kind(group: Group, is_delayed: bool, ready: int) -> bool:
    """Whether a member is the only delayed one beside ready ones, or the other way round."""
    count = group.members.count
    return count > 1 and (count - ready if is_delayed else ready) == 1


def _memory(name: str, group: Group) -> int:
    return GROUP_BYTES + text_memory(name) + MEMBER_BYTES * group.members.count
