"""The synchronous client: the asynchronous one on a background thread.

The law: it decides nothing. What talks to the cluster is the asynchronous client's own method, run
on its loop; only locks have a shorter way there, for they are what programs wait for.
"""

from __future__ import annotations

import threading
import time
import warnings
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Any, TypeVar

from .aio import AsyncClient
from .cache.cache import Cache
from .cache.requests import Consistency
from .codecs import Codec
from .locks.barrier import Barrier
from .locks.condition import Condition
from .locks.election import Election
from .locks.event import Event
from .locks.inspection import ClusterFence
from .locks.lock import Lock
from .locks.rlock import RLock
from .locks.semaphore import Semaphore
from .locks.transaction import AsyncTransaction, Transaction, repeated
from .queues.queue import Queue
from .queues.requests import OnFull
from .runtime.loop_thread import LoopThread
from .runtime.sync_api import mirrored, mirrored_iterator

T = TypeVar("T")


class Client:
    """A client of a cluster for threads; thread-safe. Arguments as of `AsyncClient`."""

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        name: str | None = None,
        session_ttl: float = 10.0,
        timeout: float = 5.0,
        keys: Any = None,
    ) -> None:
        self._impl = AsyncClient(
            endpoints, name=name, session_ttl=session_ttl, timeout=timeout, keys=keys
        )
        self._driver = self._impl._driver
        self._channel = LoopThread(self._driver)
        self._making = threading.RLock()

    def __del__(self) -> None:
        # Its locks and queues may still be in use, so it is not closed here.
        runner = getattr(self, "_channel", None)  # not there if the arguments were wrong
        if runner is not None and runner.is_open():
            text = f"client {self.name!r} was not closed: it keeps its locks until the process ends"
            warnings.warn(text, ResourceWarning, source=self, stacklevel=2)

    @property
    def name(self) -> str:
        """What this client calls itself; for display."""
        return self._impl.name

    @property
    def session_id(self) -> int | None:
        """The session that holds this client's locks; None while there is none."""
        return self._impl.session_id

    def lock(
        self,
        name: str,
        *,
        shared: bool = False,
        timeout: float | None = None,
        lock_delay: float = 0.0,
    ) -> Lock:
        """A lock of the whole cluster. `timeout` bounds `with` only. `lock_delay`: seconds nobody
        gets the lock after its holder's session was lost. Raises `BadName`."""
        return Lock(self._channel, self._driver, name, shared, timeout, lock_delay)

    def rlock(self, name: str) -> RLock:
        """A lock that its thread may take again. All of one name are one. Raises `BadName`."""
        with self._making:  # a second object of the name would be another owner's
            found = self._driver.rlocks.get(name)
            if found is None:
                found = self._driver.rlocks[name] = RLock(self._channel, self._driver, name)
        assert isinstance(found, RLock)
        return found

    def transaction(self) -> Transaction:
        """Locks that go together: `with` commits, or aborts on an exception. For all others it
        is an owner of its own: take nothing by `lock` that it may hold."""
        return self._transaction(0)

    def run(self, function: Callable[[Transaction], T], *, attempts: int = 10) -> T:
        """Call `function(t)` in a transaction, on this thread. One that the cluster chose to break
        a deadlock is repeated after a pause, older each time in the eyes of the cluster, so that
        it is not chosen for ever; after `attempts` of them `Deadlock` is raised."""
        return repeated(self._transaction, time.sleep, function, attempts)

    def _transaction(self, first: int) -> Transaction:
        return Transaction(self._channel, AsyncTransaction(self._driver, first))

    def semaphore(self, name: str, value: int = 1) -> Semaphore:
        """A semaphore of `value` permits; `value` is stored at first use. Raises `BadName`."""
        return Semaphore(self._channel, self._impl.semaphore(name, value))

    def bounded_semaphore(self, name: str, value: int = 1) -> Semaphore:
        """A semaphore that takes no more permits back than it gave out."""
        return Semaphore(self._channel, self._impl.bounded_semaphore(name, value))

    def event(self, name: str) -> Event:
        """An event; it is forgotten, and unset, once no session that used it is left. Raises
        `BadName`."""
        return Event(self._channel, self._impl.event(name))

    def barrier(self, name: str, parties: int, *, timeout: float | None = None) -> Barrier:
        """A barrier for `parties`; `timeout` bounds every wait there. Raises `BadName`."""
        return Barrier(self._channel, self._impl.barrier(name, parties, timeout=timeout))

    def condition(self, lock: Lock, name: str | None = None) -> Condition:
        """A condition of what `lock` guards; without `name` it has the lock's. Two of one lock need
        names of their own, or who notifies one may wake who waits at the other."""
        return Condition(self._channel, self._driver, lock, name)

    def election(self, name: str) -> Election:
        """An election. Raises `BadName`."""
        return Election(self._channel, self._impl.election(name))

    def fence(self, name: str) -> ClusterFence:
        """A fence kept by the cluster (`coterie.Fence` is one of this process)."""
        return ClusterFence(self._channel, self._impl.fence(name))

    def cache(
        self,
        name: str,
        *,
        near: int = 0,
        consistency: Consistency = "linearizable",
        codec: Codec = None,
    ) -> Cache:
        """A cache of the whole cluster. `near`: so many lines are kept in this process (one near
        cache per name and client, of the largest size asked). `consistency="bounded"`: reads may
        be up to 250 ms old, and no write waits for them. `codec`: None (values are bytes), "json",
        "msgpack", or an object with `dumps` and `loads`. Raises `BadName` or ValueError."""
        made = self._impl.cache(name, near=near, consistency=consistency, codec=codec)
        return Cache(self._channel, made)

    def queue(
        self,
        name: str,
        *,
        visibility: float = 30.0,
        max_deliveries: int = 20,
        max_length: int | None = None,
        max_bytes: int | None = None,
        on_full: OnFull = "reject",
    ) -> Queue:
        """A queue of the whole cluster. Its settings are stored at the first use of its name, and
        change by `configure`. `visibility`: seconds a message got is leased; `max_deliveries`: one
        delivered so often goes to the dead letters; `max_length`, `max_bytes`: of what is ready or
        delayed; `on_full`: what a put does beyond that. Raises `BadName` or ValueError."""
        made = self._impl.queue(
            name,
            visibility=visibility,
            max_deliveries=max_deliveries,
            max_length=max_length,
            max_bytes=max_bytes,
            on_full=on_full,
        )
        return Queue(self._channel, made)

    queues = mirrored(AsyncClient.queues)
    _replicas = mirrored(AsyncClient._replicas)
    locks = mirrored(AsyncClient.locks)
    watch_locks = mirrored_iterator(AsyncClient.watch_locks)
    wait_graph = mirrored(AsyncClient.wait_graph)
    force_release = mirrored(AsyncClient.force_release)
    _graph = mirrored(AsyncClient._graph)
    call = mirrored(AsyncClient.call)
    status = mirrored(AsyncClient.status)

    def close(self) -> None:
        """End the session, which frees its locks at once. Idempotent."""
        self._channel.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()
