"""Redis or Redis Cluster as the external store.

Tasks run as Lua scripts on one partition's hash slot, so they are atomic and fenced. Retries are
left to the caller. A write that fails without a response may still take effect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from hashlib import sha1
from typing import Any
from urllib.parse import urlsplit, urlunsplit

from redis.asyncio import Redis
from redis.asyncio.cluster import RedisCluster
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import (
    BusyLoadingError,
    NoScriptError,
    RedisClusterException,
    RedisError,
    ResponseError,
)
from redis.exceptions import ConnectionError as NotConnected

from ...protocols.errors import Code
from ...protocols.mesi.store import (
    WIPED_MAX,
    Fenced,
    Keep,
    Kept,
    Load,
    Loaded,
    Outcome,
    RaiseFence,
    Save,
    Scan,
    Scanned,
    Stored,
    Tallied,
    Tally,
    Task,
    Wipe,
    Wiped,
)
from ...protocols.plugin import Failure, GroupId
from ..monitoring import logs
from . import scripts
from .memory import FENCED_OUT, TOMBSTONE_S

SOCKET_S = 1.0
"""Connect and read timeout."""

CONNECTIONS_MAX = 64
TOMBSTONE_MS = round(TOMBSTONE_S * 1000)


class _Refused(Exception):
    """A script did nothing; `outcome` says why."""

    def __init__(self, outcome: Outcome | Failure) -> None:
        super().__init__(outcome)
        self.outcome = outcome


class RedisStore:
    """`urls` name one Redis or some nodes of a Redis Cluster; the kind is detected.

    `cluster` returns the coterie cluster id that prefixes all keys. `draw` returns a random
    identifier.
    """

    def __init__(
        self, urls: tuple[str, ...], cluster: Callable[[], int], draw: Callable[[], str]
    ) -> None:
        self._urls = urls
        self._cluster = cluster
        self._draw = draw
        self._client: Redis | RedisCluster | None = None
        self._connecting = asyncio.Lock()
        self._failed = ""

    async def carry_out(self, group: GroupId, task: Task) -> Outcome | Failure:
        try:
            return await self._carry_out(_Partition(self._cluster(), group), task)
        except _Refused as refused:
            return refused.outcome
        except (ResponseError, BusyLoadingError) as error:
            return self._failure(Code.NO_STORE, f"the store refuses: {error}")
        except (RedisError, RedisClusterException, OSError) as error:
            writes = isinstance(task, Save | Wipe)
            code = Code.STORE_UNSURE if writes and self._client is not None else Code.NO_STORE
            return self._failure(
                code, f"the store does not answer: {error or type(error).__name__}"
            )

    async def close(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            await client.aclose()

    def status(self) -> dict[str, Any]:
        kind = "cluster" if isinstance(self._client, RedisCluster) else "redis"
        return {
            "url": ",".join(without_password(url) for url in self._urls),
            "kind": kind if self._client is not None else "",
            "failure": self._failed,
        }

    def _failure(self, code: Code, text: str) -> Failure:
        if text != self._failed:
            self._failed = text
            logs.log(logs.warning, "store", reason=text)
        return Failure(code, text)

    async def _carry_out(self, at: _Partition, task: Task) -> Outcome:
        if type(task) is RaiseFence:
            run, empty = await self._run(
                _RAISE,
                [at.fence, at.layout],
                [number(task.token), self._draw(), scripts.LAYOUT_VERSION],
            )
            return Fenced(run, empty == 1)
        if type(task) is Load:
            keys = [at.fence, *(at.value(*name) for name in task.names)]
            run, *found = await self._run(_LOAD, keys, [number(task.token)])
            return Loaded(run, tuple(map(decode_row, found[::2], found[1::2])))
        if type(task) is Save:
            return await self._save(at, task)
        if type(task) is Tally:
            run, count = await self._run(_TALLY, [at.fence, *at.sets(task.cache)], [""])
            return Tallied(run, count, 0)
        if type(task) is Scan:
            run, keys = await self._scan(at, "", task.cache, task.after, task.count)
            return Scanned(run, tuple(keys[: task.count]), len(keys) > task.count)
        assert type(task) is Wipe
        return await self._wipe(at, task)

    async def _save(self, at: _Partition, save: Save) -> Outcome:
        keys, arguments = [at.fence], [number(save.token)]
        for row in save.rows:
            keys += [at.value(row.cache, row.key), *at.sets(row.cache)]
            arguments += save_arguments(row)
        (run,) = await self._run(_SAVE, keys, arguments)
        return Stored(run)

    async def _scan(
        self, at: _Partition, token: str, cache: str, after: str, count: int
    ) -> tuple[str, list[str]]:
        """Return up to `count` + 1 keys."""
        begin = f"({after}" if after else "-"
        run, *keys = await self._run(_SCAN, [at.fence, *at.sets(cache)], [token, begin, str(count)])
        return run, [key.decode() for key in keys]

    async def _wipe(self, at: _Partition, wipe: Wipe) -> Outcome:
        """Delete one batch only, so that Redis is not blocked."""
        token = number(wipe.token)
        run, keys = await self._scan(at, token, wipe.cache, wipe.after, WIPED_MAX)
        values = [at.value(wipe.cache, key) for key in keys]
        arguments = [token, number(wipe.up_to), str(TOMBSTONE_MS), *keys]
        run, count = await self._run(_WIPE, [at.fence, *at.sets(wipe.cache), *values], arguments)
        return Wiped(run, count, keys[-1] if len(keys) > WIPED_MAX else "")

    # Connection

    async def _run(self, script: _Script, keys: list[Any], arguments: list[Any]) -> Any:
        """Run a script and return the store's identity and the results. Raises `_Refused`."""
        client = self._client or await self._connect()
        try:
            answer = await client.evalsha(script.sha, len(keys), *keys, *arguments)
        except NoScriptError:
            answer = await client.eval(script.source, len(keys), *keys, *arguments)
        self._failed = ""
        if answer[0] == b"fenced":
            raise _Refused(FENCED_OUT)
        if answer[0] == b"empty":
            raise _Refused(Fenced("", True))
        return [answer[1].decode(), *answer[2:]]

    async def _connect(self) -> Redis | RedisCluster:
        async with self._connecting:
            if self._client is None:
                self._client = await self._first_that_answers()
            return self._client

    async def _first_that_answers(self) -> Redis | RedisCluster:
        failure: Exception = NotConnected("no URL")
        for url in self._urls:
            # Rotate first, so that after a timeout the next attempt tries another URL.
            self._urls = (*self._urls[1:], self._urls[0])
            single = Redis.from_url(url, max_connections=CONNECTIONS_MAX, **_options())
            kept_open = False
            try:
                about = await single.info()
                if about.get("cluster_enabled"):
                    clustered = RedisCluster.from_url(url, **_options())
                    return await clustered.initialize()
                warn_of_eviction(about)
                kept_open = True
                return single
            except (RedisError, RedisClusterException, OSError) as error:
                failure = error
            finally:
                if not kept_open:
                    await single.aclose()
        raise failure


class _Script:
    def __init__(self, source: str) -> None:
        self.source = source
        self.sha = sha1(source.encode(), usedforsecurity=False).hexdigest()


_RAISE, _LOAD, _SAVE = map(_Script, (scripts.RAISE, scripts.LOAD, scripts.SAVE))
_TALLY, _SCAN, _WIPE = map(_Script, (scripts.TALLY, scripts.SCAN, scripts.WIPE))


class _Partition:
    """The names of one partition's keys."""

    def __init__(self, cluster: int, group: GroupId) -> None:
        self._prefix = f"coterie:{cluster:016x}:{{{group}}}"
        self.fence = f"{self._prefix}:fence"
        self.layout = f"{self._prefix}:layout"

    def value(self, cache: str, key: str) -> str:
        return f"{self._prefix}:v:{cache}\0{key}"

    def sets(self, cache: str) -> tuple[str, str]:
        """Return the names of a cache's key index and expiry index."""
        return f"{self._prefix}:k:{cache}", f"{self._prefix}:x:{cache}"


def _options() -> dict[str, Any]:
    return {
        "socket_timeout": SOCKET_S,
        "socket_connect_timeout": SOCKET_S,
        "retry": Retry(NoBackoff(), 0),
        "protocol": 2,
    }


def number(value: int) -> str:
    """Zero-pad a token or version, because the scripts compare them as text."""
    return f"{value:0{scripts.VERSION_DIGITS}d}"


def save_arguments(row: Keep) -> list[Any]:
    if row.value is None:
        return [row.key, number(row.version), "-", b"", TOMBSTONE_MS]
    life_ms = max(1, row.ttl_us // 1000) if row.ttl_us > 0 else row.ttl_us
    return [row.key, number(row.version), "=", row.value, life_ms]


def decode_row(found: bytes | None, left_ms: int) -> Kept | None:
    """Decode the results of `GET` and `PTTL`."""
    end = scripts.VERSION_DIGITS
    if found is None or found[end : end + 1] != b"=":
        return None
    return Kept(int(found[:end]), found[end + 1 :], left_ms * 1000 if left_ms >= 0 else -1)


def warn_of_eviction(about: dict[str, Any]) -> None:
    """Eviction in Redis breaks coherence: it changes a value without an invalidation."""
    policy = about.get("maxmemory_policy", "noeviction")
    if about.get("maxmemory") and policy != "noeviction":
        text = f"maxmemory-policy is {policy}: reads may miss what was written; set noeviction"
        logs.log(logs.warning, "store", reason=text)


def without_password(url: str) -> str:
    """Remove the user and password for display."""
    parts = urlsplit(url)
    return urlunsplit(parts._replace(netloc=parts.netloc.rpartition("@")[2]))
