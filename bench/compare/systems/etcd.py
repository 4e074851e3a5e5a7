"""Three etcd members, through gRPC (aetcd) to the leader. Reads are linearizable."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial, partialmethod
from types import SimpleNamespace
from typing import Any

import aiohttp

from ....nodes.ports import find_free
from .. import workloads as w
from ..etcd_client import acquire_and_release, client_for
from .base import HOST, System, version_of

TRANSACTION_MAX = 128


class Etcd(System):
    durability = "3 members, fsync on a majority before each response"

    async def start(self) -> None:
        self.version = version_of("etcd")
        ports = find_free(6)
        urls = [f"http://{HOST}:{port}" for port in ports]
        members = ",".join(f"m{n}={url}" for n, url in enumerate(urls[3:]))
        for n, (url, peer) in enumerate(zip(urls[:3], urls[3:], strict=True)):
            self.spawn(
                f"etcd --name m{n} --initial-cluster {members}"
                f" --listen-client-urls {url} --advertise-client-urls {url}"
                f" --listen-peer-urls {peer} --initial-advertise-peer-urls {peer}"
            )
        await self.wait_until_ready(partial(self._find_leader, ports[:3]))
        async with self._client() as client:
            puts = [client.transactions.put(key.encode(), w.VALUE) for key in w.KEYS]
            for first in range(0, len(puts), TRANSACTION_MAX):
                await client.transaction([], puts[first : first + TRANSACTION_MAX], [])

    async def _find_leader(self, ports: list[int]) -> None:
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(5)) as session:
            for port in ports:
                async with session.get(f"http://{HOST}:{port}/metrics") as response:
                    if "\netcd_server_is_leader 1" in await response.text():
                        self.port = port
                        return
        raise RuntimeError("no member is the leader")

    def urls(self) -> list[str]:
        return [f"etcd://{HOST}:{self.port}"]

    def _client(self) -> Any:
        return client_for(self.urls()[0])

    @asynccontextmanager
    async def async_cache(self, volatile: bool) -> AsyncIterator[Any]:
        def get_many(keys: list[str]) -> Any:
            return client.transaction([], [client.transactions.get(k.encode()) for k in keys], [])

        async with self._client() as client:
            yield SimpleNamespace(
                get=lambda key: client.get(key.encode()),
                get_many=get_many,
                set=lambda key, value: client.put(key.encode(), value),
            )

    async def lock(self, seconds: float, tasks: int = 1) -> float:
        async with self._client() as client:
            lease = await client.lease(round(seconds + w.WAIT_S))
            once = partial(acquire_and_release, client, lease=lease)
            return await w.task_rate([partial(once, b"lock%d" % n) for n in range(tasks)], seconds)

    lock_tasks = partialmethod(lock, tasks=w.LOCK_TASKS)
