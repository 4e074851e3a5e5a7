"""One process's channels and their group memberships, on the client's loop.

The process subscribes to a topic of its own, and to one for each group that has a member here. So
a `group_send` is one publish, and the cluster has no membership that could outlive a process.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import itertools
import logging
import secrets
from collections.abc import Coroutine
from typing import Any, Literal

import msgspec

from ....bus.timers import Timer, call_later
from ...core.records import remember
from ...errors import CoterieError
from ...runtime.clock import now
from ...runtime.driver import Driver
from .mailboxes import Mailboxes
from .topics import OrderedTopics

REPLY_S = 0.5
"""How long a request to another process waits for its reply. That process may have just died, and
the cluster lists it for some seconds more. So later requests do not wait that long again, until it
has been heard from."""

SILENT_MAX = 1_024
"""Processes whose silence is remembered."""

MEMBERSHIP_ATTEMPTS = 4
"""Unlike a message, a change to a group may be repeated. These outlast a failover."""

RESUBSCRIBE_S = 1.0
SWEEP_S = 10.0

logger = logging.getLogger("coterie.channels")


class Envelope(msgspec.Struct, array_like=True):
    """What processes publish. A request has a `number`, which its reply repeats."""

    kind: Literal["send", "add", "discard", "done", "full", "group", "flush"]
    sender: str
    number: int = 0
    channel: str = ""
    group: str = ""
    data: bytes = b""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Envelope).decode


def owner_of(channel: str) -> str:
    """The id of the process that receives a channel with a `!`."""
    return channel.partition("!")[0].rpartition(".")[2]


class Process:
    def __init__(
        self, driver: Driver, prefix: str, mailboxes: Mailboxes, group_expiry_s: float
    ) -> None:
        self.id = secrets.token_hex(16)
        self.is_listening = False
        self._topics = OrderedTopics(driver, prefix, self._on_message)
        self._mailboxes = mailboxes
        self._group_expiry_s = group_expiry_s
        self._groups: dict[str, dict[str, float]] = {}
        """When each membership ends, the earliest first."""
        self._subscriptions: dict[str, tuple[asyncio.Task[None], asyncio.Future[object]]] = {}
        """By topic: the task that keeps it, and None or an error once it has subscribed."""
        self._numbers = itertools.count(1)
        self._replies: dict[int, asyncio.Future[str]] = {}
        self._silent: dict[str, int] = {}
        """By process, the most attempts that one request has made since its last message."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._sweep: Timer | None = None

    async def listen(self) -> None:
        """Become reachable by other processes."""
        await asyncio.gather(self._subscribe(f"process.{self.id}"), self._subscribe("all"))
        self.is_listening = True

    async def request(
        self, kind: Literal["send", "add", "discard"], channel: str, group: str, data: bytes
    ) -> bool:
        """Have a channel's process act on it. Return False if the channel is full."""
        request = Envelope(kind, self.id, next(self._numbers), channel, group, data)
        owner = owner_of(channel)
        if owner == self.id:
            return await self._run(request)
        await self._subscribe(f"process.{self.id}")
        reply = self._replies[request.number] = asyncio.get_running_loop().create_future()
        attempts = 1 if kind == "send" else MEMBERSHIP_ATTEMPTS
        try:
            for attempt in range(1, attempts + 1):
                is_listed = await self._publish(f"process.{owner}", request)
                if not is_listed or self._silent.get(owner, 0) >= attempts:
                    break
                await asyncio.wait([reply], timeout=REPLY_S)
                if reply.done():
                    break
                remember(self._silent, owner, max(attempt, self._silent.get(owner, 0)), SILENT_MAX)
        finally:
            del self._replies[request.number]
        return not reply.done() or reply.result() != "full"

    async def _run(self, request: Envelope) -> bool:
        if request.kind == "send":
            return self.deliver(request.channel, request.data)
        if request.kind == "add":
            await self._add(request.group, request.channel)
        else:
            self._discard(request.group, request.channel)
        return True

    def deliver(self, channel: str, data: bytes) -> bool:
        self._sweep_later()
        return not self._mailboxes.put((channel,), data)

    # Groups

    async def group_send(self, group: str, data: bytes) -> None:
        await self._publish(f"group.{group}", Envelope("group", self.id, group=group, data=data))
        self._fan_out(group, data)  # now, so that a later `send` cannot overtake it

    def _fan_out(self, group: str, data: bytes) -> None:
        self._expire(group)
        if members := self._groups.get(group):
            self._sweep_later()
            if full := self._mailboxes.put(members, data):
                logger.info("group %s: %d of %d channels here are full", group, full, len(members))

    async def _add(self, group: str, channel: str) -> None:
        members = self._groups.setdefault(group, {})
        members.pop(channel, None)
        members[channel] = now() + self._group_expiry_s
        self._sweep_later()
        try:
            await self._subscribe(f"group.{group}")
        except CoterieError:
            self._discard(group, channel)
            raise

    def _discard(self, group: str, channel: str) -> None:
        members = self._groups.get(group, {})
        if members.pop(channel, None) is not None and not members:
            del self._groups[group]
            self._unsubscribe(f"group.{group}")

    def _expire(self, group: str) -> None:
        moment = now()
        members = self._groups.get(group, {})
        for channel in list(itertools.takewhile(lambda one: members[one] <= moment, members)):
            self._discard(group, channel)

    def _sweep_later(self) -> None:
        if self._sweep is None:
            loop = asyncio.get_running_loop()
            self._sweep = contextvars.Context().run(call_later, loop, SWEEP_S, self._on_sweep)

    def _on_sweep(self) -> None:
        """Free what belonged to consumers that have gone."""
        self._sweep = None
        self._mailboxes.expire()
        for group in list(self._groups):
            self._expire(group)
        if self._groups or self._mailboxes:
            self._sweep_later()

    async def flush(self) -> None:
        self._clear()
        await self._publish("all", Envelope("flush", self.id))

    def _clear(self) -> None:
        self._mailboxes.clear()
        for group in self._groups:
            self._unsubscribe(f"group.{group}")
        self._groups.clear()

    # Topics

    async def _publish(self, topic: str, envelope: Envelope) -> int:
        return await self._topics.publish(topic, _encode(envelope))

    async def _subscribe(self, topic: str) -> None:
        if topic not in self._subscriptions:
            outcome = asyncio.get_running_loop().create_future()
            self._subscriptions[topic] = (
                self._spawn(self._stay_subscribed(topic, outcome)),
                outcome,
            )
        error = await asyncio.shield(self._subscriptions[topic][1])
        if isinstance(error, BaseException):
            raise error

    def _unsubscribe(self, topic: str) -> None:
        if topic in self._subscriptions:
            task, outcome = self._subscriptions.pop(topic)
            task.cancel()
            if not outcome.done():
                outcome.set_result(None)

    async def _stay_subscribed(self, topic: str, outcome: asyncio.Future[object]) -> None:
        while True:
            try:
                async with self._topics.subscribe(topic) as subscription:
                    if not outcome.done():
                        outcome.set_result(None)
                    await anext(subscription, None)
                return  # The client has closed.
            except CoterieError as error:
                if not outcome.done():
                    del self._subscriptions[topic]
                    outcome.set_result(error)
                    return
                logger.warning("cannot receive from %s, and will retry: %s", topic, error)
            await asyncio.sleep(RESUBSCRIBE_S)

    def _on_message(self, body: bytes) -> None:
        try:
            envelope = _decode(body)
        except msgspec.DecodeError as error:
            logger.warning("ignored a message that is not the layer's: %s", error)
            return
        if envelope.sender != self.id:
            self._on_envelope(envelope)

    def _on_envelope(self, envelope: Envelope) -> None:
        self._silent.pop(envelope.sender, None)
        if envelope.kind == "group":
            self._fan_out(envelope.group, envelope.data)
        elif envelope.kind == "flush":
            self._clear()
        elif envelope.kind in ("done", "full"):
            reply = self._replies.get(envelope.number)
            if reply is not None and not reply.done():
                reply.set_result(envelope.kind)
        else:
            self._spawn(self._serve(envelope))

    async def _serve(self, request: Envelope) -> None:
        try:
            reply = Envelope(
                "done" if await self._run(request) else "full", self.id, request.number
            )
        except CoterieError as error:
            logger.warning("cannot add %s to group %s: %s", request.channel, request.group, error)
            return
        with contextlib.suppress(CoterieError):  # The sender stops waiting.
            await self._publish(f"process.{request.sender}", reply)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """The task does not keep the context of the web request that happened to start it."""
        task = asyncio.create_task(work, context=contextvars.Context())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task
