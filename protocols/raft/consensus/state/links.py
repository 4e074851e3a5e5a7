"""A departure from the paper: idle groups share one heartbeat per pair of nodes.

With a heartbeat per group, an idle node's cost would grow with its groups. So a group whose
followers have everything *hibernates*, until any event wakes it (`Group.touch`). It reads its last
contact and its log time from the link between the two nodes. No commit or read relies on a link.
The messages are sent by `raft/timing/hibernation.py`.
"""

from __future__ import annotations

from hashlib import blake2b

from ....records import GroupId


def token_of(group: GroupId, term: int, round_number: int) -> int:
    """Identifies one hibernation: a term has one leader, which never reuses a round."""
    digest = blake2b(b"%d %d %d" % (group, term, round_number), digest_size=8).digest()
    return int.from_bytes(digest, "big", signed=True)


class HibernatingGroups:
    """`digest` is the XOR of the groups' tokens, so equal digests mean equal sets."""

    __slots__ = ("digest", "tokens")

    def __init__(self) -> None:
        self.tokens: dict[GroupId, int] = {}
        self.digest = 0

    def add(self, group: GroupId, token: int) -> None:
        self.tokens[group] = token
        self.digest ^= token

    def remove(self, group: GroupId) -> None:
        self.digest ^= self.tokens.pop(group)


class FollowerLink:
    """A leader's link to a node that follows it. Beats are counted by `Turn.beat`.

    - `confirmed_beat`: when the node last confirmed that it follows all of `groups`.
    - `responded_beat`: when it last responded, for any group.
    - `silent`: it counted as dead when `groups` began to hibernate. They count on their other
      voters, and may have entries that it lacks.
    - `allows_rest`: as in its last response.
    - `offsets_us`: the least and the most by which the groups' clock marks expect its wall clock to
      be ahead of our monotonic clock. It may still include groups that have woken.
    - `standby_until_beat`, `hedge_s`: until when the node is a standby, and how long an entry may
      wait for a quorum without it (`consensus/standby.py`).
    """

    __slots__ = (
        "allows_rest",
        "confirmed_beat",
        "groups",
        "hedge_s",
        "offsets_us",
        "responded_beat",
        "silent",
        "standby_until_beat",
    )

    def __init__(self, beat: int) -> None:
        self.groups = HibernatingGroups()
        self.confirmed_beat = self.responded_beat = beat
        self.silent = self.allows_rest = False
        self.offsets_us: tuple[int, int] | None = None
        self.standby_until_beat = 0
        self.hedge_s = 0.0

    def begin_standby(self, until_beat: int, hedge_s: float) -> None:
        self.standby_until_beat = until_beat
        self.hedge_s = hedge_s

    def end_standby(self) -> None:
        self.standby_until_beat = 0

    def expect_offset(self, offset_us: int) -> None:
        least_us, most_us = self.offsets_us or (offset_us, offset_us)
        self.offsets_us = min(least_us, offset_us), max(most_us, offset_us)


class LeaderLink:
    """A follower's link to a node that leads it, as of the last heartbeat with a matching digest.

    - `contact_at`: when that heartbeat arrived.
    - `clock_us`: the leader's monotonic clock in it.
    - `current_at`: when such a heartbeat last showed that we have every entry of `groups`.
    - `rest_s`: how much later than usual the next one may come.
    """

    __slots__ = ("clock_us", "contact_at", "current_at", "groups", "rest_s")

    def __init__(self) -> None:
        self.groups = HibernatingGroups()
        self.contact_at = self.current_at = float("-inf")
        self.clock_us = 0
        self.rest_s = 0.0
