"""Receives messages for one queue object and tracks the unsettled ones for `task_done`."""

from __future__ import annotations

import contextlib
import weakref
from itertools import islice
from typing import Any

from ...protocols.errors import Code
from ...protocols.plugin import Failure
from ...protocols.queue.messages import Delivery
from ..codecs import Encoder
from ..core.queues.records import Lease, Receipt, Receiver, Subscription
from ..errors import Empty, Unavailable, unexpected
from ..runtime.channel import Channel
from ..runtime.threads import current_caller
from .keeping import Batch
from .message import AsyncMessage, BaseMessage
from .sharing import join_receiver, leave_receiver, release
from .starts import DirectStarts

UNACKED_MAX = 10_000
"""Unsettled messages that `task_done` remembers per queue object."""


class Inbox:
    """Turns leases into messages of `message_type`."""

    def __init__(
        self, channel: Channel, message_type: type[BaseMessage], encoder: Encoder | None = None
    ) -> None:
        self._encoder = encoder
        self.channel = channel
        self._message_type = message_type
        self.caller = channel.caller if message_type is AsyncMessage else current_caller
        self._unacked: dict[Receipt, object] = {}
        """The thread or task that received each unsettled message."""
        self.handling: dict[object, BaseMessage] = {}
        """The message of each thread or task that is running a consumer's handler."""

    async def receive(self, receiver: Receiver) -> list[Any]:
        """Wait for messages. Raises `Empty`. If interrupted, it leaves nothing leased."""
        sub = receiver.subscription
        most = receiver.max_messages
        if sub and sub.starts_directly and (leases := self._take_directly(sub, most)):
            return self.add(leases, sub)
        return await self._receive(receiver, endless=False)

    async def receive_next(self, sub: Subscription, caller: object) -> list[Any]:
        """As `receive`, for one message. The wait goes on if the cluster is replaced."""
        if sub.starts_directly and (leases := self._take_directly(sub, 1)):
            return self.add(leases, sub, caller)
        driver = self.channel.driver
        if driver.is_sync:
            receiver = Receiver(key=sub.name, defaults=sub.defaults, subscription=sub, waits=True)
            return await self._receive(receiver, endless=True)
        while True:
            future = driver.future()
            receiver = join_receiver(driver, future, sub)
            try:
                result = await future
            except BaseException:
                leave_receiver(driver, future, receiver)
                raise
            if type(result) is Lease:
                if driver.now() < result.certain_until:
                    return self.add([result], sub, caller)
                release(driver, result)
            elif result is not None and not self._is_replaced(receiver, result):
                raise _error(receiver, result)

    def _take_directly(self, sub: Subscription, most: int) -> list[Lease]:
        leases: list[Lease] = []
        starts = self.channel.driver.state(DirectStarts)
        while len(leases) < most and (lease := starts.take(self.channel, sub)):
            leases.append(lease)
        return leases

    async def _receive(self, receiver: Receiver, *, endless: bool) -> list[Any]:
        while True:
            deadline = receiver.deadline
            result = await self.channel.request(receiver, True)
            try:
                if type(result) is not list:
                    if endless and self._is_replaced(receiver, result):
                        receiver = receiver.repeated(deadline)
                        continue
                    raise _error(receiver, result)
                # The process may have been frozen since the core chose them, before their report.
                if self.channel.driver.now() < result[0].certain_until:
                    return self.add(result, receiver.subscription)
            except BaseException:
                self.channel.cancel(receiver)
                raise
            self.channel.cancel(receiver)
            receiver = receiver.repeated(deadline)

    def _is_replaced(self, receiver: Receiver, result: object) -> bool:
        """Whether a wait failed because the cluster was replaced, which the driver has logged."""
        core = self.channel.driver.core
        return bool(type(result) is Unavailable and core and receiver.queue.client != core.client)

    def add(
        self, leases: list[Lease], sub: Subscription | None = None, caller: object = None
    ) -> list[BaseMessage]:
        messages: list[BaseMessage] = []
        unacked = self._unacked
        try:
            caller = caller or self.caller()
            batch = Batch(leases) if sub is None and len(leases) > 1 else None
            for lease in leases:
                message = self._message_type(self.channel, lease, unacked, self._encoder)
                message._batch = batch
                if sub is not None and sub.until_dropped:
                    lease.receipt.is_used = weakref.ref(message)
                messages.append(message)
                unacked[lease.receipt] = caller
            while len(unacked) > UNACKED_MAX:
                with contextlib.suppress(KeyError, RuntimeError):  # raced with another thread
                    for receipt in list(islice(unacked, max(0, len(unacked) - UNACKED_MAX))):
                        del unacked[receipt]
        except BaseException:
            for lease in leases:
                unacked.pop(lease.receipt, None)
            raise
        return messages

    def begin_handler(self, message: BaseMessage) -> object:
        """Give a message to the calling thread or task, and return its key in `handling`."""
        caller = self._unacked[message._lease.receipt] = self.caller()
        self.handling[caller] = message
        return caller

    def handled_message(self) -> BaseMessage | None:
        """The caller's message, if the caller is a handler."""
        return self.handling.get(self.caller())

    def oldest(self) -> BaseMessage:
        """Return the oldest unsettled message of the calling thread or task, without its body."""
        receipt = self._oldest_of(self.caller())
        if receipt is None:
            raise ValueError("task_done() called too many times")
        delivery = Delivery(receipt.id, receipt.token, 0, b"", (), 0, 0)
        lease = Lease(receipt.queue, delivery, 0.0, receipt=receipt)
        return self._message_type(self.channel, lease, self._unacked)

    def _oldest_of(self, caller: object) -> Receipt | None:
        try:
            return next((one for one, by in self._unacked.items() if by is caller), None)
        except RuntimeError:  # another thread changed the table
            return next((one for one, by in list(self._unacked.items()) if by is caller), None)


def _error(receiver: Receiver, result: object) -> BaseException:
    if type(result) is Failure and result.code is Code.WOULD_BLOCK:
        return Empty(f"no message was available in the queue {receiver.key!r} in time")
    return unexpected(result)
