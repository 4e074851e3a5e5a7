"""What the faults of a chaos run act on, and how they wait for it to recover."""

from __future__ import annotations

import contextlib
import random
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from ....clients.errors import CoterieError
from ..histories.store_losses import Loss
from .client_pool import ClientPool
from .cluster import ChaosCluster
from .log import now
from .mix import PARTITIONS
from .network import Network
from .observed import WAIT_S
from .redis_servers import RedisServers
from .workloads.base import key_in

CONVERGE_S = 120.0
"""How long the cluster may take to converge after a fault."""

TIMELINE_MAX = 2000
PROBES = "probes"
"""The cache in which the runner tries each partition."""


class Broken(RuntimeError):
    """A node failed unexpectedly, or the cluster did not recover."""


class Overdue(Broken):
    """A condition did not come true in time."""


class Starved(Broken):
    """Clients were late while they waited for a CPU, so the run proves nothing."""


class Testbed:
    """What faults act on, and their statistics. Threads reserve nodes with `take`."""

    def __init__(
        self,
        cluster: ChaosCluster,
        network: Network | None,
        redis: RedisServers | None,
        *,
        torn: bool,
        upgrade_step_s: float,
    ) -> None:
        self.cluster = cluster
        self.redis = redis
        self.losses: list[Loss] = []
        """The periods of this round in which Redis may have lost data."""
        self.upgrade_step_s = upgrade_step_s
        """The least time between the upgrades of two nodes."""
        self.upgraded_at = time.monotonic()
        self.torn = torn
        """Whether a power loss may keep some sectors of a write and drop others."""
        self.network = network
        self.clients: ClientPool | None = None
        self.counts: Counter[str] = Counter()
        self.timeline: deque[str] = deque(maxlen=TIMELINE_MAX)
        """The latest fault events, timed by the same clock as the histories."""
        self.events: Counter[str] = Counter()
        """Observed effects, such as detected corruption and lost bytes."""
        self.damaged_bodies: set[str] = set()
        self.members = threading.Lock()
        """Held during membership changes and during faults that involve all members."""
        self._mutex = threading.Lock()
        self._joined = set(cluster.indexes)
        self._taken: set[int] = set()

    def note(self, what: str) -> None:
        self.timeline.append(f"{now()} {what}")

    def take(self, source: random.Random) -> int | None:
        """Reserve a running node, often the leader. Return None if none is free."""
        with self._mutex:
            there = [i for i in self.cluster.indexes if i in self._joined]
            free = [i for i in there if i not in self._taken and self.cluster.running(i)]
            if not free:
                return None
            chosen: int | None = source.choice(free)
        if source.random() < 0.4:
            leader = self.cluster.leads()
            chosen = leader if leader in free else chosen
        with self._mutex:
            if chosen is None or chosen in self._taken:
                return None
            self._taken.add(chosen)
            return chosen

    def joined(self, index: int) -> None:
        """Make a new node eligible for faults."""
        with self._mutex:
            self._joined.add(index)

    def release(self, index: int) -> None:
        with self._mutex:
            self._taken.discard(index)

    def restart(self, index: int, *expected: int) -> bool:
        """Restart a node. If it exits with an `expected` code, restart it on an empty disk and
        return False."""
        self.note(f"start {self.cluster.name(index)}")
        try:
            self.cluster.restart(index)
        except CoterieError as error:
            code = self.cluster.exit_code(index)
            if code not in expected:
                raise Broken(f"{self.cluster.name(index)} failed to restart: {error}") from None
            self.cluster.wipe(index)
            self.cluster.restart(index)
            return False
        return True

    def restart_all(self) -> None:
        """Start all stopped nodes in parallel."""
        down = [i for i in self.cluster.indexes if not self.cluster.running(i)]
        with ThreadPoolExecutor(max(len(down), 1)) as pool:
            list(pool.map(self.restart, down))

    def await_recovered(self) -> None:
        """Wait until all nodes are healthy and all partitions serve. No fault may be in force."""
        cluster = self.cluster
        for index in cluster.indexes:
            if not cluster.running(index):
                ended = f"{cluster.name(index)} ended by itself with {cluster.exit_code(index)}"
                raise Broken(f"{ended}:\n{cluster.log_tail(index)}")
        self.await_converged()
        self.await_healthy(*cluster.indexes)
        self.await_serving()

    def await_converged(self) -> None:
        wait_until("no convergence", self.cluster.unconverged)

    def await_healthy(self, *indexes: int) -> None:
        wait_until("not healthy", lambda: "".join(map(self.cluster.unhealthy, indexes)))

    def await_serving(self) -> None:
        """Wait until each partition has stored a new value, in the current primary of a Redis
        store, and has returned it."""
        value = f"probe at {now()}".encode()
        left = {n: key_in([n], PROBES, "probe") for n in range(1, PARTITIONS + 1)}

        def probe() -> str:
            problem = "a write had no effect"
            with self.cluster.client(timeout=WAIT_S) as client:
                cache = client.cache(PROBES)
                try:
                    cache.set_many(dict.fromkeys(left.values(), value))
                    for partition, key in list(left.items()):
                        stored = self.redis is None or self.redis.has(key, value)
                        if stored and cache.get(key) == value:
                            del left[partition]
                except CoterieError as error:
                    problem = str(error)
            return f"partitions {list(left)}: {problem}" if left else ""

        wait_until("stuck", probe)

    @contextlib.contextmanager
    def reserved(self, index: int) -> Iterator[None]:
        """Reserve a particular node, waiting for other faults to release it."""

        def reserve() -> str:
            with self._mutex:
                if index in self._taken:
                    return self.cluster.name(index)
                self._taken.add(index)
                return ""

        wait_until("still held by another fault", reserve)
        try:
            yield
        finally:
            self.release(index)


def wait_until(
    failure: str, problem: Callable[[], str], poll_s: float = 0.1, timeout_s: float | None = None
) -> None:
    """Poll until `problem` returns "". Raises `Overdue`."""
    timeout_s = timeout_s or CONVERGE_S
    deadline = time.monotonic() + timeout_s
    while found := problem():
        if time.monotonic() > deadline:
            raise Overdue(f"{failure} after {timeout_s:g} s: {found}")
        time.sleep(poll_s)
