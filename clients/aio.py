"""The asyncio client."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from functools import partial
from types import TracebackType
from typing import Any, TypeVar, cast

from ..protocols.plugin import Message
from ..protocols.traits import Returning
from . import plugin_calls
from .arguments import Duration
from .cache.cache import AsyncCache
from .cache.requests import Consistency
from .cache.settings import CacheInfo, list_caches
from .cache.write_backs import WriteBacks
from .codecs import Codec
from .config.key_files import KeyPath
from .core.plugin import ClientPlugin
from .core.topics.listeners import Listener
from .errors import CLOSED, CoterieError
from .locks.barrier import AsyncBarrier
from .locks.condition import AsyncCondition
from .locks.election import AsyncElection
from .locks.event import AsyncEvent
from .locks.fence import AsyncClusterFence
from .locks.inspection import LockEvent, LockInfo, LockInspector, Owner, Wait, Watcher
from .locks.lock import AsyncLock
from .locks.rlock import AsyncRLock
from .locks.semaphore import AsyncSemaphore
from .locks.transaction import AsyncTransaction, run
from .queues.queue import AsyncQueue, passes_given_settings
from .queues.requests import OnFull
from .queues.views import all_queues, replicas
from .runtime import forks
from .runtime.channel import Channel, on_loop
from .runtime.handle import Handle
from .runtime.host import Host
from .settings import Settings, settings
from .topics import MAX_BYTES, MAX_LENGTH, AsyncSubscription, AsyncTopic

R = TypeVar("R", bound=Message)

STATUS_S = 0.5
"""How long `status` waits for nodes that may be down."""

CONNECT_S = 2.5
"""The first `status` may wait for two handshakes: with a given node, then with the others."""


class AsyncClient:
    """A cluster client for asyncio, used by one event loop at a time.

    It has the arguments and methods of `Client`; those that contact the cluster are awaited. It
    connects on the first awaited call. Blocking the loop for longer than `session_ttl` loses the
    client's locks. Use `async with`, or call `close`. Entering a closed client reopens it.

    ```python
    async with coterie.AsyncClient("tcp://127.0.0.1:7001") as client:
        await client.queue("jobs").put(b"resize 42")
    ```
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        name: str | None = None,
        session_ttl: Duration = 10.0,
        timeout: Duration = 5.0,
        keys: KeyPath | None = None,
    ) -> None:
        self.__setstate__(Handle(settings(endpoints, name, session_ttl, timeout, keys), False))

    @classmethod
    def _on_host(cls, host: Host, given: Settings) -> AsyncClient:
        """Return a client with the clocks, randomness and connections of `host`."""
        client = cls.__new__(cls)
        client.__setstate__(Handle(given, False, host))
        return client

    def __getstate__(self) -> Handle:
        return self._channel

    def __setstate__(self, handle: Handle) -> None:
        self._connected_by = 0.0
        self._channel = handle
        self._driver = handle.driver

    @property
    def name(self) -> str:
        """The client's display name."""
        forks.check()
        return self._driver.name

    @property
    def session_id(self) -> int | None:
        """The id of the session that holds this client's locks, or None if there is none."""
        forks.check()
        core = self._driver.core
        return core.session.number if core is not None and core.session is not None else None

    def lock(
        self,
        name: str,
        *,
        shared: bool = False,
        timeout: Duration | None = None,
        lock_delay: Duration = 0.0,
    ) -> AsyncLock:
        """Return an exclusive or shared lock. See `Client.lock` for the arguments."""
        return AsyncLock(self._channel, name, shared, timeout, lock_delay)

    def rlock(self, name: str) -> AsyncRLock:
        """Return a lock that its owning task may acquire again. Each name has one object per
        client."""
        return AsyncRLock._named(self._channel, name)

    def transaction(self) -> AsyncTransaction:
        """Return a new transaction: a set of locks that are released together.

        It is a separate lock owner, so do not also acquire its locks through `lock`.
        """
        return AsyncTransaction(self._channel)

    async def run(self, function: Callable[[AsyncTransaction], Any], *, attempts: int = 10) -> Any:
        """Call `function(transaction)`, await it if needed, and return its result.

        Deadlock victims are retried as in `Client.run`.
        """
        begin = partial(AsyncTransaction, self._channel)
        return await run(begin, function, attempts, self._driver.host.random)

    def semaphore(self, name: str, value: int = 1) -> AsyncSemaphore:
        """Return a semaphore with `value` permits. The first use of the name stores `value`."""
        return AsyncSemaphore(self._channel, name, value, False)

    def bounded_semaphore(self, name: str, value: int = 1) -> AsyncSemaphore:
        """Return a semaphore that raises ValueError if released more often than acquired."""
        return AsyncSemaphore(self._channel, name, value, True)

    def event(self, name: str, *, durable: bool | None = None) -> AsyncEvent:
        """Return an event. Once set, it stays set until `clear`, or until the cluster forgets it to
        make room, which takes at least 50,000 newer events.

        With `durable=True`, the cluster never forgets it. With `durable=False`, it resets once
        every session that used it has ended.
        """
        return AsyncEvent(self._channel, name, durable)

    def barrier(self, name: str, parties: int, *, timeout: Duration | None = None) -> AsyncBarrier:
        """Return a barrier for `parties` waiters. `timeout` is the default for `wait`."""
        return AsyncBarrier(self._channel, name, parties, timeout)

    def condition(self, lock: AsyncLock, name: str | None = None) -> AsyncCondition:
        """Return a condition variable on `lock`. See `Client.condition` for `name`."""
        return AsyncCondition(self._channel, lock, name)

    def election(self, name: str) -> AsyncElection:
        """Return a leader election."""
        return AsyncElection(self._channel, name)

    def fence(self, name: str) -> AsyncClusterFence:
        """Return a fencing-token check stored in the cluster. `Fence` is the in-process one."""
        return AsyncClusterFence(self._channel, name)

    @passes_given_settings
    def queue(
        self,
        name: str,
        *,
        visibility: Duration = 30.0,
        max_deliveries: int = 20,
        max_length: int | None = None,
        max_bytes: int | None = None,
        on_full: OnFull = "reject",
        dead_retention: Duration | None = None,
        group_concurrency: int = 1,
        group_order: bool = True,
        group_rate: str | None = None,
        max_rate: str | None = None,
        defaults: Mapping[str, Any] | None = None,
        codec: Codec = None,
    ) -> AsyncQueue:
        """Return a durable queue. See `Client.queue` for the settings."""
        return AsyncQueue(self._channel, name, codec=codec)

    @on_loop()
    async def queues(self, prefix: str = "") -> list[dict[str, Any]]:
        """Return the `stats()` of each queue whose name begins with `prefix`, sorted by name."""
        if not isinstance(prefix, str):
            raise TypeError(f"a prefix must be a string, not {prefix!r:.100}")
        return await all_queues(self._driver, prefix)

    @on_loop()
    async def _replicas(self) -> dict[int, list[str]]:
        return await replicas(self._driver)

    def topic(self, name: str, *, codec: Codec = None) -> AsyncTopic:
        """Return a publish/subscribe topic. See `Client.topic` for the arguments."""
        return AsyncTopic(self._channel, name, codec)

    def cache(
        self,
        name: str,
        *,
        near: int = 0,
        consistency: Consistency = "linearizable",
        codec: Codec = None,
        write_back: bool = False,
        durable: bool | None = None,
        max_bytes: int | None = None,
        near_bytes: int | None = None,
    ) -> AsyncCache:
        """Return a coherent cache. See `Client.cache` for the arguments."""
        return AsyncCache(
            self._channel,
            name,
            near,
            consistency,
            codec,
            write_back,
            durable,
            max_bytes,
            near_bytes,
        )

    async def caches(self, *, after: str = "", limit: int = 1_000) -> list[CacheInfo]:
        """List up to `limit` caches by name. Pass the last name as `after` for the next page.

        Caches in a Redis store are not listed.
        """
        return await list_caches(self._channel, after, limit)

    async def locks(self, prefix: str = "") -> list[LockInfo]:
        """List the held or awaited locks whose names start with `prefix`, sorted by name.

        Each entry has at most 1,000 holders and 1,000 waiters.
        """
        return await LockInspector(self._channel).locks(prefix)

    def watch_locks(self, prefix: str = "") -> AsyncIterator[LockEvent]:
        """Iterate over changes to locks whose names start with `prefix`.

        The stream starts with a "listed" event for each current holder.
        """
        return Watcher(LockInspector(self._channel), prefix)

    async def wait_graph(self) -> list[Wait]:
        """Return up to 10,000 edges of the wait-for graph."""
        return (await self._graph())[0]

    async def _graph(self) -> tuple[list[Wait], list[Owner]]:
        return await LockInspector(self._channel).graph()

    async def force_release(self, name: str) -> bool:
        """Revoke a lock from all its holders. Return False if it had none.

        A holder may learn of this late; only a fence stops it from using the resource.
        """
        return await LockInspector(self._channel).force_release(name)

    async def call(
        self,
        plugin: str,
        request: Returning[R],
        *,
        key: str | None = None,
        wait: Duration | None = 0.0,
    ) -> R:
        """Send an operation or query to a plugin and return its result.

        If an operation is in flight when `wait` runs out, the call waits for its response for up to
        the client's `timeout`, and then raises `Indeterminate`. So does an operation of a
        partitioned plugin that gets no response for a minute.

        Args:
            plugin: Name of a plugin installed here under the "coterie.protocols" entry point.
            request: An `Operation` or `Query` of at most 1 MiB.
            key: Selects the partition of a partitioned plugin, if the request declares no key.
            wait: Seconds to wait while the request would block, or None for no limit.

        Raises:
            Timeout: The request would still block.
            CoterieError: The plugin is unknown, or returned a failure with this `code`.
        """
        return cast(R, await plugin_calls.call(self._channel, plugin, request, key, wait))

    async def call_all(self, plugin: str, query: Returning[R]) -> list[R]:
        """Send a query to every partition. Return their results in order, or raise the first error.

        Each partition is read at a different instant.
        """
        return await plugin_calls.call_all(self._channel, plugin, query)

    def notifications(
        self, plugin: str, *, max_length: int = MAX_LENGTH, max_bytes: int = MAX_BYTES
    ) -> AsyncSubscription:
        """As `Client.notifications`. The subscription is active once it is awaited or entered."""
        listener = Listener(plugin, max_length, max_bytes)
        return AsyncSubscription(self._channel, listener, plugin_calls.notification_decoder(plugin))

    def channel(self, kind: type[ClientPlugin]) -> Channel:
        """Add a plugin's client half, and return the channel for its requests."""
        if self._driver.kinds.setdefault(kind.plugin, kind) is not kind:
            raise ValueError(f"{kind.plugin!r} already has another client plugin")
        return self._channel

    @on_loop()
    async def status(self) -> dict[str, Any]:
        """Return the cluster id, leader, term, and each node's view of them.

        Never raises `Unavailable`: unreachable nodes are listed with `"answers": False`. A node
        that this client reaches through another has that one's address under `"relay"`, and
        `"relayed"` says whether there is such a node.
        """
        self._driver.future()
        requested_at = self._driver.now()
        self._driver.locate()
        core = self._driver.core
        assert core is not None
        if core.closed:
            raise CoterieError(CLOSED)
        nodes = core.nodes

        def responded() -> bool:
            return all(nodes.located.get(e, (-1.0,))[0] >= requested_at for e in nodes.distinct())

        self._connected_by = self._connected_by or requested_at + CONNECT_S
        deadline = max(requested_at + nodes.allow_for_latency(STATUS_S), self._connected_by)
        while not await self._driver.until(responded, min(STATUS_S, deadline - self._driver.now())):
            if self._driver.now() >= deadline:
                break
            self._driver.locate()  # reaches the members that the responses have named
        listed: list[dict[str, Any]] = []
        for endpoint in nodes.distinct():
            at, located = nodes.located.get(endpoint, (-1.0, None))
            if located is None or at < requested_at:
                listed.append({"endpoint": endpoint, "answers": False})
            else:
                listed.append(
                    {
                        "endpoint": endpoint,
                        "answers": True,
                        "node": located.node,
                        "leader": located.leader or None,
                        "term": located.term,
                    }
                )
                if relay := self._driver.relay_of.get(endpoint):
                    listed[-1]["relay"] = relay
        best = max((n for n in listed if n["answers"]), key=lambda n: n["term"], default=None)
        return {
            "cluster": f"{nodes.cluster:016x}" if nodes.cluster else None,
            "leader": best["leader"] if best else None,
            "term": best["term"] if best else None,
            "nodes": listed,
            "client": {"name": self.name, "session": self.session_id},
            "relayed": any("relay" in node for node in listed),
        }

    async def close(self) -> None:
        """Flush caches, end the session and free its locks. Idempotent. Raises `DirtyLost`."""
        await self._driver.close()
        self._driver.state(WriteBacks).raise_lost()

    async def __aenter__(self) -> AsyncClient:
        if self._driver.closed:
            await self._driver.close()  # it may have been cancelled, or be under way
            self._connected_by = 0.0
        self._channel.enter()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()
