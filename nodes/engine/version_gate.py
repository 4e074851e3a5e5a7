"""Keeps messages declared with `since` out of a group until their version is in force."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from ...protocols.errors import Code
from ...protocols.log_plugin import LogPlugin
from ...protocols.plugin import Failure, GroupId, NodeId, Request
from ...protocols.replica import Replica
from ...protocols.versions import unsupported

UPGRADING = Failure(Code.BUSY, "the group is switching to a new version; retry")


class VersionGate:
    def __init__(self, node: NodeId, log: LogPlugin, replicas: Mapping[GroupId, Replica]) -> None:
        self._node = node
        self._log = log
        self._replicas = replicas

    def failures(
        self, plugin: str, group: GroupId, messages: Sequence[object]
    ) -> dict[int, Failure]:
        """The failure of each message that may not pass, by position."""
        replica = self._replicas.get(group)
        if replica is None or replica.versions == self._log.supported:
            return {}
        applied = dict(replica.versions)
        return {
            position: self._explain(plugin, group, message)
            for position, message in enumerate(messages)
            if unsupported(plugin, message, applied)
        }

    def _explain(self, plugin: str, group: GroupId, message: object) -> Failure:
        """Only a leader refuses for good: another replica may simply be behind."""
        leader, configuration = self._log.leader(group)[0], self._log.configuration()
        if leader != self._node or configuration is None:
            return Failure(Code.NOT_LEADER, "retry at the leader", (leader,) if leader else ())
        return unsupported(plugin, message, dict(configuration.plugins)) or UPGRADING


def select(request: Request, positions: Sequence[int]) -> Request:
    """The part of a request at these positions."""
    return msgspec.structs.replace(
        request,
        sequences=[request.sequences[n] for n in positions],
        operations=[request.operations[n] for n in positions],
        principals=[request.principals[n] for n in positions] if request.principals else (),
    )
