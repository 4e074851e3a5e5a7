"""The broker. The labels `queue_name`, `delay` and `priority` become a put's queue and options."""

from __future__ import annotations

import asyncio
import functools
import math
from collections.abc import AsyncGenerator
from functools import partial

from taskiq import AckableMessage, AsyncBroker, BrokerMessage

from ...errors import CoterieError
from ..workers.jobs import Put, describe
from ..workers.site import Site
from ..workers.waiting import ROOM_WAIT_S, Patience, in_thread, logger
from .cluster import Cluster
from .deliveries import Delivery, Watcher, current, in_worker, worker_brokers
from .listener import Listener


@functools.lru_cache(100)  # Each odd value is logged once.
def _number(label: str, text: str) -> float:
    """Return a label's value, or 0 if it is no number. Redis's brokers take any value."""
    try:
        if not math.isnan(value := float(text)):
            return value
    except ValueError:
        if text not in ("", "None"):
            logger.warning("The label %s is ignored, because %r is no number", label, text)
    return 0.0


class CoterieBroker(AsyncBroker):
    """A taskiq broker for a `coterie://` URL. Its workers listen to `queue_name`."""

    def __init__(self, url: str = "coterie://", *, queue_name: str = "taskiq") -> None:
        super().__init__()
        self.queue_name = queue_name
        self._url = url
        self._cluster = Cluster(url)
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
            await self._cluster.close()

    async def _end_listeners(self) -> None:
        worker_brokers.discard(self)
        while self._listeners:
            await asyncio.wrap_future(in_thread(self._listeners.pop().intake.close))
        if (site := self._site) is not None:
            self._site = None
            await asyncio.wrap_future(in_thread(site.client.close))

    async def kick(self, message: BrokerMessage) -> None:
        labels = message.labels
        queue = self._cluster.queue(labels.get("queue_name") or self.queue_name)
        delivery = current.get()
        is_retry = delivery is not None and delivery.task_id == message.task_id
        delay_s = _number("delay", str(labels.get("delay")))
        if delay_s and not is_retry and delay_s == self._back_off_of(message.task_name):
            delay_s = 0.0
        put = Put.of(message.message, delay_s, _number("priority", str(labels.get("priority"))))
        if delivery and is_retry and delivery.may_retry_on(queue.name):
            delivery.retry = put
        elif delivery and delivery.result:  # taskiq would log the error, and ack.
            try:
                await Patience(True, ROOM_WAIT_S).call_async(put.to(queue, may_repeat=True))
            except CoterieError as error:
                delivery.on_refused(error)
                raise
        elif self.is_scheduler_process:  # It repeats no send, and holds up no worker.
            await Patience(True, math.inf).call_async(put.to(queue, may_repeat=True))
        else:
            waits = in_worker()
            await Patience(waits).call_async(put.to(queue, may_repeat=waits))

    def _back_off_of(self, task_name: str) -> float:
        """Return a decorator's `delay` beside `retry_on_error`, which delays only the retries."""
        task = self.find_task(task_name)
        labels = task.labels if task else {}
        is_retried = str(labels.get("retry_on_error")).lower() == "true"
        return _number("delay", str(labels.get("delay"))) if is_retried else 0.0

    async def listen(self) -> AsyncGenerator[AckableMessage, None]:
        if self._watcher not in self.middlewares:
            self.middlewares.insert(0, self._watcher)
        if self.is_worker_process:
            worker_brokers.add(self)
        self._site = self._site or Site(self._url)
        listener = await Listener.open(self._site, self.queue_name)
        self._listeners = [one for one in self._listeners if not one.intake.is_finished()]
        self._listeners.append(listener)
        try:
            while job := await listener.take():
                task_id, problem = self._identify(job.body)
                if problem:
                    logger.error("%r is dead: %s", job.message, problem)
                    await listener.settle(partial(job.reject, problem))
                else:
                    delivery = Delivery(job, listener, task_id)
                    yield AckableMessage(data=job.body, ack=self._watcher.expect(delivery))
        finally:
            listener.intake.stop()

    def _identify(self, body: bytes) -> tuple[str, str]:
        """Return the task's id, and why it cannot run. taskiq would discard such a message."""
        try:
            message = self.formatter.loads(body)
            message.parse_labels()
        except Exception as error:
            return "", f"DecodeError: {describe(error)}"
        if self.find_task(message.task_name) is None:
            return "", f"UnknownTask: import {message.task_name!r} in the worker, then redrive"
        return message.task_id, ""
