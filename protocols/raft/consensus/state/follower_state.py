"""What a follower has heard from its leader."""

from __future__ import annotations

from ....plugin import FOREVER
from .links import LeaderLink


class FollowerState:
    def __init__(self) -> None:
        self.since = FOREVER
        """When we began to follow the current leader, without an election timeout since."""
        self.paused_s = 0.0
        """How late our election timers have fired since the leader's last message."""
        self.leader_hears_quorum = True
        """As of its last heartbeat."""
        self.reported_commit: int | None = None
        """`Heartbeat.leader_commit` of its last heartbeat."""
        self.highest_commit = 0
        """The highest commit index heard, even beyond our log."""
        self.missed = range(0)
        """The latest entries that were committed before we received them."""
        self.deferred_commit = 0
        """Known to be committed in our log; see `Group.adopt_commit`."""
        self.deferred_bytes = 0
        """Received since it was last adopted."""
        self.link: LeaderLink | None = None
        """Stands in for the leader's heartbeats while the group hibernates."""
        self._contact_at = -FOREVER
        self._append_at = -FOREVER
        self._reported_at = -FOREVER

    @property
    def last_contact_at(self) -> float:
        """When the leader last showed that it leads this group."""
        link = self.link
        return self._contact_at if link is None else link.contact_at

    @property
    def last_append_at(self) -> float:
        """When the leader last sent an append, or showed that there is nothing to append."""
        link = self.link
        return self._append_at if link is None else max(self._append_at, link.current_at)

    @property
    def commit_reported_at(self) -> float:
        """When the leader last showed that `reported_commit` is current."""
        link = self.link
        return self._reported_at if link is None else max(self._reported_at, link.current_at)

    def on_new_leader(self, now: float) -> None:
        self.since = now

    def on_contact(self, now: float) -> None:
        self._contact_at = now
        self.paused_s = 0.0

    def on_late_timer(self, late_s: float) -> None:
        self.paused_s += late_s

    def on_commit_heard(self, commit: int) -> None:
        self.highest_commit = max(self.highest_commit, commit)

    def on_append(self, commit: int) -> None:
        """Call it after `on_contact`."""
        self._append_at = self._contact_at
        self.highest_commit = max(self.highest_commit, commit)

    def on_quorum_report(self, leader_hears_quorum: bool) -> None:
        self.leader_hears_quorum = leader_hears_quorum

    def on_commit_report(self, commit: int | None) -> None:
        """Call it after `on_contact`."""
        self.reported_commit = commit
        self._reported_at = self._contact_at

    def on_missed(self, first: int, last: int) -> None:
        """A majority has stored these entries without us."""
        start = self.missed.start if self.missed.stop == first else first
        self.missed = range(start, last + 1)

    def defer_commit(self, commit: int, received_bytes: int) -> None:
        self.deferred_commit = max(self.deferred_commit, commit)
        self.deferred_bytes += received_bytes

    def take_deferred_commit(self) -> int:
        commit = self.deferred_commit
        self.deferred_commit = 0
        self.deferred_bytes = 0
        return commit

    def hibernate(self, link: LeaderLink) -> None:
        self.link = link

    def wake(self) -> None:
        """Leave the link, and keep what it has learned meanwhile."""
        self._contact_at = self.last_contact_at
        self._append_at = self.last_append_at
        self.link = None
