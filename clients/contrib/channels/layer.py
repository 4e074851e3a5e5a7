"""The channel layer's interface.

Its methods may be awaited on any event loop, such as the one that `async_to_sync` makes for each
call. They run on the loop of the process's one client, which has a thread of its own.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, TypeVar, cast

from channels.exceptions import ChannelFull  # type: ignore[import-untyped]
from channels.layers import BaseChannelLayer  # type: ignore[import-untyped]

from ...aio import AsyncClient
from ...arguments import check_name, check_seconds
from ...config.key_files import KeyPath
from ...errors import CLOSED, CoterieError
from ...runtime import forks
from ...runtime.handle import Handle
from .._shared.connection import open_connection
from .mailboxes import Mailboxes
from .named import NamedChannels
from .options import parse_hosts
from .process import Process, owner_of
from .serializer import Serializer

T = TypeVar("T")

PREFIX_BYTES_MAX = 128
"""Leaves room in a name for a channel or group."""


class ChannelLayer(BaseChannelLayer):  # type: ignore[misc]
    """A channel layer with the `groups` and `flush` extensions. It takes the options of
    channels_redis, and the client's `keys` and `timeout`."""

    extensions = ("groups", "flush")

    def __init__(
        self,
        hosts: str | Sequence[Any] | None = None,
        prefix: str = "asgi",
        expiry: float = 60,
        group_expiry: float = 86_400,
        capacity: int = 100,
        channel_capacity: Mapping[Any, int] | None = None,
        symmetric_encryption_keys: Sequence[str | bytes] | None = None,
        random_prefix_length: int = 0,
        serializer_format: str = "msgpack",
        keys: KeyPath | None = None,
        timeout: float | None = None,
    ) -> None:
        if symmetric_encryption_keys:
            raise ValueError(
                "symmetric_encryption_keys is not supported; remove it, and give the cluster keys "
                "to encrypt its connections"
            )
        if min([capacity, *(channel_capacity or {}).values()]) < 1:
            raise ValueError("capacity and channel_capacity must be at least 1")
        super().__init__(expiry=_duration("expiry", expiry), capacity=capacity)
        self.channel_capacity = self.compile_capacities(channel_capacity or {})
        self.group_expiry = _duration("group_expiry", group_expiry)
        endpoints, namespace, options = parse_hosts(hosts)
        self.prefix = namespace + prefix or "_"  # a name cannot be empty
        check_name(self.prefix, "prefix")
        if len(self.prefix.encode()) > PREFIX_BYTES_MAX:
            raise ValueError(f"prefix has more than {PREFIX_BYTES_MAX} bytes; shorten it")
        self._serializer = Serializer(serializer_format)
        given = {"keys": keys, "timeout": timeout}
        options |= {name: value for name, value in given.items() if value is not None}
        self._channel = open_connection(endpoints, options).client._channel
        self.after_fork()
        forks.register(self)

    def after_fork(self) -> None:
        """A child has none of its parent's channels."""
        if hasattr(self, "_process"):
            forks.inherited.append(vars(self).copy())
        client = AsyncClient.__new__(AsyncClient)
        client.__setstate__(cast(Handle, self._channel.driver))  # for use on the client's own loop
        self._mailboxes = Mailboxes(self.expiry, self.get_capacity)
        self._process = Process(
            self._channel.driver, self.prefix, self._mailboxes, self.group_expiry
        )
        self._named = NamedChannels(
            client=client,
            prefix=self.prefix,
            expiry_s=self.expiry,
            group_expiry_s=self.group_expiry,
            capacity_of=self.get_capacity,
            deliver=self._process.deliver,
        )

    @property
    def client_prefix(self) -> str:
        """The part of `new_channel`'s names that identifies this process."""
        forks.check()
        return self._process.id

    async def _run(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        loop = self._channel.attach()
        assert isinstance(loop, asyncio.AbstractEventLoop)

        async def run() -> T:
            self._channel.driver.attach()
            return await work()

        future = asyncio.run_coroutine_threadsafe(run(), loop)
        try:
            return await asyncio.wrap_future(future)
        except asyncio.CancelledError:
            if self._channel.closed:
                raise CoterieError(CLOSED) from None
            raise

    def serialize(self, message: Any) -> bytes:
        """Encode a message. Raises `MessageTooLarge`."""
        return self._serializer.dumps(message)

    def deserialize(self, data: bytes) -> Any:
        return self._serializer.loads(data)

    async def new_channel(self, prefix: str = "specific") -> str:
        """Return the name of a new channel that only this process can receive from."""
        name = f"{prefix}.{self.client_prefix}!{secrets.token_hex(16)}"
        if not self._process.is_listening:
            await self._run(self._process.listen)
        return name

    async def send(self, channel: str, message: Mapping[str, Any]) -> None:
        """Send a message to a channel. Raises `ChannelFull`."""
        self.require_valid_channel_name(channel)
        data = self.serialize(message)
        if "!" in channel:
            sent = await self._run(lambda: self._process.request("send", channel, "", data))
        else:
            sent = await self._run(lambda: self._named.send(channel, data))
        if not sent:
            raise ChannelFull(f"{channel} has reached its capacity; is anything receiving from it?")

    async def receive(self, channel: str) -> Any:
        """Wait for a channel's next message, also through an outage."""
        self.require_valid_channel_name(channel)
        own = self.client_prefix
        if "!" in channel:
            if owner_of(channel) != own:  # the type that channels_redis raises
                raise AssertionError(f"{channel} is not from new_channel() in this process")
            return self.deserialize(await self._mailboxes.get(channel))

        async def fetch() -> None:
            if channel not in self._mailboxes:  # An earlier fetch may have just ended.
                await self._named.fetch(channel)

        # By way of a mailbox, which keeps the message if this call is cancelled just then.
        while (data := self._mailboxes.take(channel)) is None:
            await self._run(fetch)
        return self.deserialize(data)

    async def group_add(self, group: str, channel: str) -> None:
        """Add a channel to a group for `group_expiry` seconds."""
        await self._set_member(group, channel, True)

    async def group_discard(self, group: str, channel: str) -> None:
        """Remove a channel from a group, if it is a member."""
        await self._set_member(group, channel, False)

    async def _set_member(self, group: str, channel: str, is_member: bool) -> None:
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        if "!" not in channel:
            await self._run(lambda: self._named.set_member(group, channel, is_member))
        elif is_member:
            await self._run(lambda: self._process.request("add", channel, group, b""))
        else:
            await self._run(lambda: self._process.request("discard", channel, group, b""))

    async def group_send(self, group: str, message: Mapping[str, Any]) -> None:
        """Send a message to each of a group's channels that is not full."""
        self.require_valid_group_name(group)
        data = self.serialize(message)

        async def send() -> None:
            published = self._process.group_send(group, data)
            await asyncio.gather(published, self._named.group_send(group, data))

        await self._run(send)

    async def flush(self) -> None:
        """Delete all messages and groups under this layer's prefix, in every process."""

        async def flush() -> None:
            await asyncio.gather(self._process.flush(), self._named.flush())

        await self._run(flush)

    async def close_pools(self) -> None:
        """For programs written for channels_redis. No connection belongs to the caller's loop."""


def _duration(option: str, value: float) -> float:
    seconds = check_seconds(option, value)
    if not seconds:
        raise ValueError(f"{option} must be above 0 seconds")
    return seconds
