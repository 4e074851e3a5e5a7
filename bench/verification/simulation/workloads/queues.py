"""Producers, and consumers that get, iterate, select or `consume`.

Every body is unique, so each message can be traced. Once the faults stop, the consumers drain
everything except dead letters. Where leases outlast the run, that also shows that no message stays
leased without a holder.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Any

from .....clients.core.queues.plugin import QueueClientPlugin
from .....clients.errors import Full
from .....clients.queues.consumer import AsyncMessages
from .....clients.queues.starts import StartReport
from .....protocols.queue.messages import MessagesReady, Offered
from ..mix import LONG_LEASE_US
from .backpressure import BlockedProducer
from .job_edits import JobEditor
from .job_mixer import JobMixer
from .jobs import Jobs
from .memory_pressure import squeeze
from .process import Process
from .queue_operator import QueueOperator
from .queue_settings import SettingsUser
from .reminders import ReminderUser
from .schedules import ScheduleUser
from .selector import SelectingWorker

BACKLOG, FAST_S, FAST_BATCH = 80, 0.002, 4
"""A consumer starts to prefetch only if it takes messages this fast, and for this many."""

FAST_SHARE = 0.35

BREAK_MAX_S, BLOCKED_MAX_S = 4.0, 0.3

LULL_S, CYCLE_S = 2.2, 3.5
"""In half of the runs, producers pause for this part of each cycle, and consumers wait that much
longer. They are then parked, and woken."""


def start(process: Process) -> None:
    if process.scenario.queues:
        QueueUser(process).start()


class QueueUser:
    def __init__(self, process: Process) -> None:
        self._process = process
        self._checker = process.checkers.queues
        self._checker.puts_in_flight[process] = 0
        self._jobs = {name: Jobs(process, name) for name in self._checker.names}
        self._is_fast = process.chance(FAST_SHARE)
        self._starts_directly = process.chance(0.7)
        self._iterated: Jobs | None = None
        self._had_backlog = False
        self._lull_s = process.scenario.stream("lulls").choice((0.0, LULL_S))
        process.core.listeners["queue"] = self._on_notifications

    def start(self) -> None:
        process, scenario = self._process, self._process.scenario
        # Where all select, the queues are drained only if no offer stays lost.
        if process.chance(scenario.stream("selectors").choice((0.0, 0.5, 1.0))):
            process.spawn(SelectingWorker(process, self._jobs).run(self._has_work))
        else:
            process.spawn(self._get_until_drained())
        if self._is_fast or process.chance(0.67):
            process.repeat(self._put, cancels=0.05)
        if self._is_fast or process.chance(0.5):
            process.repeat(self._iterate, cancels=0.0)
        if not self._is_fast and process.chance(0.67):
            process.repeat(lambda: self._any().consume(), cancels=0.0)
        if scenario.stream("queue operators").random() < 0.5 and not scenario.options.strict:
            process.spawn(QueueOperator(process, [one.queue for one in self._jobs.values()]).run())
        if scenario.stream("queue settings").random() < 0.5 and not scenario.options.strict:
            process.repeat(SettingsUser(process).step, pace_s=0.3)
        if scenario.edits_jobs:
            JobEditor(process, list(self._jobs.values())).start(self._has_work)
            if process.chance(0.5):
                process.repeat(ReminderUser(process).step, pace_s=0.1, cancels=0.02)
        if scenario.stream("job mixers").random() < 0.5 and not scenario.options.strict:
            JobMixer(process).start()
        if scenario.blocks_puts:
            BlockedProducer(process).start()
        if scenario.has_schedules:
            process.spawn(ScheduleUser(process).run())
        # A backlog that fills small disks brings its own pressure, and expects no other refusal.
        if scenario.squeezes and not scenario.small_disks:
            process.spawn(squeeze(process))

    def _any(self) -> Jobs:
        return self._jobs[self._process.random.choice(self._checker.names)]

    def _on_notifications(self, notifications: Sequence[object]) -> None:
        if MessagesReady in map(type, notifications):
            self._process.reach("consumer_woken")
        if Offered in map(type, notifications):
            self._process.reach("offer")

    def _has_work(self) -> bool:
        return bool(not self._process.finishing or self._checker.left() or self._checker.coming())

    async def _put(self) -> None:
        process, source = self._process, self._process.random
        if -process.scheduler.now % CYCLE_S < self._lull_s:
            return
        jobs, count = self._any(), source.choice((1, 1, 3))
        if self._is_fast and self._iterated and not self._had_backlog:
            jobs, count, self._had_backlog = self._iterated, BACKLOG, True
        bodies = [self._checker.body().encode() for _ in range(count)]
        options: dict[str, Any] = {"block": process.chance(0.7)}
        if process.chance(0.1):
            options["delay"] = 2 * source.random()
        if process.chance(0.2):
            options["priority"] = source.randint(-1, 1)
        if options.get("priority") == -1:
            # It never ends, because the checker expects every message.
            options["ttl"] = 300 * 86_400
        if count == 1 and process.chance(0.3):
            options["dedup_id"] = bodies[0].decode()
        # A crashed worker's long lease would block its group for good.
        if jobs.visibility_us < LONG_LEASE_US and count < BACKLOG and process.chance(0.4):
            options["group"] = f"{process.name}/{source.randint(1, 2)}"
        self._checker.puts_in_flight[process] += 1
        try:
            await jobs.recorded.put(bodies, **options)
        except Full as error:
            if f"{jobs.queue.name!r} holds" in str(error) and "dead letters" in str(error):
                process.reach("full_of_dead_letters")
            raise
        finally:
            self._checker.puts_in_flight[process] -= 1

    def _wait_s(self) -> float:
        return (
            0.0 if self._process.finishing else self._lull_s
        ) + self._process.random.random() * 2

    async def _get_until_drained(self) -> None:
        process, checker = self._process, self._checker
        while self._has_work():
            # Waiting on empty queues too would not drain a long one in time.
            if names := checker.left() if process.finishing else checker.names:
                await process.attempt(self._get(self._jobs[process.random.choice(names)]), 0.2)
            await process.rest()

    async def _get(self, jobs: Jobs) -> None:
        process, queue = self._process, jobs.queue
        wait_s = 0.0 if process.chance(0.2) else self._wait_s()
        get = queue._receive_for_another if process.chance(0.2) else queue.get_many  # as a gateway
        jobs.start(await get(process.random.choice((1, 1, 4)), wait_s), extended=False)

    async def _iterate(self) -> None:
        """Consume with prefetching, and sometimes leave the loop."""
        process, extended = self._process, self._process.chance(0.3)
        jobs = self._iterated = self._any()
        messages = jobs.queue.messages(auto_extend=extended)
        while not process.finishing and not process.chance(0.01 if self._is_fast else 0.1):
            taken = await process.attempt(self._next(jobs, messages, extended))
            stream = messages._subscription.stream
            if not (self._is_fast and taken):
                await process.rest()
            elif stream is not None and stream.buffer and process.chance(0.3):
                # During a break the prefetch buffer stays full, whatever happens to the cluster.
                self._checker.resting[process] = True
                await process.linger(process.random.random() * BREAK_MAX_S)
                self._checker.resting[process] = False
            else:
                await asyncio.sleep(FAST_S)
        await messages.close()

    async def _next(self, jobs: Jobs, messages: AsyncMessages, extended: bool) -> bool:
        """Start the next jobs, and return whether there were any."""
        taken = await self._start_directly(messages) if self._starts_directly else []
        if taken or self._process.chance(0.7):
            count = FAST_BATCH if self._is_fast else 1
            jobs.start(taken or await messages.get_many(count, self._wait_s()), extended)
            return True

        async def take(_: int) -> None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    taken.append(await anext(messages))
                    jobs.start(taken[-1:], extended)

        wait_s = self._wait_s()
        await self._process.attempt_all(take, range(FAST_BATCH), cancels=0.1)
        if 0 < len(taken) < FAST_BATCH:
            self._process.reach("receiver_split")
        return bool(taken)

    async def _start_directly(self, messages: AsyncMessages) -> list[Any]:
        """Take a message as a sync client's worker thread does, which no async program can. Its
        handler may keep the core from knowing."""
        process, host, subscription = self._process, self._process.host, messages._subscription
        # Simulated workers are too slow to reach the real threshold often.
        start = host.driver.plugin(QueueClientPlugin).prepare_start(subscription, host.now(), 1)
        if start is None:
            return []
        host.network.send(host.scheduler.now, host.name, start.endpoint, start.frame)
        if not start.claim():
            return []
        await asyncio.sleep(process.random.random() * BLOCKED_MAX_S if process.chance(0.2) else 0)
        name, delivery = subscription.name, start.lease.delivery
        for queue in self._checker.current(name)[:1]:
            record = queue.store.leased.get(delivery.id)
            if record and record.token == delivery.token and record.begun and not delivery.begun:
                process.reach("start_proposed")
        host.driver.join_soon(StartReport(start.stream, start.lease))
        return messages._inbox.add([start.lease])
