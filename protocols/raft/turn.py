"""What the groups of one node share within a turn: the port, the records to write, the answers.

The law: an answer that counts on a write leaves only after every write of its turn, and all before
it, are durable. So it is enough to know one write number per turn.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

from ..log_plugin import LogPort
from ..plugin import Message
from ..records import GroupId, Identity, NodeId, Record, WriteNumber
from .progress import Window
from .settings import Settings

G = TypeVar("G")
ReadKey = tuple[GroupId, int, bytes]
Response = tuple[NodeId, Message]


class Turn(Generic[G]):
    """`beat` counts our heartbeats, `leading` the groups we lead; `next_beat` is a time of the
    port's clock; `configured` the nodes named in our settings. `written` and `durable` are write
    numbers. `unsettled`: a group's configuration is another one, or its leader is gone.

    `touched` are the groups to which something happened in this turn, the only ones its end looks
    at; `writing` those whose entries are on their way to the disk. `electable`: may a learner of
    that group become a voter once it has caught up?"""

    port: LogPort

    def __init__(
        self, identity: Identity, settings: Settings, configured: Sequence[NodeId]
    ) -> None:
        self.identity = identity
        self.configured = tuple(configured)
        self.settings = settings
        self.records: list[Record] = []
        self.responses: list[Response] = []
        self.touched: list[G] = []
        self.writing: list[G] = []
        self.promotable: Callable[[GroupId, NodeId], bool] = lambda _, node: node in self.configured
        self.held: deque[tuple[WriteNumber, list[Response]]] = deque()
        self.written: WriteNumber = 0
        self.durable: WriteNumber = 0
        self.windows: dict[NodeId, Window] = {}
        self.disk_reads: dict[ReadKey, int] = {}
        self.leading = 0
        self.unsettled = False
        self.beat = settings.silence_beats + 1
        self.next_beat = 0.0

    def send_when_durable(self, to: NodeId, message: Message) -> None:
        """Send `message` once everything written so far, this turn's records too, is durable."""
        self.responses.append((to, message))

    def window(self, node: NodeId) -> Window:
        found = self.windows.get(node)
        if found is None:
            found = self.windows[node] = Window()
        return found

    def start_heartbeats(self) -> None:
        """All groups led share one beat; the first one starts it."""
        if self.leading == 0:
            self.next_beat = self.port.now() + self.settings.heartbeat_s
        self.leading += 1

    def write(self) -> list[Response]:
        """End of the turn: write its records; the answers that may leave at once."""
        if self.records:
            records, self.records = self.records, []
            self.written = self.port.persist(records)
        responses, self.responses = self.responses, []
        if responses and self.written > self.durable:
            self.held.append((self.written, responses))
            return []
        return responses

    def release(self, write_number: WriteNumber) -> list[Response]:
        """Writes up to `write_number` are durable: the answers that waited for them."""
        self.durable = max(self.durable, write_number)
        released: list[Response] = []
        while self.held and self.held[0][0] <= self.durable:
            released += self.held.popleft()[1]
        return released
