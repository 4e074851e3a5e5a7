"""Receives messages for one queue object and tracks the unsettled ones for `task_done`."""

from __future__ import annotations

import contextlib
from typing import Any

from ...protocols.errors import Code
from ...protocols.plugin import Failure
from ..codecs import Loads
from ..core.queues.records import Lease, Receiver
from ..errors import Empty, unexpected
from ..runtime.channel import Channel
from ..runtime.threads import current_caller
from .message import AsyncMessage, BaseMessage

UNACKED_MAX = 10_000
"""Unsettled messages that `task_done` remembers per queue object."""


class Inbox:
    """Turns leases into messages of `message_type`."""

    def __init__(
        self, channel: Channel, message_type: type[BaseMessage], loads: Loads | None = None
    ) -> None:
        self._loads = loads
        self.channel = channel
        self._message_type = message_type
        self._caller = channel.caller if message_type is AsyncMessage else current_caller
        self._unacked: dict[BaseMessage, object] = {}

    async def receive(self, receiver: Receiver) -> list[Any]:
        """Wait for messages. Raises `Empty`. If interrupted, it leaves nothing leased."""
        result = await self.channel.request(receiver, True)
        try:
            if type(result) is list:
                return self.add(result)
            if type(result) is Failure and result.code is Code.WOULD_BLOCK:
                raise Empty(
                    self.channel.driver.disk_full
                    or f"no message was available in the queue {receiver.key!r} in time"
                )
            raise unexpected(result)
        except BaseException:
            self.channel.cancel(receiver)
            raise

    def add(self, leases: list[Lease]) -> list[BaseMessage]:
        messages: list[BaseMessage] = []
        unacked = self._unacked
        try:
            caller = self._caller()
            for lease in leases:
                message = self._message_type(self.channel, lease, unacked, self._loads)
                messages.append(message)
                unacked[message] = caller
            while len(unacked) > UNACKED_MAX:
                with contextlib.suppress(KeyError, RuntimeError):  # raced with another thread
                    del unacked[next(iter(unacked))]
        except BaseException:
            for message in messages:
                unacked.pop(message, None)
            raise
        return messages

    def oldest(self) -> BaseMessage:
        """Return the oldest unsettled message of the calling thread or task."""
        caller = self._caller()
        for message, receiver in list(self._unacked.items()):
            if receiver is caller:
                return message
        raise ValueError("task_done() called too many times")
