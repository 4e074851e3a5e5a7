"""`Core`: the interface between a driver (sockets or the simulator) and the client's logic.

The core does no I/O and reads no clock. The driver reports events with the current time (`submit`,
`cancel`, `receive`, `on_deadline`, `close`). After each batch of events it sends the frames from
`flush`, resolves the calls from `take_completed`, and sets its timer to `deadline`.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeAlias

from ...bus.codec import Codec, NotificationFrame, ResponseFrame
from ...bus.frame import Kind, Malformed, VersionMismatch, unpack
from ...protocols.common.load import is_urgent
from ...protocols.common.resends import BULK_BYTES
from ...protocols.common.scopes import DELEGATED, delegated
from ...protocols.plugin import Failure, GroupId, Message, Query
from ...protocols.session.messages import LeaderNotification, RoomNotification, RoomReserved
from ..errors import CLOSED, Busy, CoterieError, Indeterminate
from .calls import AbandonedCalls, Completions, Deadlines
from .control.calls import CONTROL_PLUGINS, SESSION_ENDED, ControlCalls
from .control.channel import ControlChannel
from .control.retries import ControlRetries
from .control.sessions import SessionManager
from .direct import Attempt, DirectRequests
from .locating.choice import ClusterChoice
from .locating.discovery import Discovery
from .locating.leader_watch import LeaderWatch
from .locating.needs import Needs
from .locating.replacement import ReplacementDetector
from .operations import ALWAYS_ADMITTED
from .partitions.backlog import Backlog
from .partitions.calls import PartitionCalls
from .partitions.channel import PartitionChannel
from .partitions.plugins import PluginHost
from .partitions.retries import PartitionRetries
from .partitions.routing import PartitionMap
from .partitions.write_order import is_overwrite
from .plugin import ClientPlugin
from .policy import LONG_AGO, NEVER, NOT_AFTER_US
from .records import DONE, UNSENT, Call, Session
from .sending.nodes import Nodes
from .sending.outbox import UNRESERVED, Outbox
from .sending.pauses import Pauses
from .sending.window import WindowSizes
from .subscriptions import Subscriptions

__all__ = ["CONTROL_PLUGINS", "Call", "ClientPlugin", "Core"]

NodeHandler: TypeAlias = Callable[[str, Sequence[int], Sequence[Any], float], None]
"""Called with a node's endpoint, the sequence numbers it answered, their results and the time."""

KINDS = (Kind.RESPONSE, Kind.NOTIFICATION)

CALLS_MAX = 65_536
"""Pending calls beyond this number raise `Busy`."""

DEADLINES_MIN = 1_024
"""Deadlines to keep before pruning those of completed calls."""


class Core:
    """One client. Admits calls and passes each event to the control group or the partitions."""

    def __init__(
        self,
        endpoints: Sequence[str],
        codec: Codec,
        source: random.Random,
        *,
        plugins: Iterable[str] = CONTROL_PLUGINS,
        name: str = "",
        session_ttl: float = 10.0,
        timeout: float = 5.0,
        user: int = 0,
        window_sizes: WindowSizes | None = None,
    ) -> None:
        """With the node key, `user` is the id of the user to act as."""
        drawn = source.getrandbits(64) % DELEGATED or 1
        self.client = delegated(user, drawn) if user else drawn
        self.timeout = timeout
        self.nodes = nodes = Nodes(endpoints)
        self.pauses = pauses = Pauses()
        self.subscriptions = Subscriptions()
        self.choice = ClusterChoice(nodes)
        self.replacement = ReplacementDetector(nodes, session_ttl)
        self.not_after_us = NOT_AFTER_US
        self.window_sizes = sizes = window_sizes or WindowSizes()
        self.closing = False
        self.dropped = 0
        """The number of malformed frames received."""
        self.leader_handlers: list[Callable[[str, Sequence[tuple[int, int, int]], int], None]] = []
        """Called with a node's endpoint, the groups that it leads and the partition count."""
        self.listeners: dict[str, Callable[[Sequence[Any]], None]] = {}
        self._codec = codec
        self._node_handlers: dict[str, NodeHandler] = {}
        self._capacity = CALLS_MAX
        """A lower bound on the free call slots, recounted when it reaches 0."""
        self._close_by = NEVER
        self._aborted = False
        self._notifier = ""
        """The endpoint that sent the latest notification."""

        self._outbox = outbox = Outbox(codec, self.client, nodes)
        self.links = outbox.links
        self.express: Sequence[tuple[str, bytes]] = ()
        """Frames of the last `flush` that the driver also sends on express connections."""
        self._discovery = discovery = Discovery(outbox, source)
        self.watch = LeaderWatch(outbox)
        self._deadlines = Deadlines(DEADLINES_MIN, nodes.allow_for_latency)
        self._completions = completions = Completions()
        abandoned = AbandonedCalls()

        self._backlog = backlog = Backlog(outbox, sizes)
        self._control_calls = ControlCalls(
            plugins, outbox, completions, abandoned, sizes.initial, backlog.control
        )
        self._sessions = SessionManager(self._control_calls, outbox, discovery, name, session_ttl)
        self._control = ControlChannel(
            self._control_calls,
            self._sessions,
            ControlRetries(self._control_calls, outbox, completions, source, timeout, pauses),
            nodes,
            discovery,
            self.watch,
            completions,
            abandoned,
            source,
            self._on_leaders,
            self._on_versions,
        )

        self._routes = routes = PartitionMap(nodes, discovery)
        self._plugins = PluginHost(routes, outbox, discovery)
        self.watch.poll_handlers.append(self._plugins.on_notifications_lost)
        self._partition_calls = PartitionCalls(routes, completions, abandoned, backlog, timeout)
        self._partitions = PartitionChannel(
            self._partition_calls,
            routes,
            PartitionRetries(self._partition_calls, routes, outbox, source, timeout, pauses),
            self._plugins,
            outbox,
            discovery,
            completions,
            abandoned,
        )

        self.direct = DirectRequests(outbox, self._control_calls, self._partition_calls, routes)
        self.needs = Needs(discovery, timeout)
        self.needs.sources += (self._control.needs, self._partitions.needs)

        # Methods of the parts that belong to the core's interface, bound to save a call layer.
        self.complete_all = completions.complete_all
        self.undo = self._control_calls.undo
        self.given_up_handlers = self._partition_calls.given_up_handlers
        self.locate = discovery.locate
        self.probe = discovery.probe
        self.group_of = routes.group_of
        self.primary = routes.primary
        self.leader_of = routes.leader_of
        self.last_leader_of = routes.last_leader_of
        self.last_contact_at = routes.last_contact_at
        self.log_time_us = routes.log_time_us
        self.add_plugin = self._plugins.add
        self.keepalive_soon = self._plugins.keepalive_soon
        self.new_sequence = outbox.new_sequence
        self.query_node = outbox.query_node

    @property
    def session(self) -> Session | None:
        return self._control_calls.session

    @property
    def partitions(self) -> int:
        """The number of partitions, or 0 while unknown."""
        return self._routes.count

    def set_codec(self, codec: Codec, plugins: Iterable[str]) -> None:
        """Switch to a codec that also covers `plugins`."""
        self._codec = self._outbox.codec = codec
        self._control_calls.add_plugins(plugins)

    # Calls

    def submit(self, call: Call, now: float) -> None:
        """Queue a call for the next `flush`.

        Raises `Busy` at the limit, except for releases and write-backs. Raises `CoterieError` after
        `close`, except for client plugins' calls during the grace period.
        """
        if self.closing and (call.done is None or self._aborted):
            raise CoterieError(CLOSED)
        if self._capacity <= 0:
            self._recount()
            exempt = call.session is not None and type(call.operation) in ALWAYS_ADMITTED
            exempt = exempt or (is_overwrite(call) and is_urgent(call.operation))
            if self._capacity <= 0 and not exempt:
                raise Busy(f"{CALLS_MAX} operations are in flight; wait for some to complete")
        self._capacity -= 1
        call.submitted_at = now
        if call.session is not None and call.session is not self._control_calls.session:
            self._control_calls.finish(call, SESSION_ENDED)
            return
        if call.deadline is not None:
            self._deadlines.set(call, call.deadline)
        if call.group or call.key is not None:
            self._partition_calls.unrouted.append(call)
        else:
            self._control_calls.add(call)

    def adopt(self, attempt: Attempt, submit: Callable[[Call, float], None], now: float) -> None:
        """Take over a direct write. `submit` must pass exactly its operation to `Core.submit`."""
        call = attempt.call
        self._outbox.reserved = UNRESERVED
        if self.closing:
            raise CoterieError(CLOSED)
        if attempt.client != self.client:
            raise Indeterminate("the cluster was replaced while the request was in flight")
        self._capacity = max(1, self._capacity)  # `Busy` would promise that it was not applied
        if attempt.session is None:
            submit(call, now)
        elif attempt.session is not self.session:  # what it acquired ended with that session
            submit(call, now)
            return
        elif call.deadline is not None:
            self._deadlines.set(call, call.deadline)
        self.direct.adopt(attempt, now)
        if attempt.session is not None:
            self._control.wake(now)
        if attempt.response:
            self.receive(attempt.endpoint, attempt.response, now)

    def _recount(self) -> None:
        self._capacity = CALLS_MAX - self._control_calls.count() - self._partition_calls.count()

    def cancel(self, call: Call, now: float) -> None:
        """Abandon a call and release what it acquired."""
        if call.state == UNSENT or call.group:
            self._partition_calls.cancel(call)
        else:
            self._control_calls.cancel(call, now)

    def set_deadline(self, call: Call, deadline: float) -> None:
        if not call.completed:
            self._deadlines.set(call, deadline)

    # For client plugins

    def complete(self, call: Call, result: object) -> None:
        """Complete a call that a client plugin handled without submitting it."""
        call.state = DONE
        self._completions.complete(call, result)

    def withdraw(self, call: Call) -> bool:
        """End a call without a result, unless it is an operation that was sent."""
        if call.state != UNSENT and not isinstance(call.operation, Query):
            return False
        call.completed = True
        if call.state == UNSENT:
            self._partition_calls.abandon(call)
        else:
            (self._partition_calls if call.group else self._control_calls).finish(call, None)
        return True

    def watch_leaders(self, now: float) -> None:
        self.watch.renew(now)

    def send_oneway(self, group: GroupId, plugin: str, query: Query) -> None:
        """Send a query once to a partition's leader, if known, and ignore the response."""
        partition = self._routes.groups.get(group)
        if partition is not None:
            self._outbox.query_partition(partition, plugin, query)

    def answer_leader(self, group: GroupId, term: int, plugin: str, query: Query) -> None:
        """As `send_oneway`, but to the node whose notification is being handled. That node leads
        the partition in `term`, so later calls avoid an earlier leader, which may be frozen."""
        self._outbox.query_group_at(self._notifier, group, plugin, query)
        self._routes.on_term(group, term)
        for handler in self.leader_handlers:
            handler(self._notifier, [(group, term, 0)], self._routes.count)

    def handle_node_responses(self, plugin: str, handler: NodeHandler) -> None:
        """Pass responses to `query_node` to `handler`. The core does not retry such queries."""
        self._node_handlers[plugin] = handler

    # Output

    def flush(self, now: float) -> list[tuple[str, bytes]]:
        """End the turn and return the (endpoint, frame) pairs to send."""
        self.pauses.on_turn(now)
        self._sessions.check_expiry(now)
        self._partitions.flush(self.not_after_us, now)
        self._control.flush(now)
        backlog, active = self._backlog, self._partition_calls.active
        if backlog.control.has_demand or (backlog.reservations.open and not active):
            backlog.release(active, now)
        outbox = self._outbox
        self.express = outbox.take_express(now) if outbox.probes or outbox.express else ()
        return outbox.take(now)

    def take_completed(self) -> list[Call]:
        """Return the newly completed calls. Each `result` is a response or an exception."""
        calls, self._completions.ready = self._completions.ready, []
        return calls

    def take_queued(self) -> list[Call]:
        """Return the calls with a `queued` future that have newly entered a wait queue."""
        calls, self._control_calls.queued = self._control_calls.queued, []
        return calls

    def take_losses(self) -> list[Session]:
        """Return the sessions that were lost, or lost a grant, since the last call."""
        sessions, self._control_calls.losses = self._control_calls.losses, []
        return sessions

    # Input

    def receive(self, endpoint: str, frame: bytes, now: float) -> None:
        """Handle a frame. Malformed frames, duplicates and unknown responses are dropped."""
        if not self.nodes.cluster or endpoint in self.choice.votes.silent:
            self._receive_vote(endpoint, frame, now)
        else:
            self._dispatch(endpoint, frame, now)

    def receive_express(self, endpoint: str, frame: bytes, now: float) -> None:
        """As `receive`, but the frame says nothing about the link that it has bypassed."""
        if self.nodes.cluster:
            self._dispatch(endpoint, frame, now, is_express=True)

    def _receive_vote(self, endpoint: str, frame: bytes, now: float) -> None:
        """No cluster's frames take effect until the client has chosen one."""
        try:
            _, cluster, envelope = self._codec.decode(frame, 0, KINDS, first_contact=True)
        except Malformed:
            self._dispatch(endpoint, frame, now)  # which records the cause
            return
        left_s = min(self.timeout, self._deadlines.earliest() - now)
        self.choice.count(endpoint, envelope, left_s / 2, now)
        if cluster and not self.nodes.cluster:
            self.choice.hold(cluster, endpoint, frame, now)
        else:
            self._dispatch(endpoint, frame, now)
        self._choose_if_due(now)

    def _choose_if_due(self, now: float) -> None:
        if now >= self.choice.decide_at:
            for endpoint, frame, received_at in self.choice.decide():
                self._dispatch(endpoint, frame, received_at)

    def _dispatch(self, endpoint: str, frame: bytes, now: float, is_express: bool = False) -> None:
        cluster = self.nodes.cluster
        try:
            plugin, _, envelope = self._codec.decode(
                frame, cluster, KINDS, first_contact=not cluster
            )
        except Malformed as error:
            if isinstance(error, VersionMismatch):
                self.nodes.mismatch = (now, f"{endpoint} {error.difference}")
            elif error.reason == "cluster" and unpack(frame).cluster:
                self.replacement.on_foreign_response(endpoint, now)
            self.links.on_unusable_frame(endpoint)
            self._discovery.stop_waiting(endpoint)
            self.dropped += 1
            return
        self.nodes.responded_at[endpoint] = now
        if plugin == "session":
            if type(envelope) is ResponseFrame and not is_express:
                self.links.on_probe_response(endpoint, envelope.sequences, now)
        elif len(frame) > BULK_BYTES and not is_express:
            self.links.on_bulk_received(endpoint, now)
        self._sessions.check_expiry(now)
        if type(envelope) is ResponseFrame:
            if not is_express:
                self.links.on_response(endpoint)
            self._on_response(endpoint, plugin, envelope, now)
        elif type(envelope) is NotificationFrame:
            self.links.on_notification(endpoint, now)
            self._notifier = endpoint
            if plugin in self.listeners:
                self.listeners[plugin](envelope.notifications)
            notify = self._plugins.by_name.get(plugin, self._control).on_notification
            for notification in envelope.notifications:
                if type(notification) is LeaderNotification:
                    self._control.on_leader_notification(endpoint, notification, now)
                elif type(notification) is RoomNotification:
                    self._backlog.on_room(endpoint, notification.number, notification.granted, now)
                else:
                    notify(notification, now)

    def on_connected(self, endpoint: str, now: float) -> None:
        if endpoint in self.nodes.disconnected or endpoint in self.nodes.responded_at:
            self.nodes.disconnected.pop(endpoint, None)
            # The requests or responses on the old connection are lost.
            self.links.on_reconnected(endpoint, now)
            self._control.on_reconnected(endpoint, now)
            self._partitions.on_reconnected(endpoint, now)
            if self.subscriptions.topics:  # A node can notify only a client that it has heard from.
                self._discovery.probe()
        self.nodes.wrong_ports.pop(endpoint, None)
        self._discovery.stop_waiting(endpoint)
        self.watch.on_connected(endpoint, now)

    def on_disconnected(self, endpoint: str) -> None:
        """The node may have moved or been replaced. Only a session's keepalives report that, so
        other clients ask for the members while they still know one."""
        self._routes.on_disconnected(endpoint)
        self._control.on_disconnected(endpoint)
        if self.session is None and not self.closing:
            self._discovery.probe_after_loss(endpoint)

    def receive_published(self, topic: bytes, frame: bytes, now: float) -> None:
        self.subscriptions.receive(self._codec, self.nodes.cluster, topic, frame, now)

    def _on_response(
        self, endpoint: str, plugin: str, response: ResponseFrame[Message], now: float
    ) -> None:
        if response.group:
            self._partitions.on_response(endpoint, response, now)
        elif plugin in self._node_handlers:
            self._node_handlers[plugin](endpoint, response.sequences, response.results, now)
        else:
            if plugin == "session":
                self._on_room_response(endpoint, response, now)
            self._control.on_response(endpoint, response, now)

    def _on_room_response(
        self, endpoint: str, response: ResponseFrame[Message], now: float
    ) -> None:
        for sequence, result in zip(response.sequences, response.results, strict=True):
            if type(result) is RoomReserved:
                self._backlog.on_room(endpoint, result.number, result.granted, now)
            elif type(result) is Failure:
                self._backlog.reservations.on_failure(endpoint, sequence)

    def _on_versions(self, endpoint: str, now: float) -> None:
        """Send the requests that a partition's leader was not yet known to support."""
        if endpoint in self.nodes.awaited_reports:
            del self.nodes.awaited_reports[endpoint]
            self._partitions.on_reconnected(endpoint, now)

    def _on_leaders(
        self, endpoint: str, led: Sequence[tuple[int, int, int]], count: int, now: float
    ) -> None:
        """Update the routes. Stop discovery if only partitions needed it and all are found."""
        self._partitions.on_leaders(endpoint, led, count, now)
        for handler in self.leader_handlers:
            handler(endpoint, led, count)
        uses_partitions = self._partition_calls.active or self._plugins.by_name
        if self._discovery.missing:
            self._discovery.resume(now)
        elif uses_partitions and not self._control_calls.needs_leader():
            self._discovery.stop()

    # Timers

    def outage(self, now: float) -> str | None:
        """See `ControlChannel.outage`."""
        return self._control.outage(now)

    def deadline(self) -> float | None:
        """Return when `on_deadline` is next due."""
        if self._outbox.rejected:
            return LONG_AGO
        earliest = min(
            self._control.deadline(),
            self._partitions.deadline(),
            self._deadlines.earliest(),
            self._discovery.next_at,
            self.choice.decide_at,
            self._close_by,
        )
        return None if earliest == NEVER else earliest

    def on_deadline(self, now: float) -> None:
        """Run the timers that are due. Calling this early is harmless."""
        self.pauses.on_turn(now)
        self._sessions.check_expiry(now)
        self._choose_if_due(now)
        rejected, self._outbox.rejected = self._outbox.rejected, []
        for plugin, response in rejected:
            self._on_response("", plugin, response, now)
        for _, call in self._deadlines.pop_due(now):
            if call.deadline is None or call.deadline > now:
                continue
            if call.group or call.key is not None:
                self._partition_calls.expire(call, self._deadlines, now)
            else:
                self._control_calls.expire(call, self._deadlines, now)
        if now >= self._close_by:
            self._abort()
            return
        self._control.on_deadline(now)
        self._partitions.on_deadline(now)
        self._discovery.on_deadline(now)

    # Shutdown

    def close(self, now: float, grace_s: float) -> None:
        """Fail all calls, let plugins send their final requests and end the session."""
        if self.closing:
            return
        self._partition_calls.close()
        self._recount()
        self._plugins.close(now)
        self.closing = True
        self._close_by = now + grace_s
        self._sessions.close(now)

    @property
    def closed(self) -> bool:
        """Whether the requests sent by `close` are confirmed or its grace period has ended."""
        return self.closing and not (
            self._control_calls.has_sessionless() or self._partition_calls.pending()
        )

    def _abort(self) -> None:
        self._aborted = True
        self._close_by = NEVER
        self._discovery.stop()
        self._control.abort()
        self._partitions.abort()
