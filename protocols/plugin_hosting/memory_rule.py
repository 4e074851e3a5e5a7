"""Applies the rule of `limits/admission.py` to a third-party plugin, which counts as one user."""

from __future__ import annotations

from collections.abc import Mapping

from ..limits.admission import advice_for, refusal_for, refuses
from ..plugin import CONTROL, FOREVER, ClientId, Command, Failure, GroupId, Message, Port
from ..replica.replica import Replica
from ..traits import ADDS_STATE
from .replica_plugins import plugins_of
from .round_trip import encode


class MemoryRule:
    """Answers for the plugin what a built-in protocol answers itself."""

    def __init__(self, plugin: str, port: Port, replicas: Mapping[GroupId, Replica]) -> None:
        self._plugin = plugin
        self._undos = plugins_of(replicas[CONTROL]).installed[plugin].undos
        self._port = port
        self._replicas = replicas
        self._held_bytes = 0
        self._estimated_s = -FOREVER

    def is_undo(self, client: ClientId, operation: Message) -> bool:
        return self._undos.expects(client, operation)

    def is_small_user(self, group: GroupId, operation: Message) -> bool:
        """Whether the plugin's state on this node is within the allowance, with this operation."""
        shortage = self._port.memory_shortage(group)
        return shortage is None or self._held() + len(encode(operation)) <= shortage.allowance

    def refusal(self, group: GroupId, command: Command, is_timed: bool) -> Failure | None:
        """Why the leader may not propose a command of the plugin's own.

        A message that declares nothing adds state, unless it `is_timed` by `next_internal`.
        """
        port = self._port
        shortage = port.memory_shortage(group)
        if shortage is None or port.leader(group)[0] != port.node:
            return None
        for operation in command.operations:
            adds_state = ADDS_STATE.get(type(operation), not is_timed)
            if not adds_state or self.is_undo(command.client, operation):
                continue
            if refuses(shortage, self.is_small_user(group, operation)):
                return refusal_for(shortage, group, advice_for(type(operation)))
        return None

    def _held(self) -> int:
        """The plugin's memory on this node. It asks each machine, so only once a turn."""
        if self._estimated_s != self._port.now():
            self._estimated_s = self._port.now()
            guests = [plugins_of(one).guests.get(self._plugin) for one in self._replicas.values()]
            self._held_bytes = sum(guest.estimate_bytes() for guest in guests if guest)
        return self._held_bytes
