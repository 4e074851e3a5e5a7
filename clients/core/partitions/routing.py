"""Maps keys to partitions and partitions to leaders. The claim with the highest term wins."""

from __future__ import annotations

from collections.abc import Sequence

from ....protocols.placement.ring import partition_of
from ....protocols.plugin import Failure, GroupId
from ..locating.discovery import PARTITION_COUNT, Discovery
from ..policy import LOG_TIME_AGE_S, LONG_AGO, SUSPECT_S
from ..records import Call, Partition
from ..sending.nodes import Nodes


class PartitionMap:
    """The client's routing table."""

    def __init__(self, nodes: Nodes, discovery: Discovery) -> None:
        self.count = 0
        """Partitions are numbered from 1 to `count`. 0 until a node has reported it."""
        self.groups: dict[GroupId, Partition] = {}
        self._nodes = nodes
        self._discovery = discovery

    def get(self, number: GroupId) -> Partition | None:
        """Return a partition's record, creating it on first use, or None if out of range."""
        if number not in self.groups and 0 < number <= self.count:
            self.groups[number] = Partition(number)
        return self.groups.get(number)

    def group_of(self, key: str) -> GroupId:
        """Return the partition of a queue name or cache key, or 0 while the count is unknown."""
        return partition_of(key, self.count) if self.count else 0

    def primary(self, number: GroupId) -> str | None:
        """Return the name of a partition's leader, or its endpoint if the name is unknown."""
        group = self.groups.get(number)
        if group is None or group.leader is None:
            return None
        return self._nodes.name_of(group.leader) or group.leader

    def leader_of(self, number: GroupId) -> str | None:
        """Return the endpoint of a partition's leader, unless it is unknown or in doubt."""
        group = self.groups.get(number)
        return None if group is None or group.log_time_at == LONG_AGO else group.leader

    def last_leader_of(self, number: GroupId) -> str | None:
        """As `leader_of`, even if the leader is in doubt."""
        return self.groups[number].leader

    def last_contact_at(self, number: GroupId) -> float:
        """When a partition's leader last responded."""
        group = self.groups.get(number)
        return LONG_AGO if group is None else group.last_contact_at

    def log_time_us(self, number: GroupId, now: float) -> int | None:
        """Estimate a partition's log time, or return None if there is no recent report."""
        group = self.groups.get(number)
        if group is None or now - group.log_time_at > LOG_TIME_AGE_S:
            return None
        return group.log_time_us + round((now - group.log_time_at) * 1e6)

    def update(
        self, endpoint: str, led: Sequence[tuple[int, int, int]], count: int, now: float
    ) -> list[tuple[Partition, bool]]:
        """Apply a node's report of the (partition, term, log time) that it leads.

        Return the partitions whose leader was found, each with whether its leader or term changed.
        """
        if count and not self.count:
            self.count = count
            self._discovery.found(PARTITION_COUNT)
        found = []
        for number, term, time_us in led:
            group = self.get(number)
            if group is None or term < group.term:
                continue
            if term > group.term:
                group.log_time_us = 0  # take the new term's stamp, even if its log time is behind
            group.observe_log_time(time_us, now)
            known = group.leader is not None and number not in self._discovery.missing
            if known and term == group.term:
                continue  # one node may respond at two endpoints
            changed = (endpoint, term) != (group.leader, group.term)
            if changed:
                group.leader, group.term, group.keepalive_at = endpoint, term, LONG_AGO
            self._discovery.found(number)
            found.append((group, changed))
        return found

    def on_disconnected(self, endpoint: str) -> None:
        """Hold new requests for this node's partitions until a leader reports. One that is sent to
        a dead node has an unknown outcome, which a volatile cache cannot resolve."""
        for group in self.groups.values():
            if group.leader == endpoint:
                group.log_time_at = LONG_AGO

    def on_term(self, number: GroupId, term: int) -> None:
        """Hold new requests for a partition that has a later term, until its leader reports."""
        group = self.groups.get(number)
        if group is not None and term > group.term:
            group.log_time_at = LONG_AGO

    def redirect(self, endpoint: str, group: Partition, failure: Failure, now: float) -> None:
        """Follow the leader notification of a node that no longer leads, and verify it by
        discovery."""
        if endpoint == group.leader:
            named = self._nodes.endpoint_of(failure.detail[0]) if failure.detail else None
            group.leader = named if named != endpoint else None
            self._discovery.search(group.number, now)


def is_unresponsive(group: Partition, oldest: Call | None, now: float) -> bool:
    """Return whether the leader has been silent for `SUSPECT_S` while it owes a response."""
    limit = now - SUSPECT_S
    if group.last_contact_at < group.keepalive_at <= limit:
        return True
    return oldest is not None and oldest.sent_at <= limit and group.last_contact_at <= limit
