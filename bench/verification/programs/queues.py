"""Puts and settles messages, for the checks of `histories/queues.py`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from ....clients.queues.message import AsyncMessage
from ....clients.queues.queue import AsyncQueue
from ..histories.history import Record
from .recorder import Recorder


class RecordedQueue(NamedTuple):
    """One process's use of a queue. `text_of` gives the unique name of a body."""

    queue: AsyncQueue
    log: Recorder
    process: str
    text_of: Callable[[bytes], str] = bytes.decode

    def begin(self, action: str, **arguments: Any) -> Record:
        return self.log.begin(self.process, self.queue.name, action, **arguments)

    async def put(self, bodies: Sequence[bytes], **options: Any) -> None:
        order = {name: options[name] for name in ("group", "delay", "priority") if name in options}
        records = [self.begin("put", body=self.text_of(body), **order) for body in bodies]
        with self.log.failures_of(*records):
            if len(bodies) == 1:
                ids = [await self.queue.put(bodies[0], **options)]
            else:
                ids = await self.queue.put_many(bodies, **options)
        for record, message_id in zip(records, ids, strict=True):
            self.log.done(record, message_id)

    def received(self, get: Record, message: AsyncMessage, **more: Any) -> None:
        found = {"id": message.id, "token": message.token, "deliveries": message.deliveries}
        self.log.done(get, {"body": self.text_of(message.body), **found, **more})

    def settling(self, message: AsyncMessage, verb: str) -> Record:
        return self.begin(verb, body=self.text_of(message.body), token=message.token)

    async def settle(self, message: AsyncMessage, verb: str, **options: Any) -> None:
        """`verb` is "ack", "nack", "release" or "reject"."""
        record = self.settling(message, verb)
        with self.log.failures_of(record):
            await getattr(message, verb)(**options)
        self.log.done(record, True)
