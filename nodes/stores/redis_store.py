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
from typing import Any, NamedTuple

from redis.asyncio.cluster import RedisCluster
from redis.exceptions import (
    AuthenticationError,
    BusyLoadingError,
    ClusterError,
    MasterDownError,
    NoScriptError,
    ReadOnlyError,
    RedisClusterException,
    ResponseError,
)

from ...protocols.errors import Code
from ...protocols.mesi.store import (
    NEWER,
    STEP_KEYS,
    CountKeys,
    Fenced,
    KeyCount,
    Load,
    Loaded,
    Outcome,
    Prune,
    Pruned,
    RaiseFence,
    RowToSave,
    Save,
    Scan,
    Scanned,
    Stored,
    StoredValue,
    Task,
    Wipe,
    Wiped,
)
from ...protocols.plugin import CONTROL, Failure, GroupId
from ..monitoring import logs
from . import scripts
from .connector import ERRORS, Connector, NotConnected
from .dispatcher import TASK_S
from .handshake import ConnectionRefusal
from .memory import FENCED_OUT, FULL, TOMBSTONE_S
from .urls import database, display

CHECK_S = 1.0
"""Interval between health checks."""

REPORT_CHECKS = 3
"""A problem stays in the status for this many checks after it was last seen."""

LOG_S = 3.0
"""Minimum interval between log lines while a problem keeps changing."""

TOMBSTONE_MS = round(TOMBSTONE_S * 1000)

_NOT_RUN = (
    NotConnected,
    ConnectionRefusal,
    ResponseError,
    ClusterError,
    BusyLoadingError,
    AuthenticationError,
)
"""After these errors, no script can still take effect."""

_REFUSALS: dict[bytes, Outcome | Failure] = {
    b"empty": Fenced("", True),
    b"fenced": FENCED_OUT,
    b"newer": NEWER,
}


class _Reply(NamedTuple):
    """The identity of the store that ran a script, its Sentinel epoch, and the script's results."""

    run: str
    epoch: int | None
    results: list[Any]


class _Refused(Exception):
    """A script refused its task; `outcome` says why."""

    def __init__(self, outcome: Outcome | Failure) -> None:
        super().__init__(outcome)
        self.outcome = outcome


class _Problem:
    """The latest problem of one kind, or "".

    One success does not end it, as other partitions may still fail. Neither does time alone, as
    nothing is learned while a check hangs or the node is stalled.
    """

    def __init__(self) -> None:
        self.text = self._logged = ""
        self._checks_left = 0
        self._quiet_until = 0.0

    def report(self, text: str) -> None:
        now = time.monotonic()
        if not self.text or (text != self._logged and now >= self._quiet_until):
            self._logged, self._quiet_until = text, now + LOG_S
            logs.log(logs.warning, "store", reason=text)
        self.text, self._checks_left = text, REPORT_CHECKS

    def count_check(self) -> None:
        self._checks_left -= 1
        if self._checks_left <= 0:
            self.text = ""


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
        self._database = database(urls[0])
        self._run_id = ""
        """That of the one server, at the last check. Empty for a Redis Cluster, or without INFO."""
        self._monitor: asyncio.Task[None] | None = None

    def start_monitor(self, loop: asyncio.AbstractEventLoop) -> None:
        """Run `check` periodically until `close`."""
        self._monitor = loop.create_task(self._check_periodically())

    async def execute(self, group: GroupId, task: Task) -> Outcome | Failure:
        at = self._partitions.get(group)
        if at is None:
            at = self._partitions[group] = _Partition(self._cluster(), group)
        try:
            return await self._execute(at, task)
        except _Refused as refused:
            outranked = type(task) is RaiseFence and task.still_leader
            if refused.outcome is NEWER or (outranked and refused.outcome is FENCED_OUT):
                self._fault.report(NEWER.text)
                return NEWER
            return refused.outcome
        except _NOT_RUN as error:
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
        fault, full = self._fault.text, self._full.text
        return {
            "url": ",".join(map(display, self._urls)),
            "server": f"{self._run_id}/{self._database}" if self._run_id else "",
            "kind": self._connector.kind,
            "up": bool(self._connector.kind) and not fault,
            "full": bool(full),
            "failure": fault or full,
            "warning": self._warning.text,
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
            try:
                async with asyncio.timeout(TASK_S):
                    _, (refusal, policy, run_id) = await self._evaluate(_CHECK, [at.fence], [])
            except ERRORS:
                await self._connector.follow_cluster()
                raise
            self._refusal(refusal)
            self._run_id = "" if self._connector.kind == "cluster" else run_id.decode()
            if policy not in (b"", b"noeviction"):
                self._warning.report(
                    f"maxmemory-policy is {policy.decode()}: reads may miss what was written; "
                    "set noeviction"
                )

    async def _check_periodically(self) -> None:
        # redis-py sends through `asyncio.wait_for`, which can swallow a cancellation before 3.12.
        task = asyncio.current_task()
        while task is not None and not task.cancelling():
            try:
                await self.check()
            except Exception as error:  # Whatever went wrong, monitoring must go on.
                self._failure(Code.NO_STORE, error)
            for problem in (self._fault, self._full, self._warning):
                problem.count_check()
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

    async def _execute(self, at: _Partition, task: Task) -> Outcome:
        if type(task) is RaiseFence:
            return await self._raise_fence(at, task)
        if type(task) is Load:
            keys = [at.fence, *(at.value(*name) for name in task.names)]
            run, _, found = await self._run(at, _LOAD, keys, [number(task.token)])
            return Loaded(run, tuple(map(decode_row, found[::2], found[1::2])), at.refusal)
        if type(task) is Save:
            return await self._save(at, task)
        if type(task) is CountKeys:
            run, _, (count,) = await self._run(at, _TALLY, [at.fence, *at.sets(task.cache)], [""])
            return KeyCount(run, count, 0)
        if type(task) is Scan:
            return await self._scan(at, "", task)
        if type(task) is Prune:
            return await self._prune(at, number(task.token))
        assert type(task) is Wipe
        return await self._wipe(at, task)

    async def _raise_fence(self, at: _Partition, task: RaiseFence) -> Fenced:
        self._connector.require_epoch(task.failover_epoch)
        run, epoch, (empty, wait_ms) = await self._run(
            at,
            _RAISE,
            [at.fence, at.state, at.prune, at.layout],
            [number(task.token), number(task.assigned), self._draw(), scripts.LAYOUT_VERSION],
        )
        return Fenced(run, empty == 1, at.refusal, _to_us(wait_ms), epoch)

    async def _save(self, at: _Partition, save: Save) -> Stored:
        keys = [at.fence, at.state, at.prune]
        arguments = [number(save.token), number(save.assigned)]
        for row in save.rows:
            keys += [at.value(row.cache, row.key), *at.sets(row.cache)]
            arguments += save_arguments(row)
        run, _, (wait_ms, found) = await self._run(at, _SAVE, keys, arguments)
        heads = {int(version): head for version, head in found}
        return Stored(run, at.refusal, _to_us(wait_ms), heads)

    async def _scan(self, at: _Partition, token: str, scan: Scan) -> Scanned:
        begin = f"({scan.after}" if scan.after else "-"
        run, _, (after, *keys) = await self._run(
            at, _SCAN, [at.fence, *at.sets(scan.cache)], [token, begin, scan.count]
        )
        return Scanned(run, tuple(key.decode() for key in keys), after.decode())

    async def _wipe(self, at: _Partition, wipe: Wipe) -> Outcome:
        token = number(wipe.token)
        found = await self._scan(at, token, Scan(wipe.cache, wipe.after, STEP_KEYS))
        values = [at.value(wipe.cache, key) for key in found.keys]
        run, _, (count,) = await self._run(
            at,
            _WIPE,
            [at.fence, at.state, *at.sets(wipe.cache), *values],
            [token, number(wipe.assigned), number(wipe.up_to), TOMBSTONE_MS, *found.keys],
        )
        # If the server changed in between, the new one may have keys that the scan did not list.
        return Wiped(run, count, found.after) if run == found.run else Fenced("", True)

    async def _prune(self, at: _Partition, token: str) -> Pruned:
        run, _, (wait_ms, due) = await self._run(
            at, _FIND_DUE, [at.fence, at.state, at.prune], [token, at.sets("")[1]]
        )
        if due:
            sets = [name for cache in due for name in at.sets(cache.decode())]
            await self._run(at, _PRUNE, [at.fence, at.prune, *sets], [token, *due])
        return Pruned(run, _to_us(wait_ms))

    async def _run(
        self, at: _Partition, script: _Script, keys: list[Any], arguments: list[Any]
    ) -> _Reply:
        """Run a task's script. Raises `_Refused`."""
        writes = script in (_RAISE, _SAVE, _WIPE)
        # A concurrent write could raise the stamp of a rolled-back server and hide the loss.
        async with at.writing if writes and at.needs_stamps else nullcontext():
            stamp = arguments[0] + number(next(self._stamps)) if writes else ""
            epoch, response = await self._evaluate(
                script, [*keys, at.stamp], [*arguments, at.acknowledged, stamp]
            )
            if response[0] != b"ok":
                raise _Refused(_REFUSALS[response[0]])
            at.acknowledged = stamp or at.acknowledged
        at.needs_stamps = response[1].startswith(b"/")
        at.refusal = self._refusal(response[2])
        # Without INFO, only the epoch shows a failover that lost nothing.
        return _Reply(f"{response[1].decode()}/{epoch or 0}", epoch, response[3:])

    async def _evaluate(
        self, script: _Script, keys: list[Any], arguments: list[Any]
    ) -> tuple[int | None, Any]:
        """Return the primary's Sentinel epoch and the script's response."""
        client = await self._connector.client()
        epoch = self._connector.epoch
        try:
            try:
                return epoch, await client.evalsha(script.sha, len(keys), *keys, *arguments)
            except NoScriptError:
                return epoch, await client.eval(script.source, len(keys), *keys, *arguments)
        except ResponseError as error:
            if isinstance(error, ReadOnlyError | MasterDownError) or "MASTERDOWN" in str(error):
                await self._connector.discard(client)  # A demoted primary keeps its connections.
            raise
        except Exception as error:
            if isinstance(error, ERRORS) or not isinstance(client, RedisCluster):
                raise
            cause = f"redis-py has raised {type(error).__name__}, as it may while a slot is moving"
            raise RedisClusterException(cause) from error


class _Script:
    def __init__(self, source: str) -> None:
        self.source = source
        self.sha = sha1(source.encode(), usedforsecurity=False).hexdigest()


_RAISE, _LOAD, _SAVE = map(_Script, (scripts.RAISE, scripts.LOAD, scripts.SAVE))
_CHECK = _Script(scripts.CHECK)
_TALLY, _SCAN, _WIPE = map(_Script, (scripts.TALLY, scripts.SCAN, scripts.WIPE))
_FIND_DUE, _PRUNE = map(_Script, (scripts.FIND_DUE, scripts.PRUNE))


class _Partition:
    """The names of one partition's keys, and what the last responses said about it."""

    def __init__(self, cluster: int, group: GroupId) -> None:
        self._prefix = f"coterie:{cluster:016x}:{{{group}}}"
        self.fence = f"{self._prefix}:fence"
        self.layout = f"{self._prefix}:layout"
        self.stamp = f"{self._prefix}:stamp"
        self.state = f"{self._prefix}:state"
        self.prune = f"{self._prefix}:prune"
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


def save_arguments(row: RowToSave) -> list[Any]:
    if row.value is None:
        return [row.cache, row.key, number(row.version), "-", b"", TOMBSTONE_MS]
    life_ms = max(1, row.ttl_us // 1000) if row.ttl_us > 0 else row.ttl_us
    return [row.cache, row.key, number(row.version), "=", row.value, life_ms]


def decode_row(found: bytes | None, left_ms: int) -> StoredValue | None:
    """Decode the results of `GET` and `PTTL`."""
    end = scripts.VERSION_DIGITS
    if found is None or found[end : end + 1] != b"=":
        return None
    return StoredValue(int(found[:end]), found[end + 1 :], _to_us(left_ms))


def _to_us(ms: int) -> int:
    """Convert a duration; a negative one stands for none."""
    return ms * 1000 if ms >= 0 else -1


def _describe(error: BaseException) -> str:
    # Redis quotes the arguments of an unknown command, which may be a password or a value.
    text = str(error).partition(", with args")[0].rstrip(". ")
    if isinstance(error, NotConnected):
        if error.__cause__ is None:
            return f"cannot be used: {text}"
        return _describe(error.__cause__) + (f" ({text})" if text else "")
    if isinstance(error, AuthenticationError):
        return f"refuses the login: {text}; check the user and password in the store URL"
    if isinstance(error, ResponseError | BusyLoadingError | ConnectionRefusal):
        return f"refuses: {text}"
    if isinstance(error, ClusterError):  # redis-py gave up after many TRYAGAIN or ASK responses
        return "is moving a partition's slot; if this lasts, run 'redis-cli --cluster fix'"
    return f"does not answer: {text or type(error).__name__}"
