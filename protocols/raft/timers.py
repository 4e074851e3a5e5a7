"""Finds the earliest `Group.deadline` without visiting every group."""

from __future__ import annotations

import heapq
from collections.abc import Mapping

from ..records import GroupId
from .group import FOREVER, Group


class Timers:
    """A heap of lower bounds. Most changes postpone a deadline, and those cost nothing until the
    group's old time reaches the top."""

    def __init__(self, groups: Mapping[GroupId, Group]) -> None:
        self._groups = groups
        self._heap: list[tuple[float, GroupId]] = []

    def schedule(self, group: Group) -> None:
        """Note that the group's deadline may have become earlier."""
        if group.deadline < group.scheduled_at:
            group.scheduled_at = group.deadline
            heapq.heappush(self._heap, (group.deadline, group.group))

    def earliest(self) -> float:
        heap = self._heap
        while heap:
            at, number = heap[0]
            group = self._groups.get(number)
            if group is None or group.scheduled_at != at:
                heapq.heappop(heap)  # dropped, or scheduled earlier since
            elif group.deadline > at:
                heapq.heappop(heap)
                group.scheduled_at = FOREVER
                self.schedule(group)
            else:
                return at
        return FOREVER

    def take_due(self, now: float) -> list[Group]:
        """Remove and return the groups whose deadline has come."""
        due = []
        while self.earliest() <= now:
            group = self._groups[heapq.heappop(self._heap)[1]]
            group.scheduled_at = FOREVER
            due.append(group)
        return due
