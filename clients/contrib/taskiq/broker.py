"""The broker. The labels `queue_name`, `delay` and `priority` become a put's queue and options."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator

from taskiq import AckableMessage, AsyncBroker, BrokerMessage

from ..retrying import describe
from .cluster import Cluster, call
from .deliveries import Delivery, Put, Source, Watcher, current
from .leases import Background, Leases


def _number(message: BrokerMessage, label: str) -> float:
    """taskiq passes each label as text, also None."""
    value = message.labels.get(label)
    try:
        return 0.0 if value in (None, "", "None") else float(value)
    except (TypeError, ValueError):
        raise ValueError(f"the label {label} must be a number, not {value!r}") from None


class CoterieBroker(AsyncBroker):
    """A taskiq broker for a `coterie://` URL. Its workers listen to `queue_name`."""

    def __init__(self, url: str = "coterie://", *, queue_name: str = "taskiq") -> None:
        super().__init__()
        self.queue_name = queue_name
        self._cluster = Cluster(url)
        self._background = Background()
        self._watcher = Watcher()
        self._watcher.set_broker(self)

    async def shutdown(self) -> None:
        try:
            await self._background.finish()
            await super().shutdown()
        finally:
            await self._cluster.close()

    async def kick(self, message: BrokerMessage) -> None:
        labels = message.labels
        queue = self._cluster.queue(labels.get("queue_name") or self.queue_name)
        delay_s = max(_number(message, "delay"), 0.0)
        put = Put(message.message, delay_s, int(_number(message, "priority")))
        delivery = current.get()
        if delivery and delivery.is_retried_by(message.task_id, queue):
            delivery.retry = put
        elif self.is_scheduler_process:  # It repeats no send, and holds up no worker.
            await put.send(queue, room_wait_s=math.inf)
        else:
            await put.send(queue, persist=delivery is not None)

    async def listen(self) -> AsyncGenerator[AckableMessage, None]:
        if self._watcher not in self.middlewares:
            self.middlewares.insert(0, self._watcher)
        queue, wanted = self._cluster.queue(self.queue_name), self._cluster.url.queue
        stored = (await call(queue.stats))["settings"]
        if not wanted.items() <= stored.items():
            await call(lambda: queue.configure(**wanted))
        max_deliveries = (stored | wanted)["max_deliveries"]
        source = Source(queue, self._cluster.cache("retries"), max_deliveries, self._background)
        leases = Leases(queue, self._background)
        try:
            while True:
                lease = await leases.take()
                delivery = Delivery(lease, source)
                try:
                    body = await delivery.body()
                except BaseException:
                    async with lease:  # releases it after a cancellation, and nacks it otherwise
                        raise
                if problem := self._identify(delivery, body):
                    await delivery.reject(problem)
                else:
                    yield AckableMessage(data=body, ack=self._watcher.expect(delivery))
        finally:
            await leases.close()

    def _identify(self, delivery: Delivery, body: bytes) -> str:
        """Note the task's id, or return why it cannot run. taskiq would discard such a message."""
        try:
            message = self.formatter.loads(body)
            message.parse_labels()
        except Exception as error:
            return f"DecodeError: {describe(error)}"
        if self.find_task(message.task_name) is None:
            return f"UnknownTask: import {message.task_name!r} in the worker, then redrive"
        delivery.task_id = message.task_id
        return ""
