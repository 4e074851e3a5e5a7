"""What a leader has yet to send, and the followers whose appends it holds back (`standby.py`)."""

from __future__ import annotations

from collections.abc import Iterable

from ....records import NodeId
from .progress import Progress


class LeaderState:
    def __init__(self) -> None:
        self.first_of_term = 0
        """The index of the no-op that opened our term."""
        self.appended_at = 0.0
        self.uncommitted_bytes = 0
        self.send_pending = False
        self.heartbeat_due = False
        self.heartbeat_sent = False
        """To all peers, since the group last hibernated."""
        self.standbys: list[Progress] = []
        self.standby_index = self.standby_bytes = 0
        """The last entry that they were sent, and the size of the later ones."""
        self.observers: dict[NodeId, None] = {}
        """They get entries only with heartbeats."""

    def begin_term(self, first_index: int, uncommitted_bytes: int) -> None:
        self.first_of_term = first_index
        self.uncommitted_bytes = uncommitted_bytes
        self.request_heartbeat()

    def end_term(self) -> None:
        self.standbys = []
        self.heartbeat_due = False
        self.send_pending = False

    def on_appended(self, size: int, now: float) -> None:
        self.uncommitted_bytes += size
        self.standby_bytes += size
        self.appended_at = now
        self.send_pending = True

    def on_committed(self, size: int) -> None:
        self.uncommitted_bytes -= size

    # --- sending, at the end of the turn ---

    def request_send(self) -> None:
        self.send_pending = True

    def request_heartbeat(self) -> None:
        self.heartbeat_due = True
        self.send_pending = True

    def cancel_send(self) -> None:
        self.send_pending = False

    def on_sending(self) -> None:
        self.heartbeat_sent |= self.heartbeat_due
        self.heartbeat_due = False
        self.send_pending = False

    def hibernate(self) -> None:
        self.standbys = []
        self.heartbeat_due = False
        self.heartbeat_sent = False

    # --- followers that are held back ---

    def set_standbys(self, peers: list[Progress], sent_index: int, unsent_bytes: int) -> None:
        self.standbys = peers
        self.standby_index = sent_index
        self.standby_bytes = unsent_bytes

    def release_standbys(self) -> None:
        self.standbys = []
        self.send_pending = True

    def set_observers(self, nodes: Iterable[NodeId]) -> None:
        self.observers = dict.fromkeys(nodes)

    def on_peers_changed(self) -> None:
        self.standbys = []
        self.observers = {}
