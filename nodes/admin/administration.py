"""Operator requests: list, add and remove members, transfer leadership, read state for a backup.

Every change is idempotent, so it is retried across elections until a leader responds.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator, Sequence
from itertools import count
from random import SystemRandom
from typing import Any

from ...bus.keys import KeyPath
from ...clients.errors import PermissionDenied, Unavailable, error_of
from ...protocols.errors import Code
from ...protocols.placement.messages import (
    AddMember,
    Changed,
    DescribeRing,
    HandingOver,
    HandOver,
    ListMembers,
    MemberList,
    MemberRow,
    ReadState,
    RemoveMember,
    Ring,
    StatePiece,
)
from ...protocols.plugin import CONTROL, Failure, GroupId, Operation, Query, Result
from ...protocols.session.messages import Describe, Described
from ...protocols.users.messages import PLUGIN as USERS
from ...protocols.users.messages import AppliedRevision, ListUsers, Revision, UserList
from .probe import PLACEMENT, NodeProbe, find_leader, find_leader_of, find_members, rounds

WAIT_S = 5.0
"""How long to wait for a leader before raising `Unavailable`."""

ANSWER_S = 1.0
"""Timeout of one request, which a majority may have to commit first."""

RETRYABLE = (Code.NOT_LEADER, Code.LEADER_LOST, Code.UNKNOWN_GROUP, Code.BUSY)


CLOSE_ENTRIES = 100
"""A node this close to the commit index counts as caught up; under load it always trails."""


class Administration:
    """Administers the cluster at `endpoints`. A context manager; not thread-safe.

    Methods raise `Unavailable` without a leader for `wait_s`, `Busy` if the cluster stays busy that
    long, another `CoterieError` if it refuses, and ValueError for an invalid endpoint.
    """

    def __init__(
        self, endpoints: Sequence[str], wait_s: float = WAIT_S, *, keys: KeyPath | None = None
    ) -> None:
        if not endpoints:
            raise ValueError("no node given; use tcp://HOST:PORT,…")
        self._given = list(endpoints)
        self._wait_s = wait_s
        self._probe = NodeProbe(keys)

    def __enter__(self) -> Administration:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections. Idempotent."""
        self._probe.close()

    def members(self) -> tuple[MemberRow, ...]:
        """The members, in order of name."""
        found = self._ask_leader(ListMembers())
        assert isinstance(found, MemberList)
        return found.members

    def member(self, name: str) -> MemberRow | None:
        """The member with this name, or None."""
        return next((row for row in self.members() if row.node == name), None)

    def ring(self) -> Ring:
        """The desired and actual placement of the partitions."""
        found = self._ask_leader(DescribeRing())
        assert isinstance(found, Ring)
        return found

    def add(self, name: str, client: str, peer: str, publish: str) -> None:
        """Add a member with these client, peer and PUB endpoints."""
        found = self._ask_leader(AddMember(name, client, peer, publish))
        assert isinstance(found, Changed)

    def remove(self, name: str) -> None:
        """Start removing a member; its groups move away first."""
        row = self.member(name)
        # -1 matches any addition of this name, including one still in flight.
        found = self._ask_leader(RemoveMember(name, row.added if row is not None else -1))
        assert isinstance(found, Changed)

    def users(self) -> UserList:
        """All users, in order of name."""
        found = UserList((), 0)
        while True:
            page = self._ask_leader(ListUsers(found.users[-1].name if found.users else ""), USERS)
            assert isinstance(page, UserList)
            found = UserList(found.users + page.users, page.revision)
            if not page.users:
                return found

    def change_users(self, operation: Operation) -> None:
        """Commit a change, and give the reachable nodes a moment to apply it."""
        changed = self._ask_leader(operation, USERS)
        assert isinstance(changed, Revision)
        with contextlib.suppress(PermissionDenied):  # an admin removed itself
            for timeout_s in rounds(time.monotonic() + ANSWER_S):
                endpoints = find_members(self._probe, self._given, timeout_s)
                applied = self._probe.ask(endpoints, AppliedRevision(), plugin=USERS).values()
                if all(a.revision >= changed.revision for a in applied if type(a) is Revision):
                    return

    def hand_over(self, group: GroupId, name: str) -> None:
        """Start a leadership transfer; `leaders` shows whether it succeeded."""
        failure: Failure | None = None
        for timeout_s in rounds(time.monotonic() + self._wait_s):
            endpoints = find_members(self._probe, self._given, timeout_s)
            # Only the leader accepts this, so broadcasting it saves a lookup.
            answers = self._probe.ask(endpoints, HandOver(name), plugin=PLACEMENT, group=group)
            for answer in answers.values():
                if isinstance(answer, HandingOver):
                    return
                if isinstance(answer, Failure) and answer.code not in RETRYABLE:
                    raise error_of(answer)
                if isinstance(answer, Failure) and answer.code is Code.BUSY:
                    failure = answer
        raise error_of(failure) if failure else self._no_leader(group)

    def state(self, group: GroupId) -> Iterator[bytes]:
        """Stream a snapshot of one group in chunks. Raises `Unavailable` if the leader changes
        meanwhile; the chunks so far are then useless."""
        copy = SystemRandom().getrandbits(63)
        endpoint, piece = self._begin_state(group, copy)
        yield piece.data
        for number in count(1):
            if piece.last:
                return
            answer = self._ask_state(endpoint, group, ReadState(copy, number), self._wait_s)
            if not isinstance(answer, StatePiece):
                raise Unavailable(f"the leader of group {group} changed; try again")
            piece = answer
            yield piece.data

    def _begin_state(self, group: GroupId, copy: int) -> tuple[str, StatePiece]:
        busy: Failure | None = None
        for timeout_s in rounds(time.monotonic() + self._wait_s):
            nodes = find_members(self._probe, self._given, timeout_s)
            endpoint = find_leader_of(self._probe, nodes, group, timeout_s)
            if endpoint is None:
                continue
            answer = self._ask_state(endpoint, group, ReadState(copy, 0), ANSWER_S)
            if isinstance(answer, StatePiece):
                return endpoint, answer
            if isinstance(answer, Failure):
                if answer.code not in RETRYABLE:
                    raise error_of(answer)
                busy = answer if answer.code is Code.BUSY else busy
        raise error_of(busy) if busy else self._no_leader(group)

    def _ask_state(
        self, endpoint: str, group: GroupId, query: ReadState, timeout_s: float
    ) -> Result | None:
        return self._probe.ask(
            [endpoint], query, plugin=PLACEMENT, group=group, timeout_s=timeout_s
        ).get(endpoint)

    def leaders(self) -> dict[GroupId, str]:
        """The self-reported leader of each group that has one."""
        return _leaders(self.described())

    def leader(self, group: GroupId) -> str | None:
        """The self-reported leader of a group, provided that a majority of its voters responds."""
        names = find_members(self._probe, self._given)

        def leader(answers: dict[str, Result]) -> str | None:
            described = _described(answers)
            name = _leaders(described).get(group)
            if name is None:
                return None
            members = described[name]["raft"]["groups"][str(group)]["members"]
            voters = [member["node"] for member in members if member["voter"]]
            heard = sum(voter in described for voter in voters)
            return name if heard > len(voters) // 2 else None

        def enough(answers: dict[str, Result]) -> bool:
            return leader(answers) is not None

        return leader(self._probe.ask(names, Describe(), timeout_s=ANSWER_S / 2, enough=enough))

    def described(self) -> dict[str, dict[str, Any]]:
        """The status report of every responding node, by name."""
        names = find_members(self._probe, self._given)
        return _described(self._probe.ask(names, Describe(), timeout_s=ANSWER_S / 2))

    def clusters(self) -> dict[int, list[str]]:
        """The nodes of each cluster id seen among the responding nodes and their peers."""
        names = find_members(self._probe, self._given)
        found: dict[int, set[str]] = {}
        # By endpoint, because two clusters may use the same names.
        for endpoint, answer in self._probe.ask(names, Describe(), timeout_s=ANSWER_S).items():
            for name, report in _described({endpoint: answer}).items():
                seen = {name: report["cluster"], **report["raft"].get("foreign", {})}
                for node, cluster in seen.items():
                    found.setdefault(cluster, set()).add(node)
        return {cluster: sorted(nodes) for cluster, nodes in found.items() if cluster}

    def caught_up(self, name: str) -> bool:
        """Whether a node has applied group 0 up to about the highest commit index reported."""
        groups = {
            node: report["raft"]["groups"].get(str(CONTROL)) or {"commit": 0, "applied": 0}
            for node, report in self.described().items()
        }
        goal = max((group["commit"] for group in groups.values()), default=0)
        return name in groups and 0 < goal <= groups[name]["applied"] + CLOSE_ENTRIES

    def _ask_leader(self, message: Query | Operation, plugin: str = PLACEMENT) -> Result:
        failure: Failure | None = None
        for timeout_s in rounds(time.monotonic() + self._wait_s):
            endpoints = list(find_members(self._probe, self._given, timeout_s))
            found = find_leader(self._probe, endpoints, timeout_s)
            if found is None:
                continue
            endpoint, leader = found
            answer = self._probe.ask(
                [endpoint], message, plugin=plugin, cluster=leader.cluster, timeout_s=ANSWER_S
            ).get(endpoint)
            if not isinstance(answer, Failure):
                if answer is not None:
                    return answer
            elif answer.code in RETRYABLE:
                failure = answer
            else:
                raise error_of(answer)
        if failure is not None and failure.code is Code.BUSY:
            refused = failure.detail[:1] == ("quorum",)
            raise Unavailable(failure.text) if refused else error_of(failure)
        raise self._no_leader(CONTROL)

    def _no_leader(self, group: GroupId) -> Unavailable:
        where = ", ".join(self._given)
        text = f"no leader of group {group} for {self._wait_s:g} s at {where}; try 'coterie status'"
        return Unavailable(text)


def _described(answers: dict[str, Result]) -> dict[str, dict[str, Any]]:
    told = [json.loads(a.status) for a in answers.values() if isinstance(a, Described)]
    return {report["node"]: report for report in told}


def _leaders(described: dict[str, dict[str, Any]]) -> dict[GroupId, str]:
    """The node that claims to lead each group in its highest known term."""
    claims: dict[GroupId, tuple[int, str]] = {}
    for name, report in described.items():
        for number, group in report["raft"]["groups"].items():
            claim = (group["term"], name if group["role"] == "leader" else "")
            claims[int(number)] = max(claims.get(int(number), claim), claim)
    return {group: name for group, (_, name) in sorted(claims.items()) if name}
