"""The commands `coterie` and `redis-cli`. Each call starts a process, as a shell script does."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from contextlib import AsyncExitStack
from typing import Any

from msgspec import json

from . import redis
from .base import WAIT_S, Api
from .coterie import CACHE, Coterie


def output_of(*command: Any, **variables: str) -> bytes:
    words = [word if isinstance(word, bytes) else str(word) for word in command]
    run = subprocess.run(words, env=os.environ | variables, capture_output=True, timeout=WAIT_S)
    if run.returncode:
        raise RuntimeError(f"the command exited {run.returncode}: {run.stderr.decode().strip()}")
    return run.stdout.strip()


class Command(Api):
    """The subscriber of a topic is a Python client."""

    library: type[Api]

    async def open(self) -> Api:
        plain = await self.library(self.site, False, self.stack).open()
        self._plain: Any = plain
        return plain

    def subscribe(self, name: str, stack: AsyncExitStack) -> Any:
        return self._plain.subscribe(name, stack)


class CoterieCommand(Command):
    library = Coterie

    def _run(self, *words: Any) -> bytes:
        endpoints = ",".join(self.site.urls)
        return output_of(sys.executable, "-Pm", "coterie", *words, COTERIE_ENDPOINTS=endpoints)

    def get(self, key: str) -> bytes:
        return self._run("cache", "get", CACHE, key)

    def set(self, key: str, value: bytes) -> None:
        self._run("cache", "set", CACHE, key, value)

    def delete(self, key: str) -> None:
        self.delete_many([key])

    def delete_many(self, keys: list[str]) -> None:
        self._run("cache", "delete", CACHE, *keys)

    def first_lock(self, name: str) -> bytes:
        return self._run("lock", name, "--", "echo", "held")

    def put(self, name: str, body: bytes, delay: float = 0, key: str | None = None) -> None:
        self._run("queue", "put", name, body, "--delay", delay, *(["--key", key] if key else []))

    def put_many(self, name: str, bodies: list[bytes]) -> None:
        self._run("queue", "put", name, *bodies)

    def take(self, name: str) -> bytes:
        return self._run("queue", "get", name)

    def find(self, name: str, key: str) -> Any:
        return json.decode(self._run("queue", "find", name, "--key", key, "--json"))[
            "body"
        ].encode()

    def cancel(self, name: str, key: str) -> int:
        return int(self._run("queue", "cancel", name, "--key", key))

    def reschedule(self, name: str, key: str, delay: float) -> int:
        return int(self._run("queue", "reschedule", name, "--key", key, "--delay", delay))

    def publish(self, name: str, body: bytes) -> None:
        self._run("topic", "publish", name, body)


class RedisCommand(Command):
    library = redis.Redis

    def _run(self, *words: Any) -> bytes:
        return output_of("redis-cli", "-e", "-u", self.site.url, *words)

    def _script(self, script: str, name: str, *arguments: Any) -> bytes:
        return self._run("EVAL", script, 3, *redis.job_keys(name), *arguments)

    def get(self, key: str) -> bytes:
        return self._run("GET", key)

    def set(self, key: str, value: bytes) -> None:
        self._run("SET", key, value)

    def delete(self, key: str) -> None:
        self.delete_many([key])

    def delete_many(self, keys: list[str]) -> None:
        self._run("DEL", *keys)

    def first_lock(self, name: str) -> bytes:
        output = self._run("SET", name, "holder", "NX", "EX", WAIT_S) and output_of("echo", "held")
        self._run("DEL", name)
        return output

    def put(self, name: str, body: bytes, delay: float = 0, key: str | None = None) -> None:
        if delay:
            self._script(redis.PUT_DELAYED, name, time.time() + delay, key or time.time_ns(), body)
        else:
            self._run("XADD", name, "*", "body", body)

    def put_many(self, name: str, bodies: list[bytes]) -> None:
        script = "for _, body in ipairs(ARGV) do redis.call('XADD', KEYS[1], '*', 'body', body) end"
        self._script(script, name, *bodies)

    def take(self, name: str) -> bytes:
        read = self._run(
            "XREADGROUP", "GROUP", redis.GROUP, "one", "COUNT", 1, "STREAMS", name, ">"
        )
        _, number, _, body = read.split()
        self._run("XACK", name, redis.GROUP, number)
        return body

    def find(self, name: str, key: str) -> bytes:
        return self._script(redis.FIND, name, key).split()[0]

    def cancel(self, name: str, key: str) -> int:
        return int(self._script(redis.CANCEL, name, key))

    def reschedule(self, name: str, key: str, delay: float) -> int:
        return int(self._script(redis.RESCHEDULE, name, key, time.time() + delay))

    def publish(self, name: str, body: bytes) -> None:
        self._run("PUBLISH", name, body)
