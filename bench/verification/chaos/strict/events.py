"""What a site does every week, one thing at a time, and as the manual says to do it."""

from __future__ import annotations

import time
from collections.abc import Callable

from .....nodes.admin import rotation
from .....protocols.plugin import CONTROL
from ..stepwise.operator import POLL_S, Operator
from ..testbed import Broken, wait_until
from . import data
from .clients import Clients
from .messages import EVERYTHING, VETERAN
from .sizes import Sizes
from .worker import TURNS

PAUSE_S = (0.1, 0.95)

TRANSFER_S = 10.0
"""A transfer that has had no effect by then was given up."""

FAILOVER_S = 5.0
"""Service must be normal this long after a node has died."""

WRITE_BACK_S = 0.3
"""Dirty lines are written back within this time."""


class Routine:
    """Each event returns once the cluster has settled."""

    def __init__(self, operator: Operator, clients: Clients) -> None:
        self._operator = operator
        self._cluster = operator.cluster
        self._random = operator.random
        self._note = operator.note
        self._clients = clients

    def publish(self, without: int | None = None) -> None:
        """Give new clients the members, and HTTP callers the nodes that are in service."""
        cluster = self._cluster
        urls = dict(zip(cluster.indexes, cluster.http, strict=True))
        http = tuple(urls[index] for index in self._cluster.living if index != without)
        self._clients.order(endpoints=tuple(cluster.endpoints), http=http)

    def restart(self) -> None:
        cluster = self._cluster
        index = self._take_out_of_service()
        self._note(f"stop {cluster.name(index)}")
        cluster.stop(index)
        if code := cluster.exit_code(index):
            ended = f"{cluster.name(index)} ended with {code} after SIGTERM"
            raise Broken(f"{ended}:\n{cluster.log_tail(index)}")
        self._note(f"start {cluster.name(index)}")
        cluster.restart(index)
        self._settle()

    def transfer(self) -> None:
        """Move group 0, a partition of the veteran and any other."""
        with self._cluster.administration() as cluster:
            leaders = cluster.leaders()
        partitions = [group for group in leaders if group != CONTROL]
        veterans = [group for group in partitions if leaders[group] == self._cluster.name(VETERAN)]
        for groups in ([CONTROL], veterans, partitions):
            if groups:
                self._move(self._random.choice(groups))
        self._settle()

    def replace_node(self) -> None:
        cluster = self._cluster
        self._note("add a node")
        cluster.add_node()
        self._settle()
        index = self._take_out_of_service()
        self._note(f"remove {cluster.name(index)}")
        cluster.remove_node(index)
        self._settle()
        cluster.check_revoked(index)

    def rotate_keys(self) -> None:
        for step in rotation.NEXT_ACTION:
            self._note(f"key rotation: {step}")
            self._cluster.rotate(step)
            for index in self._cluster.living:
                self._note(f"key rotation: {step} at {self._cluster.name(index)}")
                self._copy_key(index)

    def pause_node(self) -> None:
        self._operator.pause_node(PAUSE_S)
        self._settle()

    def pause_worker(self) -> None:
        """The workers first stop taking turns. A pause can outlast the rest of a lease, and a
        dirty line is then only safe while nobody else uses its key."""
        self._clients.order(resting=(TURNS,))
        time.sleep(WRITE_BACK_S)
        self._operator.pause_client(self._random.choice(self._operator.clients[:-1]), PAUSE_S)
        self._clients.order(resting=())

    def kill_one(self, sizes: Sizes) -> None:
        """A crash may lose dirty and volatile values, so the clients make no calls during the
        failover. They keep their locks, consumers, near caches and routes."""
        cluster = self._cluster
        index = self._take_out_of_service()
        self._clients.order(resting=(EVERYTHING,))
        time.sleep(WRITE_BACK_S)
        self._operator.take_down("kill", cluster.kill, index)
        time.sleep(FAILOVER_S)
        with cluster.client() as client:
            data.fill_volatile(client, sizes)
        self._clients.order(resting=())

    def _take_out_of_service(self) -> int:
        index = self._random.choice([index for index in self._cluster.living if index != VETERAN])
        self.publish(without=index)
        return index

    def _copy_key(self, index: int) -> None:
        def reloads() -> int:
            return self._cluster.count_in_log(index, "keys reloaded")

        before = reloads()
        self._cluster.copy_key(index)
        wait_until("no reload", lambda: "" if reloads() > before else self._cluster.name(index))
        self._settle()

    def _move(self, group: int) -> None:
        living = {self._cluster.name(index) for index in self._cluster.living}
        with self._cluster.administration() as cluster:
            replicas = {
                name: status["raft"]["groups"].get(str(group), {})
                for name, status in cluster.described().items()
            }
            followers = [name for name, own in replicas.items() if own.get("role") == "follower"]
            if not followers:
                return
            target = self._random.choice(sorted(living.intersection(followers)))
            self._note(f"transfer group {group} to {target}")
            cluster.transfer_leadership(group, target)
            deadline = time.monotonic() + TRANSFER_S
            while cluster.leader(group) != target and time.monotonic() < deadline:
                time.sleep(POLL_S)

    def _settle(self) -> None:
        self._operator.settle()
        self.publish()


EVENTS: dict[str, Callable[[Routine], None]] = {
    "restart": Routine.restart,
    "transfer": Routine.transfer,
    "replace-node": Routine.replace_node,
    "rotate-keys": Routine.rotate_keys,
    "pause": Routine.pause_node,
    "pause-client": Routine.pause_worker,
}

WITH_ONE_DEAD = ("transfer", "pause", "pause-client")
