"""Who leads each partition, and what leaders are told of this client.

The law: a partition is led where the highest term says, and what is open there is asked again at
once where that changes. One search finds all of them; it is paced, and slows down the longer it
lasts. What a leader keeps of a client only in memory is told again every pulse.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Protocol

import msgspec

from ...protocols.placement.ring import partition_of
from ...protocols.plugin import Failure, GroupId, Hint, Query, Result
from .records import FIRST_PAUSE_S, NOT_UNDER_WAY, Call, Partition
from .sessions import BEATS_MAX, LOG_TIME_AGE_S, OLD_S, REPEAT_S, Sessions

HOW_MANY = 0
"""Among the partitions sought: nobody has told how many there are."""


class ClientPlugin(Protocol):
    """The pure client side of a partitioned plugin; one for each plugin of a client. It gathers
    what is said in a turn, and keeps up what leaders know of this client for a second only."""

    @property
    def plugin(self) -> str: ...

    def flush(self, now: float) -> None:
        """A turn ends: submit what was gathered in it."""

    def groups(self) -> Iterable[GroupId]:
        """Where it wants a pulse now."""

    def keepalive(self, group: GroupId, now: float) -> Query | None:
        """What to tell the leader of that partition: every 333 ms, and at once when the leader or
        its term changed, or `Core.beat_soon` was called."""

    def on_keepalive(
        self, group: GroupId, term: int, sent_at: float, result: Result, now: float
    ) -> None:
        """The answer to a beat of `sent_at`, sent to the leader of `term`; never a failure that
        the core handles by itself."""

    def on_notification(self, hint: Hint, now: float) -> None:
        """A hint of its plugin."""

    def on_leader(self, group: GroupId, term: int, now: float) -> None:
        """A leader of this partition became known, or its term changed."""

    def deadline(self) -> float | None:
        """When it wants `on_deadline`."""

    def on_deadline(self, now: float) -> None: ...

    def close(self, now: float) -> None:
        """The client closes: submit last words. Their answers are waited for, within its grace;
        so are those to what was submitted with `done`."""


class Told(msgspec.Struct):
    """A beat under way."""

    attendant: ClientPlugin
    term: int
    sent_at: float


class Leaders(Sessions):
    """The leaders of partitions as this client knows them, and its attendants."""

    partitions = 0
    """How many there are, from 1 on; 0 while unknown."""

    def _begin_partitions(self) -> None:
        self._attendants: dict[str, ClientPlugin] = {}
        self._sought: dict[int, None] = {}
        """Whose leader is unknown, or silent."""
        self._sought_at = float("-inf")
        self._soon: dict[int, None] = {}
        self._told_at: dict[int, Told] = {}
        self._round_at: float | None = None
        self._retry_at: float | None = None

    # --- what attendants and their objects ask --------------------------------------------------

    def add_plugin(self, attendant: ClientPlugin) -> None:
        """Let this attendant take part from now on. Raises ValueError for a second one."""
        if attendant.plugin in self._attendants:
            raise ValueError(f"{attendant.plugin!r} has an attendant already")
        self._attendants[attendant.plugin] = attendant

    def keepalive_soon(self, group: GroupId) -> None:
        """Send beats to this partition at the end of this turn."""
        self._soon[group] = None

    def tell(self, group: GroupId, plugin: str, query: Query) -> None:
        """Say something once to who leads this partition, if that is known; no answer is wanted."""
        found = self._groups.get(group)
        if found is not None:
            self._outbox.tell_at(found, plugin, query)

    def group_of(self, key: str) -> GroupId:
        """The partition of a queue's name, or of a cache key; 0 while unknown."""
        return partition_of(key, self.partitions) if self.partitions else 0

    def primary(self, group: GroupId) -> str | None:
        """The node that leads a partition, as far as it is known; else its endpoint."""
        found = self._groups.get(group)
        if found is None or found.leader is None:
            return None
        return self.nodes.name_of(found.leader) or found.leader

    def log_time_us(self, group: GroupId, now: float) -> int | None:
        """About the log time of a partition: what was last told, moved on with our clock. None if
        that is unknown, or long ago."""
        found = self._groups.get(group)
        if found is None or now - found.log_time_at > LOG_TIME_AGE_S:
            return None
        return found.log_time_us + round((now - found.log_time_at) * 1e6)

    def _partition(self, number: GroupId) -> Partition | None:
        if not 0 < number <= self.partitions:
            return None
        return self._groups.setdefault(number, Partition(number))

    def _attended(self) -> bool:
        return not self.closing and any(
            True for attendant in self._attendants.values() for _ in attendant.groups()
        )

    # --- leaders --------------------------------------------------------------------------------

    def _search(self, number: int, now: float) -> None:
        """Ask all nodes what they lead, until this partition is among it."""
        if number not in self._sought:
            if not self._sought:
                self._sought_at = now
            self._sought[number] = None
            self._seek(now)

    def _keep_searching(self, now: float) -> None:
        """The search may have ended for group 0 alone: go on, more slowly the longer it lasts."""
        if not self._sought:
            apart = self._active or self._attendants
            if self._locate_at is not None and apart and not self._led_wanted():
                self._locate_at = None
        elif self._locate_at is None:
            patience = min(10.0, 1.0 + now - self._sought_at)
            self._locate_at = now + patience * self._random.uniform(0.05, 0.15)

    def _led_wanted(self) -> bool:
        """Does anything here need the leader of group 0?"""
        unsent = any(self._unsent.values()) or bool(self._free_unsent)
        return unsent or self.session is not None or bool(self._free)

    def _heard_led(
        self, endpoint: str, led: Sequence[tuple[int, int, int]], partitions: int, now: float
    ) -> None:
        """A node tells what it leads: (group, term, log time)."""
        if not self.partitions and partitions:
            self.partitions = partitions
            self._sought.pop(HOW_MANY, None)
        for number, term, time_us in led:
            group = self._partition(number)
            if group is not None and term >= group.term:
                group.passed(time_us, now)
                self._claimed(group, endpoint, term, now)
        self._keep_searching(now)

    def _claimed(self, group: Partition, endpoint: str, term: int, now: float) -> None:
        """A node says that it leads this partition in at least the term we know."""
        sought = group.number in self._sought
        if group.leader is not None and term == group.term and not sought:
            return  # one node may answer at two endpoints
        moved = (endpoint, term) != (group.leader, group.term)
        group.leader, group.term = endpoint, term
        self._sought.pop(group.number, None)
        if moved:
            self._take_up_at(group, now)
            for attendant in self._attendants.values():
                attendant.on_leader(group.number, term, now)
        elif now - group.taken_up_at >= REPEAT_S:
            # alive, though silent: something was lost on the way
            group.taken_up_at = now
            self._outbox.again_at(group, group.asked_before(now - OLD_S), now)

    def _take_up_at(self, group: Partition, now: float) -> None:
        """Ask the new leader of a partition about everything open."""
        group.taken_up_at = now
        group.beaten_at = float("-inf")
        group.again.clear()
        group.pause_s = FIRST_PAUSE_S
        self._outbox.again_at(group, group.asked_before(NOT_UNDER_WAY), now)
        if any(group.number in attendant.groups() for attendant in self._attendants.values()):
            self._soon[group.number] = None

    def _led_elsewhere_at(
        self, endpoint: str, group: Partition, failure: Failure, now: float
    ) -> None:
        if endpoint == group.leader:
            named = self.nodes.endpoint_of(failure.detail[0]) if failure.detail else None
            group.leader = named if named != endpoint else None
            self._search(group.number, now)

    def _is_silent(self, group: Partition, oldest: Call | None, now: float) -> bool:
        limit = now - OLD_S
        if group.heard_at < group.beaten_at <= limit:
            return True
        return oldest is not None and oldest.sent_at <= limit and group.heard_at <= limit

    # --- attendants -----------------------------------------------------------------------------

    def _beat_those(self, now: float) -> None:
        """Beats wanted at once; where no leader is known, they follow when one is."""
        numbers, self._soon = self._soon, {}
        if not self.closing:
            for number in numbers:
                for attendant in self._attendants.values():
                    self._beat_at(attendant, number, now)

    def _beat_at(self, attendant: ClientPlugin, number: GroupId, now: float) -> None:
        group = self._partition(number)
        if group is None or group.leader is None:
            self._search(number if group is not None else HOW_MANY, now)
            return
        if self._is_silent(group, None, now):
            self._search(number, now)
        query = attendant.keepalive(number, now)
        if query is not None:
            told = self._outbox.tell_at(group, attendant.plugin, query)
            self._told_at[told] = Told(attendant, group.term, now)
            if group.beaten_at <= group.heard_at:
                group.beaten_at = now
            while len(self._told_at) > BEATS_MAX:
                del self._told_at[next(iter(self._told_at))]
