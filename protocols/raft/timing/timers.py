"""Finds the earliest `Group.deadline` without visiting every group."""

from __future__ import annotations

import heapq
from collections.abc import Mapping

from ...plugin import FOREVER
from ...records import GroupId
from ..consensus.state.group import Group


class Timers:
    """A heap of lower bounds. Most changes postpone a deadline, and those cost nothing until the
    group's old time reaches the top."""

    def __init__(self, groups: Mapping[GroupId, Group]) -> None:
        self._groups = groups
        self._heap: list[tuple[float, GroupId]] = []
        self._scheduled_at: dict[GroupId, float] = {}
        """Each group's time in the heap. Its other entries there are void."""

    def schedule(self, group: Group) -> None:
        """Note that the group's deadline may have become earlier."""
        if group.deadline < self._scheduled_at.get(group.group, FOREVER):
            self._scheduled_at[group.group] = group.deadline
            heapq.heappush(self._heap, (group.deadline, group.group))

    def earliest(self) -> float:
        heap = self._heap
        while heap:
            at, number = heap[0]
            group = self._groups.get(number)
            if self._scheduled_at.get(number) != at:
                heapq.heappop(heap)  # scheduled earlier since
            elif group is None or group.deadline > at:
                heapq.heappop(heap)
                del self._scheduled_at[number]
                if group is not None:
                    self.schedule(group)
            else:
                return at
        return FOREVER

    def take_due(self, now: float) -> list[Group]:
        """Remove and return the groups whose deadline has come."""
        due = []
        while self.earliest() <= now:
            _, number = heapq.heappop(self._heap)
            del self._scheduled_at[number]
            due.append(self._groups[number])
        return due
