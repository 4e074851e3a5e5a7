"""Redis through redis-py, blocking or async.

A queue is a stream with a consumer group. Its delayed jobs are in a hash, and their times in a
sorted set. Redis has no message groups, shared locks or semaphores, so it does the simpler work of
a plain stream or lock.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Any

import redis.asyncio

from .base import WAIT_S, Api, Awaited, result_of

GROUP = "workers"

# These scripts take the keys of `job_keys`.
PUT_DELAYED = """
for n = 2, #ARGV, 2 do
    if redis.call('HSETNX', KEYS[2], ARGV[n], ARGV[n + 1]) == 1 then
        redis.call('ZADD', KEYS[3], ARGV[1], ARGV[n])
    end
end"""
FIND = "return {redis.call('HGET', KEYS[2], ARGV[1]), redis.call('ZSCORE', KEYS[3], ARGV[1])}"
CANCEL = "redis.call('HDEL', KEYS[2], ARGV[1]) return redis.call('ZREM', KEYS[3], ARGV[1])"
RESCHEDULE = "return redis.call('ZADD', KEYS[3], 'XX', 'CH', ARGV[2], ARGV[1])"
MOVE_DUE = """
for _, key in ipairs(redis.call('ZRANGEBYSCORE', KEYS[3], 0, ARGV[1], 'LIMIT', 0, 1000)) do
    redis.call('XADD', KEYS[1], '*', 'body', redis.call('HGET', KEYS[2], key))
    redis.call('HDEL', KEYS[2], key)
    redis.call('ZREM', KEYS[3], key)
end"""

CAS = """
if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('SET', KEYS[1], ARGV[2]) end"""


def job_keys(name: str) -> tuple[str, str, str]:
    """The keys of a queue's stream, hash and sorted set."""
    return name, f"{name}:jobs", f"{name}:due"


class Redis(Api):
    async def open(self) -> Api:
        self.client = self._connect(self.stack)
        self.redis = Awaited(self.client)
        return self

    def _connect(self, stack: AsyncExitStack) -> Any:
        if not self.is_async:
            return stack.enter_context(redis.Redis.from_url(self.site.url))
        client = redis.asyncio.Redis.from_url(self.site.url)
        stack.push_async_callback(client.aclose)
        return client

    def __getattr__(self, name: str) -> Any:
        """redis-py's `get`, `set`, `delete`, `incr` and `publish` are those of the features."""
        return getattr(vars(self)["client"], name)

    async def update(self, key: str, value: bytes) -> Any:
        return await self.redis.eval(CAS, 1, key, await self.redis.get(key), value)

    async def get_many(self, keys: list[str]) -> dict[str, bytes]:
        return dict(zip(keys, await self.redis.mget(keys), strict=True))

    def set_many(self, values: dict[str, bytes]) -> Any:
        return self.client.mset(values)

    def delete_many(self, keys: list[str]) -> Any:
        return self.client.delete(*keys)

    def memoized(self, function: Callable[[str], bytes]) -> Any:
        """It takes no lock, so several callers could compute one result."""

        async def call(key: str) -> Any:
            if (value := await self.redis.get(key)) is None:
                await self.redis.set(key, value := function(key), ex=WAIT_S)
            return value

        return call

    def lock(self, name: str, kind: str) -> Any:
        return self.client.lock(name, timeout=WAIT_S)

    async def first_lock(self, name: str) -> Any:
        async with AsyncExitStack() as stack:
            lock = Awaited(self._connect(stack).lock(name, timeout=WAIT_S))
            acquired = await lock.acquire()
            await lock.release()
            return acquired

    def _script(self, script: str, name: str, *arguments: Any) -> Any:
        return self.redis.eval(script, 3, *job_keys(name), *arguments)

    def create_queue(self, name: str) -> Any:
        return self.client.xgroup_create(name, GROUP, mkstream=True)

    def put(self, name: str, body: bytes, delay: float = 0, key: str | None = None) -> Any:
        if not delay:
            return self.client.xadd(name, {"body": body})
        due = time.time() + delay
        return self._script(PUT_DELAYED, name, due, key or secrets.token_hex(8), body)

    def put_many(
        self, name: str, bodies: list[bytes], delay: float = 0, group: str | None = None
    ) -> Any:
        if delay:
            jobs = [field for body in bodies for field in (secrets.token_hex(8), body)]
            return self._script(PUT_DELAYED, name, time.time() + delay, *jobs)
        pipeline = self.client.pipeline(transaction=False)
        for body in bodies:
            pipeline.xadd(name, {"body": body})
        return pipeline.execute()

    async def _take(self, name: str, most: int) -> list[bytes]:
        streams = await self.redis.xreadgroup(GROUP, "one", {name: ">"}, count=most)
        messages = dict(streams[0][1]) if streams else {}
        if messages:
            await self.redis.xack(name, GROUP, *messages)
        return [fields[b"body"] for fields in messages.values()]

    async def take(self, name: str) -> bytes:
        [body] = await self._take(name, 1)
        return body

    async def consume(self, name: str, count: int, most: int) -> list[bytes]:
        bodies: list[bytes] = []
        deadline = time.monotonic() + WAIT_S
        while len(bodies) < count and time.monotonic() < deadline:
            if taken := await self._take(name, most):
                bodies += taken
            else:
                await self._script(MOVE_DUE, name, time.time())
        return bodies

    async def find(self, name: str, key: str) -> Any:
        return (await self._script(FIND, name, key))[0]

    def cancel(self, name: str, key: str) -> Any:
        return self._script(CANCEL, name, key)

    def put_group(self, name: str, group: str, bodies: list[bytes]) -> Any:
        """Each tenant has a list, and a sorted set has their lengths."""
        pipeline = self.client.pipeline().rpush(group, *bodies)
        return pipeline.zincrby(f"{name}:groups", len(bodies), group).execute()

    async def cancel_group(self, name: str, group: str) -> Any:
        pipeline = self.client.pipeline().llen(group).delete(group).zrem(f"{name}:groups", group)
        return (await result_of(pipeline.execute()))[0]

    async def largest_groups(self, name: str, count: int) -> list[str]:
        return [one.decode() for one in await self.redis.zrevrange(f"{name}:groups", 0, count - 1)]

    def reschedule(self, name: str, key: str, delay: float) -> Any:
        return self._script(RESCHEDULE, name, key, time.time() + delay)

    async def delete_queue(self, name: str) -> int:
        stream, _, due = job_keys(name)
        [group] = await self.redis.xinfo_groups(stream)
        unread = await self.redis.xrange(stream, b"(" + group["last-delivered-id"])
        held: int = len(unread) + group["pending"] + await self.redis.zcard(due)
        await self.redis.delete(*job_keys(name))
        return held

    async def subscribe(self, name: str, stack: AsyncExitStack) -> Any:
        async def receive() -> Any:
            return (await result_of(messages.get_message(timeout=WAIT_S)))["data"]

        messages = self._connect(stack).pubsub()
        await result_of(messages.subscribe(name))
        await receive()  # the confirmation
        return receive
