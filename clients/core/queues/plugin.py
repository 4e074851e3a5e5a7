"""The client plugin for queues: passes requests and core events to the part that handles them.

Nothing is sent before the end of the turn. Response callbacks run in mid-turn, so they only record
what to do; `flush` does it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Self

from ....protocols.plugin import GroupId, Notification, Query, Result
from ....protocols.queue.messages import (
    ACK,
    DONE,
    DRAINED,
    EXTEND,
    ConditionMet,
    ConsumerCredit,
    CreditUpdated,
    Delivered,
    MessagesReady,
    Offered,
    Put,
    Settle,
    Settled,
    Settlement,
    Stored,
    Take,
    UpdateCredit,
)
from ...errors import CLOSED, Busy, CoterieError, Timeout
from ..core import Core
from ..direct import Attempt
from ..plugin import ClientPlugin, Environment
from ..policy import NEVER
from ..records import Call
from .automatic import AutomaticSettlements
from .declarations import PassedSettings
from .flow_control import FlowControl
from .leases import LeaseExtender
from .marks import Marks
from .puts import Puts
from .receivers import Receivers
from .records import (
    NO_STREAM,
    PLUGIN,
    JoinRequest,
    KeepRequest,
    PutRequest,
    QueueRequest,
    QueueState,
    Receiver,
    Select,
    SettleRequest,
    Stream,
    Subscription,
    Unsubscribe,
    is_denied,
    put_operation,
)
from .registry import QueueRegistry
from .selecting.selectors import Selectors
from .settlements import Settlements, operation_alone
from .starts import PREFETCH_MIN, Start, prepare_start
from .streams import Streams
from .takes import Takes, taken_leases
from .timeouts import ReceiverTimeouts
from .waits import QueueWaits


class QueueClientPlugin(ClientPlugin):
    """It is also a `DirectWriter`."""

    plugin = PLUGIN

    def __init__(self, core: Core, warn: Callable[[str], None]) -> None:
        self._registry = registry = QueueRegistry(core, warn)
        self._waits = QueueWaits(registry)
        self._puts = Puts(registry, self._waits)
        self._automatic = automatic = AutomaticSettlements(registry)
        self._settlements = Settlements(registry, automatic)
        self._leases = LeaseExtender(registry, automatic)
        self._streams = Streams()
        self._receivers = Receivers(registry, self._streams, automatic, self._leases)
        self._takes = Takes(registry, self._streams, self._receivers, automatic)
        self._timeouts = ReceiverTimeouts(registry, self._streams, self._receivers)
        self._selectors = Selectors(registry, self._streams, self._receivers)
        self._flow = FlowControl(
            registry,
            self._streams,
            self._receivers,
            self._timeouts,
            automatic,
            self._selectors.on_exhausted,
        )
        self.marks = Marks(self._streams, automatic)
        self._closing = False
        # For callers that share a request.
        self.join_put = self._puts.join
        self.singles_of = self._puts.singles_of
        self.join_settlement = self._settlements.join
        self.join_receiver = self._receivers.join
        self.leave_receiver = self._receivers.leave
        self.on_started = self._receivers.on_started
        # For callers that declare a queue themselves.
        self.is_declared = registry.is_declared
        self.on_configured = registry.on_configured

    @classmethod
    def create(cls, port: Core, environment: Environment) -> Self:
        return cls(port, environment.warn)

    # Called by the driver

    def submit(self, request: Call, now: float) -> None:
        """Accept a request. Raises `Busy`, or `CoterieError` after `close`."""
        if self._closing:
            raise CoterieError(CLOSED)
        if type(request) is Select:
            self._selectors.submit(request, now)
            return
        assert isinstance(request, QueueRequest) and request.key is not None
        if type(request) is Unsubscribe:
            self._unsubscribe(request, now)
            return
        if type(request) is KeepRequest:
            if request.lease.queue.client == self._registry.core.client:
                self._leases.keep([request.lease], now)
            return
        registry = self._registry
        request.queue = registry.queues.get(request.key) or registry.queue(request.key)
        if type(request.defaults) is PassedSettings and type(request) in (PutRequest, Receiver):
            registry.declare(request, now)
        try:
            if type(request) is PutRequest:
                self._puts.submit(request)
            elif type(request) is SettleRequest:
                self._settle(request, now)
            elif type(request) is Receiver:
                self._receive(request, now)
            else:
                self._join(request)
        except Busy:
            # The sync API still cancels a rejected request, which must not change any counter.
            request.completed = True
            raise

    def direct_operation(self, request: Call) -> Put | Settle | Take | None:
        """Return a request's operation if it need not wait behind another. For any thread."""
        queue = self._registry.queues.get(request.key or "")
        if queue is None or not queue.declared:
            return None
        if queue.unsent_puts or queue.blocked or queue.settlements or queue.automatic:
            return None
        if type(request) is PutRequest and request.rows:
            if not queue.is_declared_with(request.defaults):
                return None
            return put_operation(queue, (request,))
        if type(request) is Receiver and queue.is_declared_with(request.defaults):
            return self._takes.prepare(request, queue)
        if type(request) is SettleRequest and len(request.rows) == 1 and request.retry is None:
            lease = request.leases[0]
            # The extension schedule must learn of an extend.
            if lease is not None and lease.queue is queue and request.rows[0].verb != EXTEND:
                return operation_alone(request)
        return None

    def direct_result(self, attempt: Attempt, response: object) -> object:
        request = attempt.call
        if type(request) is Receiver:
            return taken_leases(request.queue, response, attempt.sent_at) or NotImplemented
        if type(response) is Stored and response.ids:
            if queue := self._registry.queues.get(request.key or ""):
                queue.on_stored(len(response.ids))
            return response.ids
        if type(response) is Settled and response.outcomes[-1] == DONE:
            return None
        return NotImplemented

    def prepare_start(
        self, subscription: Subscription, now: float, prefetch_min: int = PREFETCH_MIN
    ) -> Start | None:
        """See `starts.py`. For any thread."""
        return prepare_start(self._registry.core, subscription, now, prefetch_min)

    def submit_alone(self, request: Call, now: float) -> None:
        """Submit a request's `direct_operation` at once, for `Core.adopt`."""
        assert (
            isinstance(request, PutRequest | SettleRequest | Receiver) and request.key is not None
        )
        request.queue = self._registry.queue(request.key)
        if isinstance(request, PutRequest):
            self._puts.submit_alone(request, now)
        elif isinstance(request, Receiver):
            request.stream = self._stream_of(request, request.queue)
            self._takes.send(request, now)
        else:
            self._settlements.submit_alone(request, now)

    def _settle(self, request: SettleRequest, now: float) -> None:
        row, lease = request.rows[0], request.leases[0]
        self._settlements.submit(request)
        if row.verb == EXTEND and lease is not None and not request.completed:
            self._leases.on_extend(lease.receipt, row.argument_us / 1e6, now)

    def _receive(self, receiver: Receiver, now: float) -> None:
        receiver.stream = self._stream_of(receiver, receiver.queue)
        if receiver.subscription is None and self._takes.prepare(receiver, receiver.queue):
            self._takes.send(receiver, now)
            return
        self._receivers.submit(receiver, now)
        if receiver.nonblocking and not receiver.stream.buffer and not receiver.completed:
            self._timeouts.on_deadline(receiver, now)  # saves a turn

    def _join(self, request: QueueRequest) -> None:
        queue = request.queue
        queue.joins.append(request)
        if request.deadline is not None:
            self._registry.deadlines.set(request, request.deadline)
        self._waits.wait(queue, DRAINED, 1, 0, lambda result: self._drained(queue, result))

    def _stream_of(self, receiver: Receiver, queue: QueueState) -> Stream:
        subscription = receiver.subscription
        if subscription is None:
            if queue.get_stream is None:
                queue.get_stream = self._streams.open(queue)
            return queue.get_stream
        if subscription.client != self._registry.core.client:  # after a fork, or a new cluster
            subscription.client, subscription.stream = self._registry.core.client, None
        if subscription.stream is None and not subscription.ended:
            subscription.stream = self._streams.open(queue, subscription)
            if subscription.on_cancelled is not None:
                self.marks.watch(subscription)
        return subscription.stream or NO_STREAM

    def _unsubscribe(self, request: Unsubscribe, now: float) -> None:
        subscription = request.subscription
        subscription.ended = True
        if subscription.stream is not None and subscription.client == self._registry.core.client:
            self._selectors.remove(subscription.stream, now)
            self._receivers.end(subscription.stream)
        self._registry.finish(request, None)

    def deleted(self, name: str) -> None:
        """Record that this client deleted a queue."""
        if (queue := self._registry.queues.get(name)) is not None:
            self._receivers.discard_prefetched(queue)
            queue.pace = None
            if not any(stream.receivers for stream in queue.streams.values()):
                queue.forget_settings()

    def cancel(self, request: Call, now: float) -> None:
        """Abandon a request. Puts and settlements that were sent are not undone."""
        assert isinstance(request, QueueRequest)
        if request.queue.client != self._registry.core.client:
            return  # submitted to an earlier core
        if type(request) is PutRequest:
            self._puts.cancel(request)
        elif type(request) is Receiver:
            self._receivers.cancel(request)
        elif type(request) is JoinRequest:
            self._end_join(request, None)

    def _end_join(self, request: JoinRequest, result: object) -> None:
        if request in request.queue.joins:
            request.queue.joins.remove(request)
            self._registry.finish(request, result)
            if not request.queue.joins:
                self._waits.drop(request.queue, DRAINED)

    def _drained(self, queue: QueueState, result: object) -> None:
        joins, queue.joins = queue.joins, []
        for request in joins:
            self._registry.finish(request, result if is_denied(result) else None)

    # Called by the core

    def flush(self, now: float) -> None:
        self._registry.flush(now)
        self._takes.flush(now)
        self._receivers.flush(now)
        self._selectors.flush(now)
        self._flow.flush(now)
        self._leases.flush(now)
        self._settlements.flush(now)
        self._automatic.flush(now)
        self._puts.flush(now)
        self._waits.flush(now)

    def groups(self) -> Iterable[GroupId]:
        return self._flow.groups()

    def keepalive(self, group: GroupId, now: float) -> Query | None:
        return self._flow.keepalive(group, now)

    def on_keepalive(
        self, group: GroupId, term: int, sent_at: float, result: Result, now: float
    ) -> None:
        if type(result) is CreditUpdated:
            self._flow.on_keepalive(group, sent_at, result, now)
        elif is_denied(result):
            self._flow.on_denied(group, sent_at)

    def on_notification(self, notification: Notification, now: float) -> None:
        if type(notification) is Delivered and (notification.cancelled or notification.replaced):
            self.marks.on_notification(notification)
        elif type(notification) is Delivered:
            if not notification.deleted:
                self._registry.on_delivered(notification.queue, notification.declared)
            self._flow.on_notification(notification, now)
            if self._closing:
                self._automatic.close(now)
        elif type(notification) is MessagesReady:
            self._flow.on_ready(notification)
        elif type(notification) is Offered:
            self._selectors.on_offered(notification, now)
        elif type(notification) is ConditionMet:
            self._waits.on_notification(notification)

    def on_leader(self, group: GroupId, term: int, now: float) -> None:
        self._flow.on_leader(group)
        self._waits.on_leader(group)
        self._selectors.on_leader(group)

    def on_notifications_lost(self, now: float) -> None:
        self._selectors.on_notifications_lost()

    def deadline(self) -> float | None:
        times = (
            self._registry.deadlines.earliest_pending(),
            self._leases.deadline(),
            self._automatic.deadline(),
            self._waits.deadline(),
            self._puts.deadline(),
            self._selectors.deadline(),
            None if self._flow.refresh_at == NEVER else self._flow.refresh_at,
            None if self._flow.busy.due_at == NEVER else self._flow.busy.due_at,
        )
        return min((time for time in times if time is not None), default=None)

    def on_deadline(self, now: float) -> None:
        due = self._registry.deadlines.pop_due(now)
        for request in [request for at, request in due if request.deadline == at]:
            if type(request) is PutRequest:
                self._puts.expire(request)
            elif type(request) is Receiver:
                self._timeouts.on_deadline(request, now)
            elif type(request) is JoinRequest:
                self._end_join(request, Timeout("the queue was not drained in time"))
        self._leases.on_deadline(now)

    # Shutdown

    def close(self, now: float) -> None:
        """Fail all requests and release prefetched messages, including those still in transit."""
        error = CoterieError(CLOSED)
        self._closing = True
        self._puts.close(error)
        self._waits.close()
        self._selectors.close(error, now)
        self._receivers.close(error, now)
        self._takes.flush(now)
        for queue in self._registry.queues.values():
            for request in queue.joins:
                self._registry.finish(request, error)
            queue.joins.clear()
        self._automatic.close(now)
        self._settlements.flush(now)
        for stream in self._streams:
            if stream.may_get_more or stream.missing_token:
                self._withdraw_credit(stream, now)

    def _withdraw_credit(self, stream: Stream, now: float) -> None:
        """Withdraw a stream's credit and collect the deliveries made before that.

        A no-op settlement serves as a log barrier. Earlier leases precede it, so they are delivered
        before the response to the query that follows it.
        """
        name, number, known = stream.queue.name, stream.number, stream.known_token
        update_credit = UpdateCredit((ConsumerCredit(name, number, known, 0, 0, begun=False),))
        settle = Settle(name, (Settlement(0, 0, ACK),))
        send = self._registry.send
        send(stream.queue, update_credit, lambda call: None, now)
        send(
            stream.queue, settle, lambda call: self._after_barrier(stream, update_credit, now), now
        )

    def _after_barrier(self, stream: Stream, update_credit: UpdateCredit, now: float) -> None:
        self._registry.send(stream.queue, update_credit, lambda call: None, now)
