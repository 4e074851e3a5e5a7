"""Queue workload: producers, and consumers that ack, nack, stall or crash.

Every body is unique, so each message can be traced. Once the faults stop, the consumers drain
everything except dead letters. Where leases outlast the run, that also shows that no message stays
leased without a holder.
"""

from __future__ import annotations

import random
from functools import partial
from typing import Any

from .....clients.core.policy import NEVER
from .....clients.core.queues.plugin import QueueClientPlugin
from .....clients.core.queues.records import (
    Lease,
    PutRequest,
    QueueRequest,
    Receiver,
    SettleBatch,
    SettleRequest,
    StartRequest,
    Subscription,
    Unsubscribe,
)
from .....protocols.errors import Code
from .....protocols.plugin import Failure, Notification
from .....protocols.queue.messages import (
    ACK,
    NACK,
    REJECTED,
    RELEASE,
    UNATTENDED,
    MessagesReady,
    Row,
    Settlement,
)
from ...histories.history import Value
from ..checkers.jobs import RunningJob
from ..checkers.queues import PendingOperation
from ..checkers.suite import Checkers
from ..client import SimulatedClient
from ..mix import LONG_LEASE_US
from ..scenario import Scenario
from .base import Workload, may_have_happened
from .queue_operator import QueueOperator

VERBS = {ACK: "ack", NACK: "nack", RELEASE: "release", REJECTED: "reject"}

BACKLOG, FAST_S, FAST_BATCH = 80, 0.002, 4
"""A consumer starts to prefetch only if it takes messages this fast, and for this many."""

JOB_MAX_S, BREAK_MAX_S = 12.0, 4.0

BLOCKED_MAX_S = 0.3

CANCEL_MAX_S = 0.01
"""A get is cancelled this soon, so that its request is often in flight."""

LULL_S, CYCLE_S = 2.2, 3.5
"""In half of the runs, producers pause for this part of each cycle, and consumers wait that much
longer. They are then parked, and woken."""


class _Callers(list[Any]):
    """The future of a `SettleBatch`: a callback for each row."""

    def __call__(self, batch: SettleBatch) -> None:
        for done, result in zip(self, batch.result, strict=True):
            done(result)


class QueueWorkload(Workload):
    """Several producer and consumer loops on one client."""

    plugin = "queue"

    def __init__(self, client: SimulatedClient, source: random.Random, checkers: Checkers) -> None:
        super().__init__(client, source, checkers)
        self.checker = checkers.queues
        self.settings = client.scenario.queues
        self.queues = QueueClientPlugin(client.core)
        self.queues.on_notification = self._on_notification  # type: ignore[method-assign]
        client.core.add_plugin(self.queues)
        self.checker.puts_in_flight[self.client] = 0
        self._tap: Subscription | None = None
        self._fast = source.random() < 0.35
        self._starts_directly = client.scenario.stream(f"starts {client.name}").random() < 0.7
        self._callers = client.scenario.stream(f"queue callers {client.name}")
        self._shares = self._callers.random() < 0.5
        """Whether its callers share requests, as tasks do."""
        self._had_backlog = False
        self._lull_s = client.scenario.stream("lulls").choice((0.0, LULL_S))

    @classmethod
    def draw(cls, scenario: Scenario, source: random.Random) -> int:
        return 1 if scenario.queues else 0

    def begin(self) -> None:
        """Start the loops. At least one consumes, so that the queues drain in the end."""
        more = [self._put, self._iterate]
        if not self._fast:
            more = self.random.sample([*more, self._get], self.random.randint(1, 3))
        self.client.running += len(more)
        for chain in (self._get, *more):
            self.client.later(chain)
        scenario = self.client.scenario
        if scenario.stream("queue operators").random() < 0.5 and not scenario.options.strict:
            source = scenario.stream(f"queue operator {self.client.name}")
            QueueOperator(self.client, source, self.checker).schedule()

    def _submit(self, request: QueueRequest, future: Any) -> None:
        request.future = future
        self.queues.submit(request, self.client.now())

    def _name(self) -> str:
        return self.random.choice(self.checker.names)

    # Producing

    def _put(self) -> None:
        if self.client.finishing:
            self.client.ended()
            return
        if -self.client.scheduler.now % CYCLE_S < self._lull_s:
            self.client.later(self._put)
            return
        name = self._name()
        rows, notes = [], []
        count = self.random.choice((1, 1, 3))
        if self._fast and self._tap and not self._had_backlog:
            name, count, self._had_backlog = self._tap.name, BACKLOG, True
        # A crashed worker's long lease would block its group for good.
        groups = self.settings[name].visibility_us < LONG_LEASE_US and count < BACKLOG
        for _ in range(count):
            row = self._row(groups)
            more: dict[str, Value] = {"group": row.group} if row.group else {}
            if row.delay_us:
                more["delay"] = row.delay_us
            if row.priority:
                more["priority"] = row.priority
            body = row.body.decode()
            notes.append(self.checker.note(name, self.client.name, "put", body=body, **more))
            rows.append(row)
        request = PutRequest(
            key=name, defaults=self.settings[name], rows=tuple(rows), atomic=len(rows) > 1,
            waits=self.random.random() < 0.7,
        )  # fmt: skip
        self.checker.puts_in_flight[self.client] += 1
        self._submit(request, lambda call: self._has_put(call.result, notes))

    def _row(self, groups: bool) -> Row:
        draw, group = self.random.random, f"{self.client.name}/{self.random.randint(1, 2)}"
        return Row(
            self.checker.body().encode(),
            delay_us=round(draw() * 2e6) if draw() < 0.1 else 0,
            priority=self.random.randint(-1, 1) if draw() < 0.2 else 0,
            dedup_id=f"d{self.checker.bodies}" if draw() < 0.2 else "",
            group=group if groups and draw() < 0.4 else "",
        )

    def _has_put(self, result: Any, notes: list[PendingOperation]) -> None:
        self.checker.puts_in_flight[self.client] -= 1
        now_us = self.checker.now_us
        for place, note in enumerate(notes):
            if type(result) is tuple:
                note.end(now_us, "done", str(result[place]))
            elif not may_have_happened(result):
                note.end(now_us, "refused")
        self.client.later(self._put)

    # Consuming

    def _get(self) -> None:
        """Receive a batch and settle each message."""
        client, name = self.client, self._name()
        if client.finishing:
            # Waiting on empty queues too would not drain a long one in time.
            left = self.checker.left()
            if not left:
                if self.checker.coming():
                    client.later(self._get)
                else:
                    client.ended()
                return
            name = self.random.choice(left)
        receiver = Receiver(
            key=name, defaults=self.settings[name], max_messages=self.random.choice((1, 1, 4)),
            deadline=self._deadline(), waits=True,
            nonblocking=self.random.random() < 0.2, confirms=self.random.random() < 0.2,
        )  # fmt: skip
        self._submit(receiver, lambda call: self._has_got(name, call.result, None))
        if not client.finishing and self._callers.random() < 0.15:
            client.after(self._callers.random() * CANCEL_MAX_S, self._cancel, receiver)

    def _cancel(self, receiver: Receiver) -> None:
        if not receiver.completed:
            self.queues.cancel(receiver, self.client.now())

    def _iterate(self) -> None:
        """Consume with prefetching, and sometimes leave the loop."""
        client = self.client
        self.checker.resting[client] = False
        if self._tap is None:
            if client.finishing:
                client.ended()
                return
            name = self._name()
            self._tap = Subscription(
                name, self.settings[name], auto_extend=self.random.random() < 0.3
            )
        tap = self._tap
        if client.finishing or self.random.random() < (0.01 if self._fast else 0.1):
            self._tap = None
            self._submit(
                Unsubscribe(key=tap.name, subscription=tap),
                lambda call: client.later(self._iterate),
            )
            return
        if self._starts_directly and self._start_directly(tap):
            return
        if self._shares and self._callers.random() < 0.5:
            self._receive_shared(tap)
            return
        receiver = Receiver(
            key=tap.name, defaults=tap.defaults, subscription=tap,
            max_messages=FAST_BATCH if self._fast else 1,
            deadline=self._deadline(), waits=True,
        )  # fmt: skip
        self._submit(receiver, lambda call: self._has_got(tap.name, call.result, tap))

    def _receive_shared(self, tap: Subscription) -> None:
        """Wait with several callers. Those that are left after a while are cancelled."""

        def split(count: int) -> Any:
            self.checkers.reached.add("receiver_split")
            return lambda call: self._start_jobs(tap.name, call.result, tap)

        def leave() -> None:
            while self.queues.leave_receiver(receiver):
                pass

        receiver = Receiver(key=tap.name, defaults=tap.defaults, subscription=tap, split=split)
        self._submit(receiver, lambda call: self._has_got(tap.name, call.result, tap))
        for _ in range(FAST_BATCH - 1):
            self.queues.join_receiver(tap)
        self.client.after(self._deadline() - self.client.now(), leave)

    def _start_directly(self, tap: Subscription) -> bool:
        """Take a message as a worker thread does. Its handler may keep the core from knowing."""
        client = self.client
        # Simulated workers are too slow to reach the real threshold often.
        start = self.queues.prepare_start(tap, client.now(), prefetch_min=1)
        if start is None:
            return False
        client.network.send(client.scheduler.now, client.name, start.endpoint, start.frame)
        if not start.claim():
            return False
        request = StartRequest(key=tap.name, stream=start.stream, lease=start.lease)
        blocked_s = self.random.random() * BLOCKED_MAX_S if self.random.random() < 0.2 else 0.0
        client.after(blocked_s, self._catch_up, request, tap)
        return True

    def _catch_up(self, request: StartRequest, tap: Subscription) -> None:
        delivery = request.lease.delivery
        for queue in self.checker.current(tap.name)[:1]:
            record = queue.store.leased.get(delivery.id)
            if record and record.token == delivery.token and record.begun and not delivery.begun:
                self.checkers.reached.add("start_proposed")
        self._submit(request, None)
        self._has_got(tap.name, [request.lease], tap)

    def _deadline(self) -> float:
        lull_s = 0.0 if self.client.finishing else self._lull_s
        return self.client.now() + lull_s + self.random.random() * 2.0

    def _on_notification(self, notification: Notification, now: float) -> None:
        if type(notification) is MessagesReady:
            self.checkers.reached.add("consumer_woken")
        QueueClientPlugin.on_notification(self.queues, notification, now)

    def _start_jobs(self, name: str, result: Any, tap: Subscription | None) -> None:
        if isinstance(result, list):
            for held in result:
                delivery = held.delivery
                if delivery.begun and held.certain_until != NEVER:
                    self.checkers.reached.add("taken")
                if delivery.deliveries > 1:
                    self.checkers.strict.forbid(f"{name}: {delivery.body!r} is redelivered")
                note = self.checker.note(name, self.client.name, "get")
                found: dict[str, Value] = {
                    "body": delivery.body.decode(), "id": str(delivery.id), "token": delivery.token,
                    "deliveries": delivery.deliveries, "prefetched": not delivery.begun,
                }  # fmt: skip
                note.end(self.checker.now_us, "done", found)
                self._work(name, held, tap is not None and tap.auto_extend)

    def _has_got(self, name: str, result: Any, tap: Subscription | None) -> None:
        self._start_jobs(name, result, tap)
        if tap is None:
            self.client.later(self._get)
        elif self._fast and isinstance(result, list):
            # During a break the prefetch buffer stays full, whatever happens to the cluster.
            buffered = tap.stream is not None and tap.stream.buffer
            rests = bool(buffered) and not self.client.finishing and self.random.random() < 0.3
            self.checker.resting[self.client] = rests
            rest_s = self.random.random() * BREAK_MAX_S if rests else FAST_S
            self.client.after(rest_s, self._iterate)
        else:
            self.client.later(self._iterate)

    def _work(self, name: str, held: Lease, extended: bool) -> None:
        """Settle the message after a think time, or after a long job."""
        client, delivery = self.client, held.delivery
        visibility_us = self.settings[name].visibility_us
        # A lease of 1 s leaves a worker too little time to find a new leader.
        lasts = visibility_us == LONG_LEASE_US or (extended and visibility_us > 1_000_000)
        share = 0.1 if delivery.begun else 0.6
        if lasts and not client.finishing and self.random.random() < share:
            if not delivery.begun:
                self.checkers.reached.add("prefetched_job")
            work_s = self.random.random() * JOB_MAX_S
            finish = partial(self._settle, name, held, ACK)
            RunningJob(client, self.checker, name, delivery, work_s, finish).watch()
            return
        draw = self.random.random()
        if client.finishing or client.scenario.options.strict or draw < 0.7:
            verb = ACK
        elif draw < 0.95:
            verb = self.random.choice((NACK, RELEASE, REJECTED))
        else:
            self.client.after(5.0, self._settle, name, held, ACK)  # usually after the lease expired
            return
        self.client.later(self._settle, name, held, verb)

    def _settle(self, name: str, held: Lease, verb: int) -> None:
        delivery = held.delivery
        delay_us = round(self.random.random() * 1e6) if verb == NACK else 0
        note = self.checker.note(
            name, self.client.name, VERBS[verb], body=delivery.body.decode(), token=delivery.token
        )
        unattended = verb == ACK and self.random.random() < 0.5
        reason = f"Error{delivery.token % 3}: {delivery.id}" if verb in (NACK, REJECTED) else ""
        argument_us = UNATTENDED if unattended else delay_us
        row = Settlement(delivery.id, delivery.token, verb, argument_us, reason)

        def done(result: Any) -> None:
            if result is None:
                note.end(self.checker.now_us, "done", True)
                return
            if not may_have_happened(result):
                note.end(self.checker.now_us, "refused")
            if not (isinstance(result, Failure) and result.code is Code.STALE_LEASE):
                # The client may still hold and extend the lease, so retry.
                self.client.later(self._settle, name, held, verb)

        if self.client.core.closing:
            return
        if not self._shares:
            self._submit(
                SettleRequest(key=name, row=row, lease=held), lambda call: done(call.result)
            )
        elif batch := self.queues.join_settlement(held, row):
            batch.future.append(done)
        else:
            batch = SettleBatch(key=name, rows=[row], leases=[held], is_shared=True)
            self._submit(batch, _Callers([done]))
