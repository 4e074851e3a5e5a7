"""The state of a leadership transfer (thesis §3.10). `consensus/transfer.py` has the rules."""

from __future__ import annotations

from ....records import NodeId


class Transfer:
    def __init__(self) -> None:
        self.target: NodeId | None = None
        self.last_target: NodeId | None = None
        """In this term."""
        self.began_beat = 0
        self.ignored_beats = 0
        """Heartbeats that the target acknowledged with a complete log, and did not campaign."""
        self.voted_at: float | None = None
        """When we gave this term's vote, if it went to the target of a transfer."""
        self._round = 0

    def begin(self, target: NodeId, beat: int, round_number: int) -> None:
        self.target = target
        self.last_target = target
        self.began_beat = beat
        self.ignored_beats = 0
        self._round = round_number

    def on_heartbeat(self, has_whole_log: bool, echoed_round: int, round_number: int) -> None:
        """Count the last heartbeat if the target acknowledged it and could have campaigned."""
        if has_whole_log and echoed_round > self._round:
            self.ignored_beats += 1
        self._round = round_number

    def end(self) -> None:
        self.target = None

    def on_elected(self) -> None:
        self.target = None
        self.last_target = None
