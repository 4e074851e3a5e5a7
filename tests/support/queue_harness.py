"""An in-memory queue cluster for the client core: real replicas and a simplified leader.

The leader keeps credit for a second, serves waiting receivers first, and never releases a lease by
itself. Tests choose which frames and notifications are lost.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from coterie.bus.codec import Codec, MessageTypes, RequestFrame
from coterie.clients.core.core import Call
from coterie.clients.core.queues.plugin import QueueClientPlugin
from coterie.clients.core.queues.prefetch import RecentDemand
from coterie.clients.core.queues.records import (
    JoinRequest,
    Lease,
    PutRequest,
    Receiver,
    SettleRequest,
    Subscription,
    Unsubscribe,
)
from coterie.protocols import versions
from coterie.protocols.placement.ring import partition_of
from coterie.protocols.plugin import NO_DEDUP, Command, Query, Replicated
from coterie.protocols.queue import messages as queue
from coterie.protocols.queue.state.table import NO_QUEUE, QueueTable
from coterie.protocols.records import COMMANDS, Entry
from coterie.protocols.registry import Registry, builtin
from coterie.protocols.replica.commands import CommandCodec
from coterie.protocols.replica.replica import Replica

from support.client_harness import CLUSTER, ENDPOINTS, CoreClient
from support.partition_harness import PartitionedCluster

LEADER_KEEPS_S = 1.0
PLAIN = queue.QueueSettings()


class Plain(Replicated):
    """The queue plugin, as far as a replica knows it."""

    name = "queue"
    placement = "partitioned"
    messages = queue.MESSAGES

    def machine(self, group: int) -> Any:
        return QueueTable() if group else None


class Consumer(msgspec.Struct):
    """A leader's state for one stream."""

    row: queue.ConsumerCredit
    last_sent: int
    last_contact_us: int
    given: list[int] = []
    """Tokens leased beyond what it knows."""


class QueueCluster(PartitionedCluster):
    """Three nodes with queues in their partitions."""

    def __init__(self, partitions: int = 4) -> None:
        super().__init__(partitions)
        plugins = [plugin for plugin in builtin() if plugin.name != "queue"]
        registry = Registry([*plugins, Plain()])
        log_codec = CommandCodec(registry.messages())
        types = registry.types_by_plugin()
        self.codec = Codec({name: MessageTypes(**roles) for name, roles in types.items()})
        groups = range(1, partitions + 1)
        self.replicas = {g: Replica(g, registry.machines(g), log_codec) for g in groups}
        self.consumers: dict[int, dict[tuple[int, str, int], Consumer]] = {g: {} for g in groups}
        self.waits: dict[int, dict[tuple[int, str, int], int]] = {g: {} for g in groups}
        self.holds_back = False
        """True: leases are proposed, and not applied yet."""
        self.lose_notification: Callable[[Any], bool] = lambda notification: False

    def lead(self, group: int, endpoint: str | None) -> None:
        super().lead(group, endpoint)
        self.consumers[group].clear()
        self.waits[group].clear()

    def table(self, name: str) -> QueueTable:
        machine: Any = self.replicas[partition_of(name, self.partitions)].machines["queue"]
        assert isinstance(machine, QueueTable)
        return machine

    def stats(self, name: str) -> queue.QueueStats:
        (stats,) = self.table(name).stats(queue.GetStats(name, exact=True), 0)
        return stats

    def counts(self, name: str) -> tuple[int, int, int, int]:
        """Ready, delayed, leased, dead."""
        stats = self.stats(name)
        return stats.ready, stats.delayed, stats.leased, stats.dead

    def deliveries(self, name: str) -> list[int]:
        """Of the ready messages."""
        return [seen.deliveries for seen in self.peek(name)]

    def peek(self, name: str, dead: bool = False) -> tuple[queue.PeekedRow, ...]:
        table = self.table(name)
        result: Any = table.query(self.replicas[1].moment, queue.Peek(name, 1_000, dead))
        seen: tuple[queue.PeekedRow, ...] = result.messages
        return seen

    def _at_partition(self, endpoint: str, plugin: str, request: RequestFrame[Any]) -> list[Any]:
        first = request.operations[0]
        leads = endpoint == self.leaders[request.group] and endpoint not in self.homeless
        if leads and type(first) is queue.UpdateCredit:
            if any(self.refuse(plugin, operation) for operation in request.operations):
                return super()._at_partition(endpoint, plugin, request)
            return [
                self._credit_updated(request.group, request.client, update_credit)
                for update_credit in request.operations
            ]
        if leads and type(first) is queue.ReportBusy:
            names = self.replicas[request.group].machines["queue"].queues
            return [
                queue.Counted(1) if op.queue in names else NO_QUEUE for op in request.operations
            ]
        if leads and isinstance(first, Query):
            for query in request.operations:
                if type(query) is queue.WatchCondition:
                    key = (request.client, query.queue, query.condition)
                    self.waits[request.group][key] = query.size
        results = super()._at_partition(endpoint, plugin, request)
        if leads and not isinstance(first, Query):
            self.come(request.group)
            self.work(request.group)
        return results

    def _credit_updated(
        self, group: int, client: int, update_credit: queue.UpdateCredit
    ) -> queue.CreditUpdated:
        table: Any = self.replicas[group].machines["queue"]
        consumers = self.consumers[group]
        notified_gone: dict[tuple[int, str, int], int] = {}
        own = [key for key in consumers if key[0] == client]
        promised = tuple(key[2] for key in own if self._has_proposed_lease(group, key))
        exhausted = tuple(
            row.consumer
            for row in update_credit.rows
            if row.queue in table.queues and not table.queues[row.queue].store.available
        )
        for row in update_credit.rows:
            key = (client, row.queue, row.consumer)
            if row.queue not in table.queues:
                consumers.pop(key, None)
            elif not row.credit:
                places = table.queues[row.queue]
                lease = self._leased_beyond(places, client, row.consumer, row.known)
                so_far = getattr(consumers.pop(key, None), "notified", row.known)
                notified_gone[key] = max(so_far, *(one.token for one in lease), 0)
                if row.resend and lease:
                    self._notify(client, self._delivered(group, row, row.known, lease))
            else:
                old = consumers.get(key)
                so_far, given = (old.last_sent, old.given) if old is not None else (0, [])
                given = [token for token in given if token > row.known]
                now_us = self.times_us[group]
                consumers[key] = Consumer(row, max(row.known, so_far), now_us, given)
                if row.resend or old is None:
                    self._resend(group, client, row)
        last_sent: list[int] = []
        for row in update_credit.rows:
            key = (client, row.queue, row.consumer)
            found = consumers.get(key)
            last_sent.append(found.last_sent if found is not None else notified_gone.get(key, -1))
        self.work(group)
        return queue.CreditUpdated(tuple(last_sent), promised, exhausted)

    def _has_proposed_lease(self, group: int, key: tuple[int, str, int]) -> bool:
        table: Any = self.replicas[group].machines["queue"]
        target = table.queues.get(key[1])
        has_supply = target is not None and target.store.available > 0
        return self.holds_back and has_supply and self.consumers[group][key].row.waiting > 0

    def work(self, group: int) -> None:
        """Lease messages, to waiting receivers first, and notify waiters."""
        if self.holds_back or self.leaders[group] is None:
            return
        now_us = self.times_us[group]
        gone = [
            key
            for key, found in self.consumers[group].items()
            if now_us - found.last_contact_us > LEADER_KEEPS_S * 1e6
        ]
        for key in gone:
            del self.consumers[group][key]
        table: Any = self.replicas[group].machines["queue"]
        for wanted in ("waiting", "credit"):
            for (client, name, _), found in list(self.consumers[group].items()):
                count = getattr(found.row, wanted) - len(found.given)
                if count > 0 and name in table.queues:
                    self._lease(group, client, found, count)

    def come(self, group: int) -> None:
        """Notify waiters of a change."""
        waits, self.waits[group] = self.waits[group], {}
        for client, name, condition in waits:
            self._notify(client, queue.ConditionMet(name, condition))

    @staticmethod
    def _leased_beyond(places: Any, client: int, number: int, token: int) -> list[Any]:
        lease = [
            h for h in places.store.leased.values() if (h.client, h.consumer) == (client, number)
        ]
        return sorted((h for h in lease if h.token > token), key=lambda h: h.token)

    def _lease(self, group: int, client: int, found: Consumer, count: int) -> None:
        row = found.row
        lease = queue.Lease(row.queue, client, row.consumer, count, row.begun)
        (leased,) = self._apply_at(group, Command("queue", 0, 0, 0, 0, [NO_DEDUP], [lease]))
        if not leased.count:
            return
        places = self.replicas[group].machines["queue"].queues[row.queue]  # type: ignore[attr-defined]
        after, found.last_sent = found.last_sent, leased.first + leased.count - 1
        found.given += range(leased.first, leased.first + leased.count)
        lease = self._leased_beyond(places, client, row.consumer, leased.first - 1)
        self._notify(client, self._delivered(group, row, after, lease))

    def _resend(self, group: int, client: int, row: queue.ConsumerCredit) -> None:
        places = self.replicas[group].machines["queue"].queues[row.queue]  # type: ignore[attr-defined]
        lease = self._leased_beyond(places, client, row.consumer, row.known)
        if lease:
            found = self.consumers[group][client, row.queue, row.consumer]
            found.last_sent = max(found.last_sent, lease[-1].token)
            found.given = [h.token for h in lease]
            self._notify(client, self._delivered(group, row, row.known, lease))

    def _delivered(
        self, group: int, row: queue.ConsumerCredit, after: int, lease: list[Any]
    ) -> Any:
        now_us = self.times_us[group]
        deliveries = [
            queue.Delivery(
                h.id, h.token, h.deliveries + (not h.begun), h.row.body, h.row.headers,
                h.row.wall_us, max(0, h.due_us - now_us), h.begun,
                max(0, h.expires_us - now_us) if h.row.ttl_us else None,
            )
            for h in lease
        ]  # fmt: skip
        state = self.table(row.queue).queues[row.queue]
        return queue.Delivered(
            row.queue, row.consumer, after, tuple(deliveries), declared=state.declared,
            no_prefetch=state.pace is not None,
            interval_ns=state.pace.interval_ns if state.pace else 0,
        )  # fmt: skip

    def _notify(self, client: int, notification: Any) -> None:
        if not self.lose_notification(notification):
            frames = self.codec.encode_notification("queue", CLUSTER, [notification])
            self.notifications.setdefault(client, []).extend(frames)

    def _apply_at(self, group: int, command: Command) -> list[Any]:
        replica = self.replicas[group]
        entry = Entry(replica.applied + 1, self.terms[group], self.times_us[group], COMMANDS)
        return replica.apply(entry, [command])[0]

    def lease_to_another(self, name: str) -> None:
        """Somebody else was quicker."""
        lease = queue.Lease(name, 99, 1, 1, True)
        group = partition_of(name, self.partitions)
        self._apply_at(group, Command("queue", 0, 0, 0, 0, [NO_DEDUP], [lease]))

    def expire(self) -> None:
        """What has passed is expired, where there is a leader."""
        for group, replica in self.replicas.items():
            table: Any = replica.machines["queue"]
            while self.leaders[group] and (rows := table.passed(self.times_us[group], 256)):
                expire = queue.Expire(rows)
                self._apply_at(group, Command("queue", 0, 0, 0, 0, [NO_DEDUP], [expire]))
            self.work(group)

    def check(self) -> None:
        for replica in self.replicas.values():
            replica.machines["queue"].check()  # type: ignore[attr-defined]


class QueueClient(CoreClient):
    """A client with queues."""

    cluster: QueueCluster

    def __init__(self, cluster: QueueCluster, seed: int = 1, **settings: Any) -> None:
        super().__init__(cluster, seed, **settings)
        self.queues = QueueClientPlugin(self.core, warn=print)
        self.core.add_plugin(self.queues, self.now)

    def exchange(self) -> None:
        super().exchange()
        while self.cluster.notifications.get(self.core.client):
            self._receive()
            super().exchange()

    def _receive(self) -> None:
        for frame in self.cluster.notifications.pop(self.core.client, []):
            self.core.receive(self.cluster.leader or ENDPOINTS[0], frame, self.now)

    def _move_to(self, now: float) -> None:
        passed_us = round((now - self.now) * 1e6)
        for group, leader in self.cluster.leaders.items():
            if leader is not None and passed_us > 0:
                self.cluster.times_us[group] += passed_us
        super()._move_to(now)
        self.cluster.expire()
        self._receive()

    def pass_time(self, seconds: float, step: float = 0.05) -> None:
        """Time passes for client and cluster alike."""
        end = self.now + seconds
        while self.now < end - 1e-9:
            super().pass_time(min(step, end - self.now))
            self.exchange()

    def submit(self, request: Any) -> Any:
        self.queues.submit(request, self.now)
        self.exchange()
        return request

    def cancel(self, request: Call) -> None:
        self.queues.cancel(request, self.now)
        self.exchange()

    def close(self, grace_s: float = 2.0) -> None:
        self.core.close(self.now, grace_s)
        self.exchange()

    # Short forms of what most tests do

    def put_request(self, name: str, *bodies: bytes, **more: Any) -> PutRequest:
        rows = [queue.Row(body) for body in bodies]
        more = {"defaults": PLAIN, "atomic": len(rows) > 1, **more}
        return PutRequest(key=name, rows=rows, future=object(), **more)

    def put(self, name: str, *bodies: bytes, **more: Any) -> PutRequest:
        put_request: PutRequest = self.submit(self.put_request(name, *bodies, **more))
        return put_request

    def receiver(
        self, name: str, max_messages: int = 1, timeout: float | None = None, **more: Any
    ) -> Receiver:
        deadline = self.now + timeout if timeout else None
        more = {"defaults": PLAIN, "nonblocking": timeout == 0, "waits": True, **more}
        return Receiver(
            key=name, max_messages=max_messages, deadline=deadline, future=object(), **more
        )

    def get(
        self, name: str, max_messages: int = 1, timeout: float | None = None, **more: Any
    ) -> Receiver:
        receiver: Receiver = self.submit(self.receiver(name, max_messages, timeout, **more))
        return receiver

    def take(self, subscription: Subscription) -> Receiver:
        """The next message of an iteration."""
        return self.get(subscription.name, subscription=subscription)

    def end(self, subscription: Subscription) -> None:
        self.submit(Unsubscribe(key=subscription.name, subscription=subscription))

    def settle_request(self, lease: Lease, verb: int, **more: Any) -> SettleRequest:
        row = queue.Settlement(lease.delivery.id, lease.delivery.token, verb, **more)
        return SettleRequest(key=lease.queue.name, rows=[row], leases=[lease], future=object())

    def settle(self, lease: Lease, verb: int, **more: Any) -> SettleRequest:
        settle_request: SettleRequest = self.submit(self.settle_request(lease, verb, **more))
        return settle_request

    def join(self, name: str) -> JoinRequest:
        join_request: JoinRequest = self.submit(JoinRequest(key=name, future=object(), waits=True))
        return join_request


class FixedDemand(RecentDemand):
    """Prefetches this many messages until it is reset."""

    def __init__(self, size):
        super().__init__()
        self.size = size

    def update(self, *_):
        return self.size

    def reset(self):
        self.size = 0


def bodies(receiver: Receiver) -> list[bytes]:
    """Return the bodies that a receiver got."""
    assert isinstance(receiver.result, list), receiver.result
    return [lease.delivery.body for lease in receiver.result]


class Upgraded(dict):
    def get(self, endpoint, default=None):
        return 0, {versions.CLUSTER: 6}
