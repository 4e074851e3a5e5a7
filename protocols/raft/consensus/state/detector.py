"""Tells a slow peer from a dead one, for the rule in `consensus/grace.py`.

Nothing but the timing of elections depends on it. So nodes may have different values of
`Settings.peer_grace_s`, and a wrong view of a connection costs only time.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from ....records import NodeId
from ...settings import Settings

ConnectionAge = Callable[[NodeId], float | None]
"""Gives the age of our oldest connection with a peer in seconds, or None without one."""


def no_connection(node: NodeId) -> None:
    """The `ConnectionAge` of a node without sockets. No peer gets grace."""


class FailureDetector:
    """Judges the peers of one node. It has no timer and sends nothing."""

    def __init__(self, settings: Settings, connection_age_s: ConnectionAge) -> None:
        self.connection_age_s = connection_age_s
        self._grace_s = settings.peer_grace_s
        self._grace_beats = math.ceil(settings.peer_grace_s / settings.heartbeat_s)
        self._silence_beats = settings.silence_beats

    def leader_has_grace(self, node: NodeId, silent_s: float, paused_s: float) -> bool:
        """Whether to keep following a silent leader. For `paused_s` of its silence, this process
        did not run and could not have heard it."""
        if silent_s - paused_s >= self._grace_s:
            return False
        age_s = self.connection_age_s(node)
        # A newer connection may be to a restarted process, which leads nothing.
        return age_s is not None and age_s >= silent_s

    def follower_is_alive(self, node: NodeId, silent_beats: int) -> bool:
        """Silence is counted in our own heartbeats, which leaves out pauses of this process."""
        if silent_beats <= self._silence_beats:
            return True
        return silent_beats <= self._grace_beats and self.connection_age_s(node) is not None
