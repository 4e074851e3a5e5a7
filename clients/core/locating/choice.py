"""Chooses the cluster of a new client, whose endpoints may lead to several.

A node that lost its disk may have created a second cluster, and it may respond first. So the client
follows the cluster that has the most nodes among its endpoints, and a tie is an error.

It waits only briefly for silent endpoints, since they may be dead, and not at all for those that
have just refused the connection. Their first response still counts, and can overturn the choice.

All configured nodes may have been replaced. So a client that starts over also asks the members that
it knew. They have no vote, and decide only if no configured endpoint casts one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterable

from ....bus.codec import Envelope, ResponseFrame
from ....protocols.session.messages import Located
from ..policy import NEVER
from ..sending.nodes import LastSeen, Nodes

WAIT_S = 0.25
"""How long after the first vote a client waits for endpoints that could change the result."""

HELD_FRAMES_MAX = 256
"""Older responses are dropped, and their requests are retried."""


class Votes:
    """A node has one vote, even if it responds at several endpoints."""

    def __init__(self, endpoints: Iterable[str]) -> None:
        self.silent = dict.fromkeys(endpoints)
        self._sides: dict[int, dict[str, str]] = {}
        """By cluster, the endpoint of each node."""

    def add(self, endpoint: str, located: Located) -> None:
        self.silent.pop(endpoint, None)
        if located.cluster:
            self._sides.setdefault(located.cluster, {}).setdefault(located.node, endpoint)

    def winner(self) -> int:
        """The cluster with the most votes, or 0 if there is a tie or no vote."""
        return max(self._sides, key=lambda one: len(self._sides[one])) if self._margin() else 0

    def is_final(self, unreachable: Container[str] = ()) -> bool:
        """Whether the silent endpoints, except the `unreachable`, could not change the winner."""
        return self._margin() > sum(endpoint not in unreachable for endpoint in self.silent)

    def is_split(self) -> bool:
        return len(self._sides) > 1

    def describe_split(self) -> str:
        sides = [
            f"{cluster:016x} at {', '.join(sorted(nodes.values()))}"
            for cluster, nodes in sorted(self._sides.items())
        ]
        return (
            f"the endpoints lead to different clusters: {' and '.join(sides)}; "
            "list the nodes of only one, or stop the other ('coterie status' shows both)"
        )

    def _margin(self) -> int:
        first, second, *_ = sorted([*map(len, self._sides.values()), 0, 0], reverse=True)
        return first - second


class ClusterChoice:
    """Sets `nodes.cluster`. Once `error` is set, the driver must fail all calls and start a new
    core, which chooses again."""

    def __init__(self, nodes: Nodes) -> None:
        self.decide_at = NEVER
        self.error = ""
        self.votes = Votes(nodes.configured)
        self._nodes = nodes
        self._possible = dict.fromkeys(nodes.configured)
        """The configured endpoints at which a node may listen."""
        self._unreachable_at: dict[str, float] = {}
        self._recalled: list[str] = []
        """The endpoints that the client knows only from an earlier core."""
        self._gone: list[str] = []
        """The configured endpoints that led to no member then."""
        self._fallback = 0
        """That core's cluster, once it has responded."""
        self._held: deque[tuple[int, str, bytes, float]] = deque(maxlen=HELD_FRAMES_MAX)

    def assume(self, cluster: int) -> None:
        """Use this cluster without a vote. 0 changes nothing."""
        if cluster:
            self._nodes.cluster, self.votes = cluster, Votes(())

    def recall(self, seen: LastSeen) -> None:
        """Also look for the cluster where an earlier core last saw it."""
        nodes = self._nodes
        nodes.recalled = seen
        if seen.endpoints:
            self._recalled = [one for one in seen.endpoints if one not in nodes.endpoints]
            self._gone = [one for one in nodes.configured if one not in seen.endpoints]
            nodes.endpoints += self._recalled

    def count(self, endpoint: str, envelope: Envelope, wait_s: float, now: float) -> None:
        """Count the vote in a response to `Locate`. The client's calls can spare `wait_s`."""
        results = envelope.results if isinstance(envelope, ResponseFrame) else ()
        if not results or not isinstance(located := results[0], Located):
            return
        if endpoint not in self._recalled:
            self.votes.add(endpoint, located)
        elif located.cluster == self._nodes.recalled.cluster:
            self._fallback = located.cluster
        else:
            return  # Another cluster has taken over the address.
        if self._nodes.cluster:
            if self.votes.winner() not in (0, self._nodes.cluster):
                self.error = (
                    f"{self.votes.describe_split()}. This client has used the smaller one: its "
                    "locks and leases are lost, and further calls use the larger"
                )
        elif self._is_final(now):
            self.decide_at = now
        elif located.cluster:
            self.decide_at = min(self.decide_at, now + min(wait_s, WAIT_S))

    def on_unreachable(self, endpoint: str, now: float) -> None:
        if not self._nodes.cluster and endpoint in self.votes.silent:
            self._unreachable_at[endpoint] = now
            if self._is_final(now):
                self.decide_at = now

    def _is_final(self, now: float) -> bool:
        """An older refusal says nothing: after an outage, the wrong node may connect first."""
        recent = [endpoint for endpoint, at in self._unreachable_at.items() if now < at + WAIT_S]
        absent = [*recent, *self._gone]
        if self._uses_fallback():
            return all(endpoint in absent for endpoint in self.votes.silent)
        return self.votes.is_final(absent)

    def _uses_fallback(self) -> bool:
        return bool(self._fallback) and not (self.votes.winner() or self.votes.is_split())

    def on_wrong_port(self, endpoint: str, text: str, is_certain: bool, now: float) -> None:
        """If every endpoint is a mistake, even calls without a timeout fail."""
        nodes = self._nodes
        if endpoint not in nodes.configured or endpoint in nodes.responded_at:
            return
        nodes.wrong_ports[endpoint] = text
        if is_certain and not self._recalled:
            self._possible.pop(endpoint, None)
        if not self._possible and not nodes.cluster:
            self.decide_at = now

    def hold(self, cluster: int, endpoint: str, frame: bytes, now: float) -> None:
        self._held.append((cluster, endpoint, frame, now))

    def decide(self) -> list[tuple[str, bytes, float]]:
        """Return the winner's held frames, each with its endpoint and time of arrival."""
        self.decide_at = NEVER
        if self._uses_fallback():
            self.assume(self._fallback)
        else:
            self._nodes.cluster = self.votes.winner()
        winner = self._nodes.cluster
        if not winner:
            wrong_ports = "; ".join(self._nodes.wrong_ports.values())
            self.error = self.votes.describe_split() if self.votes.is_split() else wrong_ports
        frames = [held[1:] for held in self._held if held[0] == winner]
        self._held.clear()
        return frames
