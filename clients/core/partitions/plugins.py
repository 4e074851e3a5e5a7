"""The client plugins of a core, and the keepalives that it sends for them.

A leader keeps a client's soft state (credit, waits) in memory for about a second, so a plugin
restates it in every keepalive.
"""

from __future__ import annotations

from collections.abc import Iterable

from ....protocols.errors import Code
from ....protocols.plugin import Failure, GroupId, Message
from ..locating.discovery import PARTITION_COUNT, Discovery
from ..plugin import ClientPlugin
from ..policy import KEEPALIVES_MAX, RETRYABLE
from ..records import Partition, remember
from ..sending.outbox import Outbox
from .routing import PartitionMap, is_unresponsive


class PluginHost:
    """The registered client plugins and their keepalives in flight."""

    def __init__(self, routes: PartitionMap, outbox: Outbox, discovery: Discovery) -> None:
        self.by_name: dict[str, ClientPlugin] = {}
        self.running: Iterable[ClientPlugin] = self.by_name.values()
        """Empty after `close`, when plugins get only notifications and leader changes."""
        self._routes = routes
        self._outbox = outbox
        self._discovery = discovery
        self._requested: dict[GroupId, None] = {}
        self._in_flight: dict[int, tuple[ClientPlugin, int, float]] = {}
        """(plugin, leader's term, time sent) by sequence number."""

    def add(self, plugin: ClientPlugin, now: float) -> None:
        """Register a plugin and tell it the known leaders. A name in use raises ValueError."""
        if plugin.plugin in self.by_name:
            raise ValueError(f"{plugin.plugin!r} already has a client plugin")
        self.by_name[plugin.plugin] = plugin
        for group in self._routes.groups.values():
            if group.leader is not None:
                plugin.on_leader(group.number, group.term, now)

    def needs_keepalives(self) -> bool:
        return any(True for plugin in self.running for _ in plugin.groups())

    def keepalive_soon(self, group: GroupId) -> None:
        """Send keepalives to a partition at the end of this turn, or once it has a leader."""
        self._requested[group] = None

    def send_requested(self, now: float) -> None:
        if self._requested:
            numbers, self._requested = self._requested, {}
            for number in numbers:
                for plugin in self.running:
                    self._send(plugin, number, now)

    def send_periodic(self, now: float) -> list[GroupId]:
        """Send all keepalives and return the partitions that need them."""
        numbers = []
        for plugin in self.running:
            for number in list(plugin.groups()):
                numbers.append(number)
                self._send(plugin, number, now)
        return numbers

    def _send(self, plugin: ClientPlugin, number: GroupId, now: float) -> None:
        group = self._routes.get(number)
        if group is None or group.leader is None:
            self._discovery.search(PARTITION_COUNT if group is None else number, now)
            return
        if is_unresponsive(group, None, now):
            self._discovery.search(number, now)
        query = plugin.keepalive(number, now)
        if query is not None:
            sequence = self._outbox.query_partition(group, plugin.plugin, query)
            remember(self._in_flight, sequence, (plugin, group.term, now), KEEPALIVES_MAX)
            if group.keepalive_at <= group.last_contact_at:
                group.keepalive_at = now

    def on_response(
        self, endpoint: str, group: Partition, sequence: int, result: Message, now: float
    ) -> None:
        """Handle the response to a keepalive. Unknown sequence numbers are ignored."""
        if sequence not in self._in_flight:
            return
        plugin, term, sent_at = self._in_flight.pop(sequence)
        if type(result) is not Failure or result.code not in RETRYABLE:
            plugin.on_keepalive(group.number, term, sent_at, result, now)  # type: ignore[arg-type]
        elif result.code is Code.BUSY:
            group.last_contact_at = now
        else:
            self._routes.redirect(endpoint, group, result, now)

    def on_leader(self, group: Partition, now: float) -> None:
        if any(group.number in plugin.groups() for plugin in self.by_name.values()):
            self.keepalive_soon(group.number)
        for plugin in self.by_name.values():
            plugin.on_leader(group.number, group.term, now)

    def on_notifications_lost(self, now: float) -> None:
        for plugin in self.running:
            plugin.on_notifications_lost(now)

    def close(self, now: float) -> None:
        for plugin in self.running:
            plugin.close(now)
        self.running = ()
        self._requested.clear()
        self._in_flight.clear()
