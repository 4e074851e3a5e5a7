"""Finds the Redis primary or the Redis Cluster behind the store URLs, and holds its client."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable
from typing import Any, NamedTuple, TypeAlias, TypeVar

from redis.asyncio import Redis
from redis.asyncio.cluster import RedisCluster
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import RedisClusterException, RedisError, ResponseError

from . import redis_py
from .handshake import ConnectionRefusal, handshake
from .sentinels import Primary, choose_primary
from .urls import SentinelUrl, display, parse_sentinel

SOCKET_S = 1.0
"""Connect and read timeout."""

CONNECTIONS_MAX = 128
"""Enough for the dispatcher's running tasks and the health check."""

ERRORS = (RedisError, RedisClusterException, OSError)

Client: TypeAlias = Redis | RedisCluster
T = TypeVar("T")


class NotConnected(Exception):
    """No usable server was found, so nothing was sent. `__cause__` may be redis-py's error."""


class _Server(NamedTuple):
    url: str
    mode: str
    primary: bool
    identity: str


class Connector:
    def __init__(self, urls: tuple[str, ...]) -> None:
        self._urls = urls
        self._sentinel = parse_sentinel(urls[0])
        self._client: Client | None = None
        self._url = ""
        self._primary = Primary()
        self._attempt: asyncio.Task[None] | None = None

    @property
    def epoch(self) -> int | None:
        """The Sentinel epoch of the primary that `client` has just returned, if it has one."""
        return self._primary.epoch if self._sentinel else None

    @property
    def kind(self) -> str:
        if isinstance(self._client, Redis):
            return "sentinel" if self._sentinel else "redis"
        return "" if self._client is None else "cluster"

    async def client(self) -> Client:
        """Raises `NotConnected`. Callers share one attempt, which outlives their timeouts."""
        while self._client is None or (self._sentinel and self._url != self._primary.url):
            if self._attempt is None or self._attempt.done():
                self._attempt = asyncio.create_task(self._connect())
                self._attempt.add_done_callback(lambda task: task.cancelled() or task.exception())
            await asyncio.shield(self._attempt)
        return self._client

    def require_epoch(self, epoch: int) -> None:
        """Use no primary from before a Sentinel epoch that another node or process has seen."""
        if self._sentinel and epoch > self._primary.epoch:
            self._primary = Primary(epoch)

    async def discard(self, client: Client | None) -> None:
        """Close all connections, so that the next call looks for the primary again."""
        if client is not None and client is self._client:
            self._client = None
            await client.aclose()

    async def follow_sentinels(self) -> None:
        """Leave a replaced primary, which accepts writes until a sentinel demotes it."""
        if self._sentinel and self._client:
            await self._update_primary(self._sentinel)

    async def follow_cluster(self) -> None:
        """Start over if the URLs lead to a Redis Cluster primary that the client does not know.

        redis-py replaces the URL with the announced addresses, and all of those can change at once.
        """
        client = self._client
        if isinstance(client, RedisCluster):
            try:
                views = await _successes(map(_slots, self._urls))
                primaries = [slot[2] for _, slots in views for slot in slots]
                if any(h and not client.get_node(h.decode(), port) for h, port, *_ in primaries):
                    await self.discard(client)
            except ConnectionRefusal:
                raise  # `RedisCluster` takes no `handshake`, so its own errors lack the reply.
            except ERRORS:
                pass

    async def close(self) -> None:
        if self._attempt is not None:
            self._attempt.cancel()
            await asyncio.wait([self._attempt])
        await self.discard(self._client)

    async def _connect(self) -> None:
        urls = self._urls
        if self._sentinel:
            urls = (await self._update_primary(self._sentinel),)
            if self._client is not None and urls == (self._url,):
                return
            await self.discard(self._client)
        try:
            servers = await _successes(map(_inspect, urls))
            if not self._sentinel and all(server.mode == "cluster" for server in servers):
                self._client = await _open_cluster(servers)
            else:
                self._url = _only_primary(servers, len(urls))
                self._client = _open(self._url)
        except ERRORS as error:
            raise NotConnected from error

    async def _update_primary(self, sentinel: SentinelUrl) -> str:
        """Ask the sentinels and return the primary's URL. Raises `NotConnected`."""
        before = self._primary
        named = await _query_sentinels(sentinel)
        complete = len(named) == len(sentinel.sentinels) and self._primary == before
        self._primary = choose_primary(self._primary, named, complete)
        if not self._primary.url:
            raise NotConnected(
                f"the sentinels that answer have missed failover {self._primary.epoch} of "
                f"{sentinel.service!r}; start the others, or remove lost ones from the store URL"
            )
        return self._primary.url


def _only_primary(servers: list[_Server], listed: int) -> str:
    if any(server.mode == "sentinel" for server in servers):
        raise NotConnected("it is a Sentinel; write redis+sentinel://HOST:PORT/SERVICE")
    primaries = {server.identity: server.url for server in servers if server.primary}
    # A server that does not answer may be the primary that other nodes use.
    if len(primaries) > 1 or len(servers) < listed:
        raise NotConnected(
            "its URLs may name independent servers, which could serve stale data; "
            "give one URL, the nodes of one Redis Cluster, or a redis+sentinel:// URL"
        )
    if not primaries:
        raise NotConnected(f"{display(servers[0].url)} is a replica; name the primary")
    return next(iter(primaries.values()))


async def _slots(url: str) -> tuple[str, list[Any]]:
    """Return `url` and its slot ranges, each as [first, last, primary, *replicas]."""
    async with _open(url) as client:
        return url, await _command(client, "CLUSTER", "SLOTS")


async def _open_cluster(servers: list[_Server]) -> RedisCluster:
    if problem := redis_py.CLUSTER.problem():  # a single URL does not show this at start
        raise NotConnected(problem)
    views = [
        (url, {node[2] for slot in slots for node in slot[2:]})
        for url, slots in await _successes(_slots(server.url) for server in servers)
    ]
    url, known = max(views, key=lambda view: len(view[1]))
    if any(ids and not ids & known for _, ids in views):
        raise NotConnected("its URLs name different Redis Clusters, which could serve stale data")
    try:
        cluster = RedisCluster.from_url(url, **_options())
    except TypeError as error:
        raise NotConnected(f"a URL option does not apply to Redis Cluster: {error}") from None
    return await cluster.initialize()


async def _inspect(url: str) -> _Server:
    async with _open(url) as client:
        try:
            about = await client.info()
        except ResponseError:  # An ACL can deny INFO, but not HELLO.
            hello = await _command(client, "HELLO")
            if isinstance(hello, list):
                hello = _pairs(hello)
            return _Server(url, hello[b"mode"].decode(), hello.get(b"role") == b"master", url)
    mode = about.get("redis_mode") or about.get("server_mode", "")  # The second is Valkey's.
    if about.get("cluster_enabled"):
        mode = "cluster"
    return _Server(url, mode, about.get("role") != "slave", about.get("run_id", url))


async def _query_sentinels(sentinel: SentinelUrl) -> list[Primary]:
    """Return the responses of those that answer; at least one."""

    async def query(url: str) -> Primary:
        service = sentinel.service
        async with _open(url) as client:
            state = _pairs(await _command(client, "SENTINEL", "MASTER", service))
            # Unlike `state`, this names the promoted replica while the failover is still running.
            host, port = await _command(client, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", service)
        return Primary(int(state[b"config-epoch"]), sentinel.primary(host.decode(), int(port)))

    try:
        return await _successes(map(query, sentinel.sentinels))
    except ERRORS as error:
        raise NotConnected(f"no sentinel names the primary of {sentinel.service!r}") from error


async def _successes(calls: Iterable[Awaitable[T]]) -> list[T]:
    """Run the calls concurrently. If all fail, raise the first error."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    found = [result for result in results if not isinstance(result, BaseException)]
    if not found and isinstance(results[0], BaseException):
        raise results[0]
    return found


async def _command(client: Redis, *words: str) -> Any:
    return await client.execute_command(*words)  # type: ignore[no-untyped-call]


def _pairs(reply: list[Any]) -> dict[bytes, Any]:
    return dict(zip(reply[::2], reply[1::2], strict=True))


def _open(url: str) -> Redis:
    return Redis.from_url(url, redis_connect_func=handshake, **_options())


def _options() -> dict[str, Any]:
    return {
        "socket_timeout": SOCKET_S,
        "socket_connect_timeout": SOCKET_S,
        "max_connections": CONNECTIONS_MAX,
        "retry": Retry(NoBackoff(), 0),
        "protocol": 2,
        **redis_py.driver_options(),
    }
