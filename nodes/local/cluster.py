"""`LocalCluster`: real node processes on this machine, for tests and experiments.

No process outlives the program, however it exits (see `launcher`).
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from ...bus.timers import monotonic
from ...clients.arguments import check_flag, check_integer
from ...clients.config import parsing
from ...clients.errors import CoterieError, Unavailable
from ...protocols.plugin import CONTROL, GroupId
from ...protocols.raft.settings import PARTITIONS_MAX
from ..admin.administration import Administration
from ..admin.probe import rounds
from ..config.parsers import store_urls
from ..ports import find_free, is_free
from .launcher import Launcher
from .launcher import NodeNotRunning as NodeNotRunning
from .layout import (
    DirectoryInUse,
    DirectoryLock,
    NodePlan,
    PortInUse,
    check_ports,
    load_layout,
    save_layout,
)

if TYPE_CHECKING:
    from ...clients.aio import AsyncClient
    from ...clients.sync import Client

START_WAIT_S = 30.0
"""The timeout of a start that makes no progress. An empty node needs about two seconds."""

START_ATTEMPTS = 5
"""Attempts with new ports, in case another program takes one before it is bound."""

JOIN_WAIT_S = 60.0
"""Timeout for an added node to catch up."""

LEAVE_WAIT_S = 300.0
"""Timeout for a removed node's partitions to move away."""

POLL_S = 0.02
NODES_MAX = 15


class ClusterClosed(CoterieError, RuntimeError):
    """The cluster is not running. Use it in a `with` block, or between start() and close()."""


class LocalCluster:
    """A cluster of node processes on this machine.

    Use it in a `with` block, or call `start()` and `close()`. Data in `data_dir` is kept and
    reused; without it, a temporary directory is deleted on close. `store` is where cache values
    live: "embedded", a Redis URL, or comma-separated URLs of Redis Cluster nodes. `env` adds
    environment variables for the nodes. With `keys`, the nodes require keys, and `client()` uses
    the admin's unless it is given another. `partitions` is the count for a new cluster, by default
    12. Nodes refuse to start on data that has another count. With `one_leader`, the first node
    leads all that it can.

    Nodes are indexed from 0 and named node1, node2, …. Each keeps its data in `data_dir/NAME` and
    its output in `data_dir/NAME.log`. The index of a removed node is never reused.

    No process or temporary file stays behind, even if the calling process is killed. Raises
    `Unavailable`, with the nodes' last log lines, if their start fails or stalls.

    ```python
    with coterie.LocalCluster(nodes=3) as cluster, cluster.client() as client:
        cluster.kill(cluster.leader())
        client.queue("jobs").put(b"stored by the other two")
    ```
    """

    def __init__(
        self,
        nodes: int = 3,
        *,
        data_dir: str | os.PathLike[str] | None = None,
        store: str = "embedded",
        env: Mapping[str, str] | None = None,
        keys: bool = False,
        partitions: int | None = None,
        one_leader: bool = False,
    ) -> None:
        if not 1 <= check_integer("nodes", nodes) <= NODES_MAX:
            raise ValueError(f"nodes={nodes}: must be from 1 to {NODES_MAX}")
        if partitions is not None and (
            type(partitions) is not int or not 1 <= partitions <= PARTITIONS_MAX
        ):
            raise ValueError(f"partitions={partitions!r}: must be from 1 to {PARTITIONS_MAX}")
        if not isinstance(store, str):
            raise TypeError("store must be a string: 'embedded', or Redis URLs with commas between")
        for name, value in (env or {}).items():
            if not isinstance(value, str | bytes | os.PathLike):
                raise TypeError(f"env[{name!r}] must be a string; convert it with str()")
        try:
            store_urls(store)
        except ValueError as error:  # its text has no password
            raise ValueError(f"store: {error}") from None
        self._nodes = nodes
        self._use_keys = check_flag("keys", keys)
        self._one_leader = check_flag("one_leader", one_leader)
        self._given = None if data_dir is None else parsing.path(data_dir).absolute()
        self._env = {**(env or {}), "COTERIE_STORE": store}
        if partitions is not None:
            self._env["COTERIE_PARTITIONS"] = str(partitions)
        self._launch: Launcher | None = None
        self._lock: DirectoryLock | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def __repr__(self) -> str:
        state = "closed" if self._launch is None else f"in {self._launch.directory}"
        nodes = self._nodes if self._launch is None else len(self._launch.indexes)
        return f"<LocalCluster of {nodes} nodes, {state}>"

    # The cluster

    def start(self) -> None:
        """Start all nodes and wait until a leader serves. No effect on a running cluster."""
        if self._launch is not None:
            return
        deadline = monotonic() + START_WAIT_S
        for attempt in range(1, START_ATTEMPTS + 1):
            launch = self._new_launch()
            try:
                if self._use_keys:
                    launch.use_keys()
                for index in launch.indexes:
                    launch.start(index)
                self._await_start(launch, deadline)
            except BaseException as error:
                taken = self._given is None and isinstance(error, Unavailable) and _taken(launch)
                launch.close(gracefully=False)
                self._release()
                if taken and attempt < START_ATTEMPTS:
                    continue
                raise
            self._launch = launch
            return

    def close(self) -> None:
        """Stop all nodes and delete a temporary directory. Idempotent."""
        launch, self._launch = self._launch, None
        if launch is not None:
            try:
                launch.close(gracefully=self._given is not None)
            finally:
                self._release()

    @property
    def endpoints(self) -> list[str]:
        """The client endpoints in index order, including stopped nodes but not removed ones."""
        return self._running.endpoints

    @property
    def http(self) -> list[str]:
        """Base URLs of the nodes' HTTP servers, of the same nodes as `endpoints`."""
        return [plan.http_url for plan in self._running.plans if not plan.removed]

    @property
    def data_dir(self) -> Path:
        """The directory that holds one directory for each node."""
        return self._running.directory

    @property
    def keys(self) -> str:
        """The path of the admin's key file, or "" for a cluster without keys."""
        return self._running.keys

    def client(self, **kw: Any) -> Client:
        """A `Client` of this cluster; takes the keywords of `Client`."""
        from ...clients.sync import Client

        return Client(self.endpoints, **{"keys": self.keys, **kw})

    def async_client(self, **kw: Any) -> AsyncClient:
        """An `AsyncClient` of this cluster; takes the keywords of `AsyncClient`."""
        from ...clients.aio import AsyncClient

        return AsyncClient(self.endpoints, **{"keys": self.keys, **kw})

    def leader(self, group: GroupId = CONTROL) -> int:
        """The index of a group's leader; waits for an election to finish.

        Raises `Unavailable` if no leader is elected within 30 seconds.
        """
        group = check_integer("group", group, "a queue's is stats()['partition']")
        launch = self._running
        names = [plan.name for plan in launch.plans]
        with Administration(self.endpoints, keys=self.keys) as cluster:
            for _ in rounds(monotonic() + START_WAIT_S, POLL_S):
                found = cluster.leader(group)
                if found in names:
                    return names.index(found)
                partitions = cluster.ring().partitions if group != CONTROL else 0
                if partitions and not 0 <= group <= partitions:
                    raise ValueError(f"group={group}: this cluster has groups 0 to {partitions}")
        raise Unavailable(
            f"no leader of group {group} for {START_WAIT_S:g} s; {self._reports(launch)}"
        )

    # One node

    def kill(self, i: int) -> None:
        """SIGKILL node i and wait for it to exit."""
        self._running.kill(self._index(i))

    def stop(self, i: int) -> None:
        """SIGTERM node i, which transfers its leaderships, and wait for it to exit."""
        self._running.stop(self._index(i))

    def pause(self, i: int) -> None:
        """SIGSTOP node i: it keeps its connections and does nothing."""
        self._running.pause(self._index(i))

    def resume(self, i: int) -> None:
        """SIGCONT node i."""
        self._running.resume(self._index(i))

    def restart(self, i: int) -> None:
        """Start node i again, stopping it first if it is running, and wait until it responds. It
        may still have to catch up."""
        launch, index = self._running, self._index(i)
        launch.restart(index)
        self._await_response(launch, index)

    def pid(self, i: int) -> int:
        """The process id of node i."""
        return self._running.pid(self._index(i))

    def add_node(self) -> int:
        """Start a new node, wait until it has joined, and return its index. It is a voter, or a
        learner if there are enough voters. Its partitions move to it in the background.

        Raises `Unavailable` if it does not join in time.
        """
        launch = self._running
        if len(launch.indexes) >= NODES_MAX:
            raise ValueError(f"{NODES_MAX} nodes is the limit of a local cluster")
        plan = self._next_plan(len(launch.plans) + 1)
        with Administration(self.endpoints, START_WAIT_S, keys=self.keys) as cluster:
            index = launch.add(plan)
            try:
                cluster.add(plan.name, plan.endpoint, *plan.peer_endpoints, launch.write_key(index))
                self._save_layout(launch)
                launch.start(index)
                self._await_response(launch, index)
                self._await_member(launch, cluster, index)
            except BaseException:
                launch.remove(index)
                self._save_layout(launch)
                with contextlib.suppress(CoterieError):
                    cluster.remove(plan.name)
                raise
        return index

    def remove_node(self, i: int) -> None:
        """Remove node i permanently, even if it is dead. Its partitions move away, then it exits.
        Its data directory is left behind and can be deleted.

        Raises `Unavailable` on timeout, and ValueError for the last node.
        """
        launch, index = self._running, self._index(i)
        if len(launch.indexes) == 1:
            raise ValueError(f"node {i} is the last one; close() ends the cluster")
        name = launch.plans[index].name
        others = [plan.endpoint for plan in launch.plans if not plan.removed and plan.name != name]
        with Administration(others, START_WAIT_S, keys=self.keys) as cluster:
            cluster.remove(name)
            waiting = rounds(monotonic() + LEAVE_WAIT_S, POLL_S)
            if not any(cluster.member(name) is None for _ in waiting):
                text = f"{name} still holds partitions after {LEAVE_WAIT_S:g} s"
                raise Unavailable(f"{text}; the removal continues, see 'coterie member ls'")
        launch.remove(index)
        self._save_layout(launch)

    # Internals

    @property
    def _running(self) -> Launcher:
        if self._launch is None:
            raise ClusterClosed("the cluster is not running; use `with LocalCluster() as cluster:`")
        return self._launch

    def _index(self, i: int) -> int:
        i = check_integer("a node's index", i, "node1 is 0")
        plans = self._running.plans
        if not 0 <= i < len(plans):
            raise IndexError(f"node {i}: this cluster has nodes 0 to {len(plans) - 1}")
        if plans[i].removed:
            raise IndexError(f"node {i} was removed from this cluster")
        return i

    def _save_layout(self, launch: Launcher) -> None:
        if self._given is not None:
            save_layout(self._given, launch.plans)

    def _next_plan(self, number: int) -> NodePlan:
        client, peer, publish, http = find_free(4)
        return NodePlan(f"node{number}", client, peer, publish, http)

    def _new_launch(self) -> Launcher:
        launcher = partial(Launcher, env=self._env, one_leader=self._one_leader)
        if self._given is None:
            directory = Path(tempfile.mkdtemp(prefix="coterie-"))
            while True:
                with contextlib.suppress(PortInUse):  # Another cluster drew the same port just now.
                    return launcher(_new_plans(self._nodes), directory, remove=True)
        self._given.mkdir(parents=True, exist_ok=True)
        try:
            self._lock = DirectoryLock(self._given)
            return launcher(_load_or_create_layout(self._given, self._nodes), self._given)
        except BaseException as error:
            self._release()
            if not isinstance(error, DirectoryInUse | PortInUse):
                raise
            raise Unavailable(f"{error}; stop it, or use another data_dir") from error

    def _release(self) -> None:
        if self._lock is not None:
            self._lock.release()
            self._lock = None

    def _await_start(self, launch: Launcher, deadline: float) -> None:
        def all_run() -> bool:
            return all(map(launch.running, launch.indexes))

        if launch.await_ready(deadline, all_run, everybody=True) is None:
            raise Unavailable(f"the cluster did not start; {self._reports(launch)}")

    @staticmethod
    def _await_response(launch: Launcher, index: int) -> None:
        while not launch.await_response(index, START_WAIT_S):
            if launch.plans[index].name not in launch.progress():
                raise Unavailable(f"the node does not answer; {launch.report(index)}")

    @staticmethod
    def _await_member(launch: Launcher, cluster: Administration, index: int) -> None:
        name = launch.plans[index].name
        for _ in rounds(monotonic() + JOIN_WAIT_S, POLL_S):
            if not launch.running(index):
                break
            row = cluster.member(name)
            if row is not None and row.state == "member" and (row.voter or cluster.caught_up(name)):
                return
        raise Unavailable(f"{name} did not join; {launch.report(index)}")

    def _reports(self, launch: Launcher) -> str:
        return "\n  ".join(["the nodes:", *map(launch.report, launch.indexes)])


def _taken(launch: Launcher) -> bool:
    """Whether an exited node's port is in use, so that other ports may work."""
    return any(
        not is_free(port)
        for index, plan in enumerate(launch.plans)
        if not launch.running(index)
        for port in plan.ports
    )


def _new_plans(nodes: int) -> list[NodePlan]:
    ports = iter(find_free(4 * nodes))
    return [
        NodePlan(f"node{n}", next(ports), next(ports), next(ports), next(ports))
        for n in range(1, nodes + 1)
    ]


def _load_or_create_layout(directory: Path, nodes: int) -> list[NodePlan]:
    """The directory's saved layout, which fixes the peer addresses, or else a new one."""
    plans = load_layout(directory)
    if plans is None:
        plans = _new_plans(nodes)
        save_layout(directory, plans)
    there = sum(not plan.removed for plan in plans)
    if there != nodes:
        text = f"{directory} holds a cluster of {there}; start that, then add_node, remove_node"
        raise ValueError(f"nodes={nodes}: {text}")
    check_ports(plans)
    return plans
