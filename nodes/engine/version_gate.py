"""Keeps messages out of a group until their plugin is enabled and their version is in force."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from ...protocols import features
from ...protocols.errors import Code
from ...protocols.plugin import CONTROL, Failure, GroupId, Message, NodeId, Query, Request
from ...protocols.replica.log_plugin import LogPlugin
from ...protocols.replica.replica import Replica
from ...protocols.third_party import faults
from ...protocols.versions import can_rise, not_enabled, since, stage_of, unsupported

UPGRADING = Failure(Code.BUSY, "the group is switching to a new version; retry")
UNCONFIRMED = Failure(Code.LEADER_LOST, "this node cannot confirm the plugin's result; retry")


@since(features.IDEMPOTENCY_KEYS)
class KeyedOperation(Message, frozen=True):
    """Stands for any operation with an idempotency key."""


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
        if replica is None:
            return {}
        must_wait = False
        if plugin in replica.codec.third_party:
            must_wait = self._awaits_removal(plugin, replica)
            fault = self._log.code.fault(plugin, group)
            if fault and not must_wait and self._is_last_resort(group):
                # An operation may be a repeat of one that a fixed version will find in the log.
                unsure = faults.indeterminate(f"{fault.failure.text}. That has stopped this call")
                failures = [fault.failure if isinstance(one, Query) else unsure for one in messages]
                return dict(enumerate(failures))
            must_wait = must_wait or not self._log.code.may_serve(plugin, group)
        if must_wait or plugin in replica.disabled:
            return dict.fromkeys(range(len(messages)), self.refusal(plugin, group))
        supported = self._log.supported
        if replica.versions == supported or not can_rise(replica.versions, supported):
            return {}
        applied = dict(replica.versions)
        return {
            position: self.refusal(plugin, group, message)
            for position, message in enumerate(messages)
            if unsupported(plugin, message, applied)
        }

    def _is_last_resort(self, group: GroupId) -> bool:
        return self._log.leader(group)[0] == self._node and not self._log.has_complete_peer(group)

    def key_failures(self, request: Request) -> dict[int, Failure]:
        """As `failures`, for the operations that have an idempotency key."""
        if self._replicas[request.group].moment.supports(features.IDEMPOTENCY_KEYS):
            return {}
        failure = self.refusal(request.plugin, request.group, KeyedOperation())
        keys = request.keys or {}
        return {n: failure for n, sequence in enumerate(request.sequences) if sequence in keys}

    def _awaits_removal(self, plugin: str, replica: Replica) -> bool:
        """A write would be dropped with the old state, although the plugin may be enabled again."""
        ours, latest = replica.versions, self._replicas[CONTROL].versions
        return (
            ours != latest and stage_of(ours, plugin).removals < stage_of(latest, plugin).removals
        )

    def refusal(self, plugin: str, group: GroupId, message: object = None) -> Failure:
        """Only a leader refuses for good: another replica may simply be behind.

        Without `message`, the plugin does not run in this replica at all.
        """
        leader, configuration = self._log.leader(group)[0], self._log.configuration()
        if leader != self._node or configuration is None:
            return Failure(Code.NOT_LEADER, "retry at the leader", (leader,) if leader else ())
        in_force = dict(configuration.plugins)
        if message is None and plugin not in in_force:
            return not_enabled(plugin)
        if fault := self._log.code.fault(plugin, group):
            return Failure(Code.BUSY, fault.failure.text)  # A peer will take over.
        if plugin in self._replicas[group].absent:
            text = f"{self._node} lacks the plugin {plugin}; install it there"
            if group != CONTROL or self._log.has_complete_peer(group):  # which will take over
                return Failure(Code.BUSY, text)
            # A client retries a write of unknown outcome for as long as its session lasts. Its
            # later responses would stay stored, until the full window blocks its locks.
            return Failure(Code.STORE_UNSURE, f"{text}. An earlier attempt may have taken effect")
        return unsupported(plugin, message, in_force) or UPGRADING
