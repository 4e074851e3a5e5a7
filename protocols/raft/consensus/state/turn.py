"""State that all groups of a node share: the port, pending records and held responses.

A response that depends on a write is sent only when all writes up to its turn are durable, so one
write number per turn is enough.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Generic, NamedTuple, TypeVar

from ....plugin import Message
from ....records import GroupId, Identity, NodeId, Record, WriteNumber
from ....replica.log_plugin import LogPort
from ...settings import Settings
from ..application import Application
from .detector import FailureDetector
from .links import FollowerLink
from .progress import BytesInFlight

G = TypeVar("G")
Response = tuple[NodeId, Message]

ALIGNED_MIN, ALIGNED_MAX = 0.8, 1.1
"""The interval between aligned heartbeats, as a multiple of `Settings.heartbeat_s`."""

HELD_TURNS_MAX = 16_384
"""While the disk stalls, older responses are dropped, as the network might drop them."""


class EntriesRead(NamedTuple):
    group: GroupId
    first: int


class SnapshotRead(NamedTuple):
    group: GroupId
    offset: int
    digest: bytes


DiskRead = EntriesRead | SnapshotRead


class Turn(Generic[G]):
    """Batches the writes and heartbeats of all groups (of type `G`).

    - `touched`: groups to flush at the end of this turn.
    - `writing`: groups with entries that are not durable yet.
    - `written`, `durable`: the last write submitted and the last one synced.
    - `applied_bytes`: the size of the entries that all groups have applied since the start.
    - `beat`, `next_beat`: the heartbeat count and the time of the next heartbeat.
    - `beat_us`: the time of the last heartbeat.
    - `rest_end_us`: the same, or the end of the rest that followed it. An interval starts there.
    - `leading`: the number of groups this node leads. Each is in `awake` or in `own_link`.
    - `links`: the nodes that follow this one, or once did.
    - `restarted`: the node started with data on its disk.
    - `accepts_transfers`: false once this node is about to exit.
    - `unsettled`: a configuration changed or a leader was lost.
    - `disk_reads`: the term in which each pending read began.
    """

    port: LogPort

    def __init__(
        self,
        identity: Identity,
        settings: Settings,
        configured: Sequence[NodeId],
        application: Application,
        detector: FailureDetector,
    ) -> None:
        self.identity = identity
        self.configured = tuple(configured)
        self.settings = settings
        self.application = application
        self.detector = detector
        self.is_fit = True
        """False while the application says that this node must not store more entries.

        The node then ignores the messages of groups that it does not lead, and does not campaign.
        So to the others it is a node that is down. As a leader it does not count itself in
        CheckQuorum. It leads on only while the other voters are a majority, so that the
        application can transfer its leaderships to them.
        """
        self.records: list[Record] = []
        self.responses: list[Response] = []
        self.touched: list[G] = []
        self.writing: list[G] = []
        self.held: deque[tuple[WriteNumber, list[Response]]] = deque(maxlen=HELD_TURNS_MAX)
        self.written: WriteNumber = 0
        self.durable: WriteNumber = 0
        self.applied_bytes = 0
        self.window_bytes = settings.window_bytes
        """The entries that may be in flight to one node. A small machine lowers it."""
        self._inflight: dict[NodeId, BytesInFlight] = {}
        self.disk_reads: dict[DiskRead, int] = {}
        self.holds_commits = False
        """While it is set, no leader on this node raises its commit index (`placement/cuts.py`)."""
        self.backed_up: dict[GroupId, int] = {}
        """By group, the index after which a backup still needs the entries (`log_reads.py`)."""
        self.restarted = False
        self.accepts_transfers = True
        self.leading = 0
        self.unsettled = False
        self.beat = settings.silence_beats + 1
        self.next_beat = 0.0
        self.beat_us = self.rest_end_us = 0
        self._active_at = self._resumed_until = self._followed_at = 0.0
        self.silence_beats, self.time_step_us = settings.silence_beats, settings.time_step_us
        self.awake: dict[GroupId, G] = {}
        self.own_link = FollowerLink(self.beat)
        self.links: dict[NodeId, FollowerLink] = {}

    def send_when_durable(self, to: NodeId, message: Message) -> None:
        """Send `message` once everything written so far, this turn's records too, is durable."""
        self.responses.append((to, message))

    def on_applied(self, size: int) -> None:
        self.applied_bytes += size

    def inflight_bytes(self) -> int:
        """The size of the entries in flight to all nodes."""
        return sum([to_node.bytes for to_node in self._inflight.values()])

    def inflight(self, node: NodeId) -> BytesInFlight:
        found = self._inflight.get(node)
        if found is None:
            found = self._inflight[node] = BytesInFlight()
        return found

    def link(self, node: NodeId) -> FollowerLink:
        found = self.links.get(node)
        if found is None:
            found = self.links[node] = FollowerLink(self.beat)
        return found

    def is_recent(self, contact_beat: int) -> bool:
        """Whether a response at `contact_beat` came within an election timeout."""
        return contact_beat >= self.beat - self.silence_beats

    def is_alive(self, follower: NodeId, contact_beat: int) -> bool:
        """Whether a follower that last responded at `contact_beat` is at worst slow."""
        return self.detector.follower_is_alive(follower, self.beat - contact_beat)

    def start_heartbeats(self) -> None:
        """Count a new leadership. All groups share one heartbeat timer."""
        now = self.port.now()
        due_at = now + self.settings.heartbeat_s
        # A rest ends, because the new followers have not allowed it.
        self.next_beat = min(self.next_beat, due_at) if self.leading else due_at
        self.rest_end_us = min(self.rest_end_us, int(now * 1e6))
        self.leading += 1

    def count_beat(self) -> None:
        """Count this heartbeat, and those that a rest has skipped."""
        interval_s = self.settings.heartbeat_s
        rested_until = min(self.rest_end_us / 1e6, self.port.now() - interval_s)
        self.beat += 1 + max(0, round((rested_until - self.beat_us / 1e6) / interval_s))

    def rest(self) -> None:
        """Skip the heartbeats that would follow the last one."""
        rest_s = self.settings.rest_beats * self.settings.heartbeat_s
        self.rest_end_us += int(rest_s * 1e6)
        self.next_beat += rest_s

    def align_heartbeats(self) -> bool:
        """Follow the heartbeat of group 0's leader. Returns whether ours should leave right now.

        An idle node then wakes about once per heartbeat, and not once per peer. Our own timer
        becomes a little slower, so that it drifts into step and stays there. A node that rests
        waits for the leader's next heartbeat if that should come in time.
        """
        now, interval_s = self.port.now(), self.settings.heartbeat_s
        expected_at, self._followed_at = 2 * now - self._followed_at, now
        self.next_beat = max(self.next_beat, self.rest_end_us / 1e6 + ALIGNED_MAX * interval_s)
        is_due = now >= self.beat_us / 1e6 + ALIGNED_MIN * interval_s
        return self.leading > 0 and is_due and expected_at > self.next_beat

    def note_activity(self) -> None:
        """Call it in every turn. A node that follows a leader has one per heartbeat."""
        now, settings = self.port.now(), self.settings
        if now > self._active_at + settings.election_timeout_max_s:
            self._resumed_until = now + settings.heartbeat_s / 2
        self._active_at = now

    def just_resumed(self) -> bool:
        """Whether this turn's messages may have waited until their transfer was given up."""
        self.note_activity()
        return self._active_at < self._resumed_until

    def write(self) -> list[Response]:
        """Submit the turn's records and return the responses that need not wait."""
        if self.records:
            records, self.records = self.records, []
            self.written = self.port.persist(records)
        responses, self.responses = self.responses, []
        if responses and self.written > self.durable:
            self.held.append((self.written, responses))
            return []
        return responses

    def release(self, write_number: WriteNumber) -> list[Response]:
        """Return the responses that waited for writes up to `write_number`."""
        self.durable = max(self.durable, write_number)
        released: list[Response] = []
        while self.held and self.held[0][0] <= self.durable:
            released += self.held.popleft()[1]
        return released
