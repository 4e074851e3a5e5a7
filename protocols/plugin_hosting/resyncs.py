"""A replica on which a plugin does not work asks its peers how theirs are.

The responses tell whether this node is healthy. The question may also ask for a *resync*: the
leader appends its state of that plugin to the log, and each replica without an instance takes it as
its base. That heals a replica whose data is wrong, and it empties a full journal.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field

from ..plugin import FOREVER, GroupId, Message, NodeId
from ..raft.hosting_port import GroupPort, RaftPort
from .faults import PluginError
from .hosted_machine import HostedMachine
from .journal import PIECE_BYTES
from .replica_plugins import RESYNC, Resync

ASK_S = 0.5
"""How often a replica asks."""
VALID_S = 3.0
"""How long a question or a response counts."""


class PluginState(Message, frozen=True, tag=26):
    """How a plugin is in the sender's replica, which has applied the entries up to `applied`."""

    group: int
    plugin: str
    applied: int
    is_question: bool
    can_resync: bool
    """Its instance runs in this group, and can be saved."""
    is_serving: bool
    """It runs in all of the sender's groups, and the sender has replayed this log."""
    is_faulty: bool
    is_edited: bool
    """Other code is in force."""
    wants_base: bool
    wants_to_run: bool
    """It has the code in force, and needs only that base."""


@dataclass
class Peers:
    """What a replica has heard of one plugin."""

    states: dict[NodeId, tuple[float, PluginState]] = field(default_factory=dict)
    once_faulty: dict[NodeId, None] = field(default_factory=dict)
    """If such a peer serves later, then it has a fix that this node is still to get."""
    asked_at: float = -FOREVER
    replayed_at: float = FOREVER

    def recent(self, now: float) -> dict[NodeId, PluginState]:
        return {node: state for node, (at, state) in self.states.items() if now < at + VALID_S}

    def is_awaited(self, members: int, now: float) -> bool:
        """Whether a peer may yet say that it serves."""
        known = sum(state.is_serving or state.is_faulty for state in self.recent(now).values())
        return known < members - 1 and now < self.replayed_at + VALID_S

    def still_serving(self, index: int, is_edited: bool, now: float) -> list[NodeId]:
        """Those that have got past the entry at which the plugin failed here, but not by a fix."""
        return [
            node
            for node, state in self.recent(now).items()
            if state.is_serving and state.applied >= index
            if node not in self.once_faulty and (is_edited or not state.is_edited)
        ]


@dataclass
class _Sending:
    guest: HostedMachine
    term: int
    steps: Iterator[int | None] | None
    """Each gives the index that the next one waits for, or None to try again in a later turn."""
    index: int = 0


class Resyncs:
    """Asks and records how the peers' plugins are, and sends the resyncs of a leader."""

    def __init__(self, groups: RaftPort) -> None:
        self.peers: dict[tuple[GroupId, str], Peers] = {}
        self._groups = groups
        self._sending: dict[tuple[GroupId, str], _Sending] = {}

    def peers_of(self, group: GroupId, plugin: str) -> Peers:
        return self.peers.setdefault((group, plugin), Peers())

    def on_state(self, sender: NodeId, state: PluginState, now: float) -> None:
        peers = self.peers_of(state.group, state.plugin)
        peers.states[sender] = now, state
        if state.is_faulty:
            peers.once_faulty[sender] = None

    def ask(self, group: GroupPort, own: PluginState) -> None:
        peers = self.peers_of(group.number, own.plugin)
        port = group.port
        if port.now() < peers.asked_at + ASK_S:
            return
        peers.asked_at = port.now()
        for node in group.members:
            if node != self._groups.node:
                port.send(node, own)

    def is_wanted(self, group: GroupId, plugin: str) -> bool:
        peers = self.peers.get((group, plugin))
        now = self._groups[group].port.now()
        return peers is not None and any(one.wants_to_run for one in peers.recent(now).values())

    def forget(self, group: GroupId, plugin: str) -> None:
        self.peers.pop((group, plugin), None)
        self._sending.pop((group, plugin), None)

    def send(self, group: GroupPort, guest: HostedMachine, own: PluginState) -> bool:
        """Do a leader's next step for those who want a base. True if another can follow at once."""
        key = (group.number, guest.name)
        applied = group.replica.applied
        sending = self._sending.pop(key, None)
        if not group.is_current_leader():
            return False
        if sending is None or (sending.guest, sending.term) != (guest, group.term):
            sending = _Sending(guest, group.term, None)
        self._sending[key] = sending
        states = self.peers_of(*key).recent(group.port.now())
        if sending.steps is None and own.can_resync:
            # An earlier question may have been sent before the last resync arrived.
            if any(one.wants_base and one.applied >= sending.index for one in states.values()):
                sending.steps = _steps(group, guest)
        elif sending.steps is None and any(one.wants_to_run for one in (own, *states.values())):
            self._hand_over(group, [node for node in states if states[node].can_resync])
        if sending.steps is not None and applied >= sending.index:
            try:
                index = next(sending.steps)
                if index is None:
                    return False
                sending.index = index
            except StopIteration:
                sending.steps = None
        return sending.steps is not None and applied >= sending.index

    def _hand_over(self, group: GroupPort, nodes: list[NodeId]) -> None:
        """Only a leader sends resyncs. It first ends those of other plugins."""
        others = (one for (number, _), one in self._sending.items() if number == group.number)
        fit = [node for node in nodes if group.is_healthy_voter(node)]
        if fit and not any(one.steps for one in others):
            group.transfer_leadership(fit[0])


def _steps(group: GroupPort, guest: HostedMachine) -> Iterator[int | None]:
    """One entry at a time is in flight."""
    assert guest.saver is not None
    with suppress(PluginError):  # It is reported.
        base_index = group.replica.applied
        pieces = guest.saver.pieces()
        first = 0
        upcoming = next(pieces, None)
        while upcoming is not None:
            batch = []
            size = 0
            while upcoming is not None and size < PIECE_BYTES:
                batch.append(upcoming)
                size += len(upcoming)
                upcoming = next(pieces, None)
            resync = Resync(guest.name, base_index, first, batch, upcoming is None)
            index = group.append(RESYNC, resync)
            while not index:
                yield None
                index = group.append(RESYNC, resync)
            first += len(batch)
            yield index
