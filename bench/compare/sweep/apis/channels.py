# mypy: disable-error-code="import-untyped"
"""Channels. The receiver has a layer of its own, so each message passes through the servers."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import Any

from .base import WAIT_S, Api


def layer_for(urls: Sequence[str]) -> Any:
    if urls[0].startswith("redis:"):
        from channels_redis.core import RedisChannelLayer

        return RedisChannelLayer(hosts=urls)
    from .....clients.contrib.channels import ChannelLayer

    return ChannelLayer(hosts=urls, keys="")


class Channels(Api):
    async def open(self) -> Api:
        self._sender, self._receiver = layer_for(self.site.urls), layer_for(self.site.urls)
        self.stack.push_async_callback(self._sender.close_pools)
        self.stack.push_async_callback(self._receiver.close_pools)
        self._channel = await self._receiver.new_channel()
        return self

    def send(self, name: str, body: bytes) -> Any:
        return self._sender.send(self._channel, {"type": "note", "body": body})

    def publish(self, name: str, body: bytes) -> Any:
        return self._sender.group_send(name, {"type": "note", "body": body})

    async def subscribe(self, name: str, stack: AsyncExitStack) -> Any:
        async def receive() -> Any:
            async with asyncio.timeout(WAIT_S):
                return (await self._receiver.receive(self._channel))["body"]

        await self._receiver.group_add(name, self._channel)
        stack.push_async_callback(self._receiver.group_discard, name, self._channel)
        return receive
