"""Redis or Redis Cluster as the external store.

Tasks run as Lua scripts on one partition's hash slot, so they are atomic and fenced. Retries are
left to the caller. A write that fails without a response may still take effect.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable
from contextlib import nullcontext
from hashlib import sha1
from typing import Any

from redis.exceptions import (
    AuthenticationError,
    BusyLoadingError,
    NoScriptError,
    ReadOnlyError,
    ResponseError,
)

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
from ...protocols.plugin import CONTROL, Failure, GroupId
from ..monitoring import logs
from . import scripts
from .connector import ERRORS, Connector, NotConnected
from .memory import FENCED_OUT, FULL, TOMBSTONE_S
from .urls import display

CHECK_S = 1.0
"""Interval between health checks."""

REPORT_S = 3.0
"""A problem stays in the status this long after it was last seen."""

TOMBSTONE_MS = round(TOMBSTONE_S * 1000)


class _Refused(Exception):
    """A script did nothing; `outcome` says why."""

    def __init__(self, outcome: Outcome | Failure) -> None:
        super().__init__(outcome)
        self.outcome = outcome


class _Problem:
    """The latest problem of one kind. It ends by time, as other partitions may succeed."""

    def __init__(self) -> None:
        self._text = self._logged = ""
        self._until = self._quiet_until = 0.0

    def current(self) -> str:
        return self._text if time.monotonic() < self._until else ""

    def report(self, text: str) -> None:
        now = time.monotonic()
        if now >= self._until or (text != self._logged and now >= self._quiet_until):
            self._logged, self._quiet_until = text, now + REPORT_S
            logs.log(logs.warning, "store", reason=text)
        self._text, self._until = text, now + REPORT_S


class RedisStore:
    """`urls` name one Redis, its sentinels, or some nodes of a Redis Cluster.

    `cluster` returns the coterie cluster id that prefixes all keys. `draw` returns a random
    identifier.
    """

    def __init__(
        self, urls: tuple[str, ...], cluster: Callable[[], int], draw: Callable[[], str]
    ) -> None:
        self._urls = urls
        self._cluster = cluster
        self._draw = draw
        self._connector = Connector(urls)
        self._partitions: dict[GroupId, _Partition] = {}
        self._stamps = itertools.count()
        self._fault, self._full, self._warning = _Problem(), _Problem(), _Problem()
        self._monitor: asyncio.Task[None] | None = None

    def start_monitor(self, loop: asyncio.AbstractEventLoop) -> None:
        """Run `check` periodically until `close`."""
        self._monitor = loop.create_task(self._check_periodically())

    async def carry_out(self, group: GroupId, task: Task) -> Outcome | Failure:
        at = self._partitions.get(group)
        if at is None:
            at = self._partitions[group] = _Partition(self._cluster(), group)
        try:
            return await self._carry_out(at, task)
        except _Refused as refused:
            return refused.outcome
        except (NotConnected, ResponseError, BusyLoadingError, AuthenticationError) as error:
            return self._failure(Code.NO_STORE, error)
        except ERRORS as error:
            writes = isinstance(task, Save | Wipe)
            return self._failure(Code.STORE_UNSURE if writes else Code.NO_STORE, error)

    async def close(self) -> None:
        if self._monitor is not None:
            self._monitor.cancel()
            await asyncio.wait([self._monitor])
        await self._connector.close()

    def status(self) -> dict[str, Any]:
        fault, full = self._fault.current(), self._full.current()
        return {
            "url": ",".join(map(display, self._urls)),
            "kind": self._connector.kind,
            "up": bool(self._connector.kind) and not fault,
            "full": bool(full),
            "failure": fault or full,
            "warning": self._warning.current(),
        }

    # Health

    async def check(self) -> None:
        """Follow a failover, and examine each server that holds a partition this node has led."""
        try:
            await self._connector.follow_sentinels()
        except NotConnected as error:
            self._warning.report(f"{error}, so a failover would be missed")
        used = list(self._partitions.values()) or [_Partition(self._cluster(), CONTROL)]
        for at in used if self._connector.kind == "cluster" else used[:1]:
            refusal, policy = await self._evaluate(_CHECK, [at.fence], [])
            self._refusal(refusal)
            if policy not in (b"", b"noeviction"):
                self._warning.report(
                    f"maxmemory-policy is {policy.decode()}: reads may miss what was written; "
                    "set noeviction"
                )

    async def _check_periodically(self) -> None:
        while True:
            try:
                await self.check()
            except Exception as error:  # Whatever went wrong, monitoring must go on.
                self._failure(Code.NO_STORE, error)
            await asyncio.sleep(CHECK_S)

    def _failure(self, code: Code, error: Exception) -> Failure:
        text = f"the Redis store {_describe(error)}"
        self._fault.report(text)
        return Failure(code, text)

    def _refusal(self, reply: bytes) -> Failure | None:
        """Interpret the error, if any, that a script got for its trial write."""
        if b"OOM " in reply:
            self._full.report(FULL.text)
            return FULL
        return self._failure(Code.NO_STORE, ResponseError(reply.decode())) if reply else None

    # Tasks

    async def _carry_out(self, at: _Partition, task: Task) -> Outcome:
        if type(task) is RaiseFence:
            run, empty = await self._run(
                at,
                _RAISE,
                [at.fence, at.layout],
                [number(task.token), self._draw(), scripts.LAYOUT_VERSION],
            )
            return Fenced(run, empty == 1, at.refusal)
        if type(task) is Load:
            keys = [at.fence, *(at.value(*name) for name in task.names)]
            run, *found = await self._run(at, _LOAD, keys, [number(task.token)])
            return Loaded(run, tuple(map(decode_row, found[::2], found[1::2])), at.refusal)
        if type(task) is Save:
            return await self._save(at, task)
        if type(task) is Tally:
            run, count = await self._run(at, _TALLY, [at.fence, *at.sets(task.cache)], [""])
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
        (run,) = await self._run(at, _SAVE, keys, arguments)
        return Stored(run, at.refusal)

    async def _scan(
        self, at: _Partition, token: str, cache: str, after: str, count: int
    ) -> tuple[str, list[str]]:
        """Return up to `count` + 1 keys."""
        begin = f"({after}" if after else "-"
        run, *keys = await self._run(
            at, _SCAN, [at.fence, *at.sets(cache)], [token, begin, str(count)]
        )
        return run, [key.decode() for key in keys]

    async def _wipe(self, at: _Partition, wipe: Wipe) -> Outcome:
        """Delete one batch only, so that Redis is not blocked."""
        token = number(wipe.token)
        run, keys = await self._scan(at, token, wipe.cache, wipe.after, WIPED_MAX)
        values = [at.value(wipe.cache, key) for key in keys]
        arguments = [token, number(wipe.up_to), str(TOMBSTONE_MS), *keys]
        run, count = await self._run(
            at, _WIPE, [at.fence, *at.sets(wipe.cache), *values], arguments
        )
        return Wiped(run, count, keys[-1] if len(keys) > WIPED_MAX else "")

    async def _run(
        self, at: _Partition, script: _Script, keys: list[Any], arguments: list[Any]
    ) -> Any:
        """Run a script and return the store's identity and the results. Raises `_Refused`."""
        writes = script in (_RAISE, _SAVE, _WIPE)
        # A concurrent write could raise the stamp of a rolled-back server and hide the loss.
        async with at.writing if writes and at.needs_stamps else nullcontext():
            stamp = arguments[0] + number(next(self._stamps)) if writes else ""
            answer = await self._evaluate(
                script, [*keys, at.stamp], [*arguments, at.acknowledged, stamp]
            )
            if answer[0] == b"fenced":
                raise _Refused(FENCED_OUT)
            if answer[0] == b"empty":
                raise _Refused(Fenced("", True))
            at.acknowledged = stamp or at.acknowledged
        at.needs_stamps = answer[1].startswith(b"/")
        at.refusal = self._refusal(answer[2])
        return [answer[1].decode(), *answer[3:]]

    async def _evaluate(self, script: _Script, keys: list[Any], arguments: list[Any]) -> Any:
        client = await self._connector.client()
        try:
            try:
                return await client.evalsha(script.sha, len(keys), *keys, *arguments)
            except NoScriptError:
                return await client.eval(script.source, len(keys), *keys, *arguments)
        except ResponseError as error:
            if isinstance(error, ReadOnlyError) or "MASTER is down" in str(error):
                await self._connector.discard(client)  # A demoted primary keeps its connections.
            raise


class _Script:
    def __init__(self, source: str) -> None:
        self.source = source
        self.sha = sha1(source.encode(), usedforsecurity=False).hexdigest()


_RAISE, _LOAD, _SAVE = map(_Script, (scripts.RAISE, scripts.LOAD, scripts.SAVE))
_CHECK = _Script(scripts.CHECK)
_TALLY, _SCAN, _WIPE = map(_Script, (scripts.TALLY, scripts.SCAN, scripts.WIPE))


class _Partition:
    """The names of one partition's keys, and what the last responses said about it."""

    def __init__(self, cluster: int, group: GroupId) -> None:
        self._prefix = f"coterie:{cluster:016x}:{{{group}}}"
        self.fence = f"{self._prefix}:fence"
        self.layout = f"{self._prefix}:layout"
        self.stamp = f"{self._prefix}:stamp"
        self.acknowledged = ""
        self.needs_stamps = True
        self.writing = asyncio.Lock()
        self.refusal: Failure | None = None

    def value(self, cache: str, key: str) -> str:
        return f"{self._prefix}:v:{cache}\0{key}"

    def sets(self, cache: str) -> tuple[str, str]:
        """Return the names of a cache's key index and expiry index."""
        return f"{self._prefix}:k:{cache}", f"{self._prefix}:x:{cache}"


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


def _describe(error: BaseException) -> str:
    # Redis quotes the arguments of an unknown command, which may be a password or a value.
    text = str(error).partition(", with args")[0].rstrip(". ")
    if isinstance(error, NotConnected):
        if error.__cause__ is None:
            return f"cannot be used: {text}"
        return _describe(error.__cause__) + (f" ({text})" if text else "")
    if isinstance(error, AuthenticationError):
        return f"refuses the login: {text}; check the user and password in the store URL"
    if isinstance(error, ResponseError | BusyLoadingError):
        return f"refuses: {text}"
    return f"does not answer: {text or type(error).__name__}"
