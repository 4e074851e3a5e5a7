"""The broker. A task's labels become a put's queue and options."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Mapping
from functools import partial

from taskiq import AckableMessage, AsyncBroker, BrokerMessage, SmartRetryMiddleware, TaskiqMessage

from ...errors import CoterieError
from ...queues.queue import AsyncQueue
from .._shared.site import Site
from .._shared.workers import unrun
from .._shared.workers.job_options import PLAIN
from .._shared.workers.jobs import Job, Put, Source, describe
from .._shared.workers.schedules import Entry, Schedules
from .._shared.workers.upkeep import Upkeep
from .._shared.workers.waiting import ROOM_WAIT_S, Patience, in_thread
from . import hooks
from .deliveries import Delivery, Watcher, current, in_worker, worker_brokers
from .endings import KeptTask, end_cancelled, fail_result
from .labels import delay_of, job_options_of, priority_of
from .listener import Listener
from .migration.long_delays import remaining_delay_s
from .pipelines import STEP_NUMBER, PipelineKeeper, check_steps
from .retries import DelayRemover
from .schedules import CACHE, HEADER, decode, put_of
from .tasks import DELAY_IS_GIVEN, Task, copy_labels_of_shared_tasks


class CoterieBroker(AsyncBroker):
    """A taskiq broker for a `coterie://` URL. Its workers listen to `queue_name`.

    `schedules` has the periodic tasks, by name. The workers store them in the cluster.
    """

    def __init__(
        self,
        url: str = "coterie://",
        *,
        queue_name: str = "taskiq",
        schedules: Mapping[str, Entry] | None = None,
    ) -> None:
        super().__init__()
        self._schedules = Schedules("taskiq", schedules or {}, HEADER, CACHE)
        self.decorator_class = Task
        copy_labels_of_shared_tasks()
        self.queue_name = queue_name
        self._url = url
        self._sender = Site(url)
        self._site: Site | None = None
        """Holds the leases, from the first `listen` until `shutdown`."""
        self._listeners: list[Listener] = []
        self._watcher = Watcher()
        self._watcher.set_broker(self)

    async def shutdown(self) -> None:
        try:
            # A sync task may start and shut down the broker around its own sends.
            if not any(listener.runs_elsewhere() for listener in self._listeners):
                await self._end_listeners()
            await super().shutdown()
        finally:
            await self._sender.close_async_client()

    async def _end_listeners(self) -> None:
        worker_brokers.discard(self)
        while self._listeners:
            await asyncio.wrap_future(in_thread(self._listeners.pop().intake.close))
        if (site := self._site) is not None:
            self._site = None
            await asyncio.wrap_future(in_thread(site.client.close))

    async def kick(self, message: BrokerMessage) -> None:
        labels = message.labels
        queue = self._sender.async_queue(labels.get("queue_name") or self.queue_name)
        delivery = current.get()
        is_retry = delivery is not None and delivery.task_id == message.task_id
        try:
            put = self._put_of(message, is_retry)
        except (TypeError, ValueError) as error:
            if delivery and delivery.result:  # taskiq would log the error, and ack.
                delivery.on_refused(error)
            raise
        if delivery and is_retry and delivery.may_retry_on(queue.name):
            delivery.retry = put
        elif delivery and delivery.result:  # taskiq would log the error, and ack.
            try:
                await self._send(put, queue, message, Patience(True, ROOM_WAIT_S))
            except CoterieError as error:
                delivery.on_refused(error)
                raise
        elif self.is_scheduler_process:  # It repeats no send, and holds up no worker.
            await self._send(put, queue, message, Patience(True, math.inf))
        else:
            await self._send(put, queue, message, Patience(in_worker()))

    async def _send(
        self, put: Put, queue: AsyncQueue, message: BrokerMessage, patience: Patience
    ) -> None:
        if not put.may_be_duplicate:
            await patience.call_async(put.to(queue, may_repeat=patience.outage))
            return
        holder = await patience.call_async(unrun.put_or_find_async(put, queue, patience.outage))
        if holder is None:
            return
        try:
            kept_id = self.formatter.loads(holder.body).task_id
        except Exception:
            raise unrun.held_by_other(holder) from None
        if kept_id != message.task_id:  # The caller may have chosen its id, and wait for that.
            await fail_result(self, message.task_id, unrun.not_stored(kept_id), {})
            KeptTask.return_from_kiq(self, message.task_id, kept_id)

    def _put_of(self, message: BrokerMessage, is_retry: bool) -> Put:
        delay_s = delay_of(message.labels)
        is_explicit = is_retry or DELAY_IS_GIVEN in message.labels
        if delay_s and not is_explicit and delay_s == self._back_off_of(message.task_name):
            delay_s = 0.0
        put = Put.of(message.message, delay_s, priority_of(message.labels))
        if message.labels.get(STEP_NUMBER) == "0" and not is_retry:
            check_steps(self, message.message)
        if (job := job_options_of(message.labels)) is PLAIN:
            return put
        # A scheduler sends the retries of a middleware that has a schedule source.
        return put.with_options(
            job.for_retry() if is_retry or "_retries" in message.labels else job
        )

    def _back_off_of(self, task_name: str) -> float:
        """Return a decorator's `delay` if `SmartRetryMiddleware` reads it as the back-off."""
        task = self.find_task(task_name)
        if task is None or str(task.labels.get("retry_on_error")).lower() != "true":
            return 0.0
        is_read = any(isinstance(one, SmartRetryMiddleware) for one in self.middlewares)
        return delay_of(task.labels) if is_read else 0.0

    async def listen(self) -> AsyncGenerator[AckableMessage, None]:
        if self._watcher not in self.middlewares:
            hooks.check()
            keeper = PipelineKeeper()
            keeper.set_broker(self)
            self.middlewares[:0] = self._watcher, keeper
            self.add_middlewares(DelayRemover())
        if self.is_worker_process:
            worker_brokers.add(self)
        self._site = self._site or Site(self._url)
        self._schedules.find_tasks(partial(put_of, self, self.queue_name))
        upkeep = partial(self._start_upkeep, self._site)
        listener = await Listener.open(self._site, self.queue_name, upkeep)
        self._listeners = [one for one in self._listeners if not one.intake.is_finished()]
        self._listeners.append(listener)
        try:
            while job := await listener.take():
                task = self._identify(job)
                if isinstance(task, str):
                    await listener.settle(partial(job.pass_on, task))
                elif delay_s := remaining_delay_s(task.labels, job.message):
                    await listener.settle(partial(job.release, delay_s))
                else:
                    delivery = Delivery(job, listener, task.task_id)
                    yield AckableMessage(data=job.body, ack=self._watcher.expect(delivery))
        finally:
            listener.intake.stop()

    def _start_upkeep(self, site: Site, source: Source) -> Upkeep:
        end = partial(end_cancelled, self, asyncio.get_running_loop(), source.queue)
        return Upkeep(site, self.queue_name, self._schedules, end)

    def _identify(self, job: Job) -> TaskiqMessage | str:
        """Return the task, or why it cannot run. taskiq would discard such a message."""
        try:
            message, job.body = decode(self, job.body, job.message)
        except Exception as error:
            return f"DecodeError: {describe(error)}"
        if self.find_task(message.task_name) is None:
            return f"UnknownTask: the worker has not imported {message.task_name!r}"
        return message
