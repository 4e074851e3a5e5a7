"""The blocking client."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any, TypeVar

from .aio import AsyncClient
from .arguments import Duration
from .cache.cache import Cache
from .cache.requests import Consistency
from .cache.write_backs import WriteBacks
from .codecs import Codec
from .config.key_files import KeyPath
from .core.plugin import ClientPlugin
from .locks.barrier import Barrier
from .locks.condition import Condition
from .locks.election import Election
from .locks.event import Event
from .locks.fence import ClusterFence
from .locks.inspection import LockEvent
from .locks.lock import AsyncLock, Lock
from .locks.rlock import RLock
from .locks.semaphore import Semaphore
from .locks.transaction import AsyncTransaction, Transaction, run_blocking
from .queues.queue import Queue, passes_given_settings
from .queues.requests import OnFull
from .runtime.channel import Channel
from .runtime.handle import Handle
from .runtime.interrupts import guarded
from .runtime.sync_api import BlockingIterator, blocking
from .settings import settings
from .topics import MAX_BYTES, MAX_LENGTH, Subscription, Topic

T = TypeVar("T")


class Client:
    """A thread-safe, blocking cluster client.

    It opens no connection and starts no thread until its first use. Use `with`, or call `close`. A
    client that is garbage collected closes, unless it holds something such as a lock. Entering a
    closed client reopens it. Its lock, queue, topic and cache objects then work again, but hold
    nothing from before.

    A call that waits for something, such as `acquire` or a queue's `get`, has its own `timeout`,
    which by default is unlimited. It keeps waiting through leader changes and outages. If a wait
    times out, is cancelled or is interrupted, the client gives back whatever the cluster has
    granted meanwhile. Only a transaction keeps such a lock, until it ends.

    A client and its objects remain usable after a fork or pickling, but the copy holds none of the
    original's locks or messages. Unpickled copies of one client share a session within their
    process.

    The client runs an event loop on a thread of its own, and code on that thread gets RuntimeError
    if it calls the client. Your handlers and callbacks run on other threads.

    A client takes four file descriptors per node, and up to two more if only one thread calls it.
    Near caches on a cluster without keys take another four per node.

    ```python
    with coterie.Client("tcp://127.0.0.1:7001") as client:
        client.queue("jobs").put(b"resize 42")
    ```

    Args:
        endpoints: Node addresses, as a sequence or a comma-separated string. Defaults to
            `COTERIE_ENDPOINTS`, then the endpoints in the key file, and then `tcp://127.0.0.1:7001`
            and the other nodes of a `coterie up` there. One reachable node is enough.
        name: Display name in lock listings. Defaults to the host name and process id.
        session_ttl: Seconds without contact after which the cluster frees this client's locks.
        timeout: Seconds without a response after which a call raises `Unavailable` or
            `Indeterminate`.
        keys: The path of a key file. The default is `COTERIE_KEYS`; "" means none. An unusable
            file raises ValueError. One that does not exist yet is read by the first call, so an
            image's build can import your application without its secrets.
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
        self.__setstate__(Handle(settings(endpoints, name, session_ttl, timeout, keys), True))

    def __getstate__(self) -> Handle:
        return self._channel

    def __setstate__(self, handle: Handle) -> None:
        assert handle.thread is not None
        self._channel, self._driver, self._thread = handle, handle.driver, handle.thread
        self._impl = AsyncClient.__new__(AsyncClient)
        self._impl.__setstate__(handle)

    @property
    def name(self) -> str:
        """The client's display name."""
        return self._impl.name

    @property
    def session_id(self) -> int | None:
        """The id of the session that holds this client's locks, or None if there is none."""
        return self._impl.session_id

    def lock(
        self,
        name: str,
        *,
        shared: bool = False,
        timeout: Duration | None = None,
        lock_delay: Duration = 0.0,
    ) -> Lock:
        """Return a cluster-wide lock, without acquiring it.

        Args:
            name: The lock's name. Locks, re-entrant locks and transactions share a namespace.
            shared: Acquire it as a reader, together with other shared holders.
            timeout: Seconds that `with` waits before raising `Timeout`, and the default for
                `acquire` and `upgrade`.
            lock_delay: Seconds the lock stays unavailable after its holder's session expires.
        """
        return Lock(AsyncLock(self._channel, name, shared, timeout, lock_delay))

    def rlock(self, name: str) -> RLock:
        """Return a lock that its owner may acquire again. Each name has one object per client."""
        return RLock._wrap(self._impl.rlock(name))

    def transaction(self) -> Transaction:
        """Return a new transaction: a set of locks that are released together.

        It is a separate lock owner, so do not also acquire its locks through `lock`.
        """
        return self._transaction(0)

    def run(self, function: Callable[[Transaction], T], *, attempts: int = 10) -> T:
        """Call `function(transaction)` on this thread and return its result.

        A deadlock victim is retried after a random pause. It keeps its first id, so it ages and
        cannot be chosen forever. The function is also retried if a lock block in it was the victim
        of a cycle through the transaction's locks. Raises `Deadlock` after `attempts` tries, or at
        once if the cycle passes through a lock block around this call.
        """
        return run_blocking(self._transaction, time.sleep, function, attempts)

    def _transaction(self, first: int) -> Transaction:
        return Transaction(AsyncTransaction(self._channel, first))

    def semaphore(self, name: str, value: int = 1) -> Semaphore:
        """Return a semaphore with `value` permits. The first use of the name stores `value`.

        Semaphores, events, barriers, conditions and elections each have their own names. A session
        can use 10,000 such names. Beyond that, the cluster forgets the settings of idle ones, or
        else raises `Busy`.
        """
        return Semaphore(self._impl.semaphore(name, value))

    def bounded_semaphore(self, name: str, value: int = 1) -> Semaphore:
        """Return a semaphore that raises ValueError if released more often than acquired."""
        return Semaphore(self._impl.bounded_semaphore(name, value))

    def event(self, name: str, *, durable: bool | None = None) -> Event:
        """Return an event. Once set, it stays set until `clear`, or until the cluster forgets it to
        make room, which takes at least 50,000 newer events.

        With `durable=True`, the cluster never forgets it. With `durable=False`, it resets once
        every session that used it has ended.
        """
        return Event(self._impl.event(name, durable=durable))

    def barrier(self, name: str, parties: int, *, timeout: Duration | None = None) -> Barrier:
        """Return a barrier for `parties` waiters. `timeout` is the default for `wait`."""
        return Barrier(self._impl.barrier(name, parties, timeout=timeout))

    def condition(self, lock: Lock, name: str | None = None) -> Condition:
        """Return a condition variable on `lock`.

        `name` defaults to the lock's name. Give two conditions on one lock different names, or
        notifying one may wake a waiter of the other.
        """
        if not hasattr(lock, "_impl") or not hasattr(lock, "upgrade"):  # It may be wrapped.
            raise TypeError(f"{lock!r} is not a lock of a Client; pass client.lock(name)")
        return Condition(self._impl.condition(lock._impl, name))

    def election(self, name: str) -> Election:
        """Return a leader election."""
        return Election(self._channel, self._impl.election(name))

    def fence(self, name: str) -> ClusterFence:
        """Return a fencing-token check stored in the cluster. `Fence` is the in-process one."""
        return ClusterFence(self._impl.fence(name))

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
    ) -> Cache:
        """Return a coherent, cluster-wide cache.

        Its operations raise `SettingsDiffer` if the cluster has stored another `durable` or
        `max_bytes`. They also do if a cache that already has keys would become volatile or get a
        `max_bytes`. Storing these settings needs all partitions.

        Args:
            name: The cache's name.
            near: Entries to keep in this process. A client has one near cache per name, of the
                largest size requested, and only for the 1,000 caches that it opened last.
            consistency: "linearizable" reads are never stale. "bounded" reads may be up to 250 ms
                old, and writes do not wait for them.
            codec: None for bytes, "json", "msgpack", or an object with `dumps` and `loads`. Every
                read decodes the value again, so changing a result does not change the cache.
            write_back: Keep repeated `set`s of a key in this process for up to 100 ms. Needs
                `near`. A crash loses them; see `Cache.flush`.
            durable: False keeps values only in their home's memory, where they may be evicted or
                lost. Stored at first use. None accepts the stored setting; the default is True.
            max_bytes: Evict beyond this size. Stored at first use. An entry counts as its key and
                value plus 200 to 320 bytes. Each partition gets an equal part of the limit, and an
                entry must fit in that part.
            near_bytes: Also bound the near cache by the size of its values. A larger value is read
                from the cluster.
        """
        impl = self._impl.cache(
            name,
            near=near,
            consistency=consistency,
            codec=codec,
            durable=durable,
            max_bytes=max_bytes,
            write_back=write_back,
            near_bytes=near_bytes,
        )
        return Cache(self._channel, impl)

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
    ) -> Queue:
        """Return a durable queue.

        A setting that you pass takes effect for all clients at the first put or receive, unless
        `Queue.configure` has set it. One that you leave out keeps its value.

        Args:
            name: The queue's name.
            visibility: Seconds a received message stays leased before it is redelivered.
            max_deliveries: Deliveries after which a message becomes a dead letter. With 1, workers
                are slower, because they wait for each ack to be confirmed.
            max_length: Limit on the number of ready and delayed messages.
            max_bytes: Limit on their total size.
            on_full: What a put does at a limit: "reject", "drop_oldest" or "block". No message is
                dropped while it is leased or waits for an earlier message of its group. Blocked
                clients take turns, so a smaller put does not overtake a larger one. The queue skips
                a blocked put only if the workers cannot make space for it.
            dead_retention: Seconds after which a dead letter is deleted, up to 366 days.
            group_concurrency: How many messages of one group may be leased at once.
            group_order: With a `group_concurrency` of 1, a message that waits for a retry holds up
                the rest of its group. False lets the others go on.
            group_rate: How many messages of one group all workers together may get, such as "5/s".
            max_rate: How many messages all workers together may get, such as "20/s" or "100/15m".
            defaults: A library's own defaults, by setting. Each applies only while no program has
                passed that setting.
            codec: Encodes bodies, as for `cache`. It belongs to this object and is not stored.
        """
        return Queue(self._channel, name, codec=codec)

    def topic(self, name: str, *, codec: Codec = None) -> Topic:
        """Return a publish/subscribe topic.

        Args:
            name: The topic's name.
            codec: Encodes bodies, as for `cache`. It belongs to this object.
        """
        return Topic(self._channel, name, codec)

    queues = blocking(AsyncClient.queues)
    _replicas = blocking(AsyncClient._replicas)
    caches = blocking(AsyncClient.caches)
    locks = blocking(AsyncClient.locks)
    wait_graph = blocking(AsyncClient.wait_graph)
    force_release = blocking(AsyncClient.force_release)
    _graph = blocking(AsyncClient._graph)
    call = blocking(AsyncClient.call)
    call_all = blocking(AsyncClient.call_all)
    status = blocking(AsyncClient.status)

    def notifications(
        self, plugin: str, *, max_length: int = MAX_LENGTH, max_bytes: int = MAX_BYTES
    ) -> Subscription:
        """Return a subscription to what a plugin sends to this client from now on.

        Each message's `body` is a `Notification`. The limits are those of `Topic.subscribe`.
        `missed` reports only that they were exceeded, and not a notification lost on its way.
        """
        impl = self._impl.notifications(plugin, max_length=max_length, max_bytes=max_bytes)
        subscription = Subscription(self._channel, impl)
        subscription._start()
        return subscription

    def channel(self, kind: type[ClientPlugin]) -> Channel:
        """Add a plugin's client half, and return the channel for its requests."""
        return self._impl.channel(kind)

    def watch_locks(self, prefix: str = "") -> Iterator[LockEvent]:
        """Iterate over changes to locks whose names start with `prefix`, until the client closes.

        The stream starts with a "listed" event for each current holder.
        """
        return BlockingIterator(self._channel, self._impl.watch_locks(prefix))

    def close(self) -> None:
        """Flush the caches, wait for unconfirmed acks, and end the session, which frees its locks.

        It is idempotent. Raises `DirtyLost` if local writes were lost.
        """
        self._thread.close()
        self._driver.state(WriteBacks).raise_lost()

    def __enter__(self) -> Client:
        self._channel.enter()
        return self

    @guarded(recover=lambda client: client._thread.stop())
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()
