"""The simulated network, which drops, duplicates, delays and reorders frames.

Frames are never altered or misrouted. Only frames between nodes are duplicated: a client connection
delivers at most once, and the client core relies on that when it counts refusals against the copies
it sent.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgspec

from .bandwidth import Bandwidth, Express

LATE_S = 2.0
"""The minimum delay of a late frame."""

STALL_MIN_S, STALL_MAX_S = 0.01, 0.7


class Frame(NamedTuple):
    """An unencoded frame. Most runs skip encoding between nodes, for speed."""

    plugin: str
    cluster: int
    envelope: Any


class PeerExpress(NamedTuple):
    """A frame for a node's second connection to a peer."""

    frame: Any


class Conditions(msgspec.Struct):
    """Per-frame fault probabilities, and latency in seconds. With probability `stall`, a client's
    frame is delayed and those behind it wait, as after a TCP retransmission."""

    lose: float = 0.0
    double: float = 0.0
    reorder: float = 0.0
    late: float = 0.0
    latency_s: float = 0.0005
    jitter_s: float = 0.0005
    stall: float = 0.0


def draw_conditions(source: random.Random) -> Conditions:
    """A third of the runs lose and reorder nothing, apart from injected faults."""
    bad = source.random() < 0.67
    return Conditions(
        lose=source.choice((0.0, 0.01, 0.05, 0.1)) if bad else 0.0,
        double=source.choice((0.0, 0.02, 0.1)) if bad else 0.0,
        reorder=source.choice((0.0, 0.02, 0.02, 0.2)) if bad else 0.0,
        late=source.choice((0.0, 0.01)) if bad else 0.0,
        latency_s=source.choice((0.0002, 0.001, 0.005)),
        jitter_s=source.choice((0.0002, 0.001, 0.01)),
        stall=source.choice((0.0, 0.0, 0.02)),
    )


STORM = Conditions(lose=0.3, double=0.2, reorder=0.3, late=0.05, latency_s=0.005, jitter_s=0.05)


class Network:
    """Carries frames between named endpoints and calls `deliver(sender, to, frame)` on arrival.
    Late frames arrive by `end_s`."""

    def __init__(
        self,
        source: random.Random,
        conditions: Conditions,
        at: Callable[..., None],
        deliver: Callable[[str, str, Any], None],
        end_s: float,
        nodes: Sequence[str],
    ) -> None:
        self.conditions = self._normal = conditions
        self.end_s = end_s
        self.sent = 0
        self.bandwidth = Bandwidth()
        self.closed: set[str] = set()
        """The clients whose connections the nodes have seen close."""
        self.subscriptions: dict[str, tuple[bytes, ...]] = {}
        """The topic prefixes that each client subscribed to."""
        self.node_delay_s = self.client_delay_s = 0.0
        """The distance between nodes, and from them to clients. No fault or repair changes it."""
        self.disturbed_s: dict[str, float] = {}
        """By client, until when its frames were dropped or clogged."""
        self.counts = dict.fromkeys(
            ("lost", "cut_off", "doubled", "overtaken", "late", "stalled", "bypassed"), 0
        )
        self.on_cut: Callable[[str, str, float], None] = lambda *_: None
        self.on_heal: Callable[[], None] = lambda: None
        self._random = source.random
        self._at = at
        self._deliver = deliver
        self._nodes = dict.fromkeys(nodes)
        self._cut_until: dict[tuple[str, str], float] = {}
        self._clogged_until: dict[tuple[str, str], float] = {}
        self._storm_until = 0.0
        self._racing: dict[str, bool] = {}
        self._last_s: dict[tuple[str, str], float] = {}

    def send(self, now: float, sender: str, to: str, frame: Any) -> None:
        """Send a frame that leaves at the simulated time `now`."""
        self.sent += 1
        pair = connection = (sender, to)
        if type(frame) is PeerExpress:
            frame, connection = frame.frame, (sender, f"{to} express")
            self.counts["bypassed"] += 1
        if self._cut_until and now < self._cut_until.get(pair, 0.0):
            self.counts["cut_off"] += 1
            self._disturb(sender, to, now)
            return
        if self._storm_until and now >= self._storm_until:
            self._storm_until, self.conditions = 0.0, self._normal
        conditions, draw, counts = self.conditions, self._random, self.counts
        between_nodes = sender in self._nodes and to in self._nodes
        if not between_nodes:
            frame = self.bandwidth.mark_response(sender, to, frame)
        now += self.node_delay_s if between_nodes else self.client_delay_s
        if conditions.late and draw() < conditions.late:
            counts["late"] += 1
            self._disturb(sender, to, now)
            earliest = now + LATE_S
            at = earliest + draw() * max(0.0, self.end_s - earliest)
            self._at(at, self._deliver, sender, to, frame)
            if not between_nodes:
                return
        if conditions.lose and draw() < conditions.lose:
            counts["lost"] += 1
            self._disturb(sender, to, now)
            return
        if between_nodes and conditions.double and draw() < conditions.double:
            counts["doubled"] += 1
            self._at(now + conditions.latency_s + draw() * 0.1, self._deliver, sender, to, frame)
        at = now + conditions.latency_s + draw() * conditions.jitter_s
        if conditions.reorder and (self._racing.pop(sender, False) or draw() < conditions.reorder):
            counts["overtaken"] += 1
            at += draw() * 0.1
        else:
            if conditions.stall and not between_nodes and draw() < conditions.stall:
                counts["stalled"] += 1
                at += STALL_MIN_S * (STALL_MAX_S / STALL_MIN_S) ** draw()
            if self._clogged_until:
                at = max(at, self._clogged_until.get(pair, 0.0))
            if type(frame) is not Express:
                client = "" if between_nodes else to if sender in self._nodes else sender
                if (crossed := self.bandwidth.carry(at, connection, client, frame)) is None:
                    counts["lost"] += 1
                    self._disturb(sender, to, now)
                    return
                # One connection delivers in order.
                at = self._last_s[connection] = max(crossed, self._last_s.get(connection, 0.0))
        self._at(at, self._deliver, sender, to, frame)

    def _disturb(self, sender: str, to: str, until: float) -> None:
        for name in (sender, to):
            if name not in self._nodes:
                self.disturbed_s[name] = max(until, self.disturbed_s.get(name, 0.0))

    def join(self, node: str) -> None:
        self._nodes[node] = None

    def cut(self, sender: str, to: str, until: float) -> None:
        """Drop frames in one direction until the given time."""
        self._cut_until[sender, to] = max(until, self._cut_until.get((sender, to), 0.0))
        self.on_cut(sender, to, until)

    def cut_both(self, one: str, other: str, until: float) -> None:
        self.cut(one, other, until)
        self.cut(other, one, until)

    def clog(self, sender: str, to: str, until: float) -> None:
        """Hold back frames in one direction until the given time."""
        self._clogged_until[sender, to] = until
        self._disturb(sender, to, until)

    def reorder_next(self, sender: str) -> None:
        """Let later frames overtake the sender's next one, if this network reorders at all."""
        self._racing[sender] = self.conditions.reorder > 0

    def storm(self, until: float) -> None:
        """Apply the worst conditions until the given time."""
        self.conditions, self._storm_until = STORM, until

    def heal(self) -> None:
        """End all faults. Frames in flight still arrive."""
        self.on_heal()
        self._cut_until.clear()
        self._clogged_until.clear()
        self.conditions, self._storm_until = Conditions(), 0.0
