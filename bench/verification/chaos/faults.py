"""The faults of a chaos run.

Each is a generator: it injects the fault, yields its duration in seconds, and undoes it when
resumed. The end of a round cuts that duration short. A fault that cannot begin yields nothing. Data
is destroyed on one node at a time, and the cluster recovers before the next.
"""

from __future__ import annotations

import contextlib
import random
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple, TypeAlias

from ....clients.errors import CoterieError
from ....nodes.local.cluster import NodeNotRunning
from ....nodes.server.main import EXIT_DATA
from . import damage, flood, redis_faults
from .cluster import RUNNER, ChaosCluster
from .network import Network
from .redis_servers import REDIS_HOST
from .switch import Link
from .testbed import Broken, Testbed, wait_until

FULL = "disk full"
"""What a node logs when its disk is full."""

BEYOND_TIMEOUT_S = (1.5, 5.0)
"""By how much an outage outlasts the clients' timeout."""

MEMBERS_WAIT_S = 20.0

Fault: TypeAlias = Callable[[Testbed, random.Random], Iterator[float]]


def _on_a_node(fault: Callable[[Testbed, random.Random, int], Iterator[float]]) -> Fault:
    """Reserve a running node for the fault. If none is free, the fault cannot begin."""

    def reserving(testbed: Testbed, source: random.Random) -> Iterator[float]:
        if (index := testbed.take(source)) is not None:
            try:
                yield from fault(testbed, source, index)
            finally:
                testbed.release(index)

    return reserving


def _holding_members(testbed: Testbed, steps: Iterator[float]) -> Iterator[float]:
    """Run a fault with `testbed.members` held. If that lock stays taken, the fault cannot begin."""
    if testbed.members.acquire(timeout=MEMBERS_WAIT_S):
        try:
            yield from steps
        finally:
            testbed.members.release()


@_on_a_node
def kill(testbed: Testbed, source: random.Random, index: int) -> Iterator[float]:
    testbed.note(f"kill {testbed.cluster.name(index)}")
    testbed.cluster.kill(index)
    yield source.choice((0.0, source.uniform(0.1, 4.0)))
    testbed.restart(index)


@_on_a_node
def stop(testbed: Testbed, source: random.Random, index: int) -> Iterator[float]:
    testbed.note(f"stop {testbed.cluster.name(index)}")
    testbed.cluster.stop(index)
    yield source.uniform(0.0, 3.0)
    testbed.restart(index)


@_on_a_node
def pause(testbed: Testbed, source: random.Random, index: int) -> Iterator[float]:
    testbed.note(f"pause {testbed.cluster.name(index)}")
    testbed.cluster.pause(index)
    yield source.choice((source.uniform(0.05, 1.5), source.uniform(1.5, 5.0)))
    testbed.note(f"resume {testbed.cluster.name(index)}")
    testbed.cluster.resume(index)


def kill_all(testbed: Testbed, source: random.Random) -> Iterator[float]:
    return _holding_members(testbed, _all_down(testbed, source, power=False))


def power_loss(testbed: Testbed, source: random.Random) -> Iterator[float]:
    return _holding_members(testbed, _all_down(testbed, source, power=True))


def outage(testbed: Testbed, source: random.Random) -> Iterator[float]:
    """All nodes stay down for longer than the clients' timeout. Then each fails once more, so that
    every partition has a failover while the jobs from before the outage still run."""
    began = False
    for hold_s in kill_all(testbed, source):
        began = True
        yield hold_s
        _outlast_timeout(testbed, source)
    for index in testbed.cluster.indexes if began else ():
        yield 1.5
        if testbed.members.acquire(blocking=False):
            try:
                if index in testbed.cluster.indexes:
                    testbed.note(f"restart {testbed.cluster.name(index)}")
                    testbed.restart(index)
            finally:
                testbed.members.release()


def _outlast_timeout(testbed: Testbed, source: random.Random) -> None:
    """Unlike a yielded duration, this is not cut short."""
    time.sleep(testbed.cluster.mix.timeout_s + source.uniform(*BEYOND_TIMEOUT_S))


def upgrade(testbed: Testbed, source: random.Random) -> Iterator[float]:
    """Restart one old node with this checkout."""
    cluster = testbed.cluster
    if time.monotonic() < testbed.upgraded_at + testbed.upgrade_step_s or not cluster.old:
        return
    with testbed.members:
        if not cluster.old:  # The last one has left meanwhile.
            return
        index = source.choice(cluster.old)
        with testbed.reserved(index):
            testbed.note(f"upgrade {cluster.name(index)}")
            source.choice((cluster.stop, cluster.kill))(index)
            cluster.upgrade(index)
            yield source.uniform(0.0, 1.0)
            testbed.restart(index)
    testbed.upgraded_at = time.monotonic()


def _all_down(testbed: Testbed, source: random.Random, *, power: bool) -> Iterator[float]:
    cluster = testbed.cluster
    running = [i for i in cluster.indexes if cluster.running(i)]
    with ThreadPoolExecutor(len(running)) as pool:
        list(pool.map(cluster.kill, running))
    testbed.note("power loss" if power else "kill all")
    if power:
        torn = testbed.torn and source.random() < 0.7
        for index in cluster.indexes:
            lost = damage.power_off(cluster.home(index), source, torn=torn)
            testbed.events["unsynced bytes at a power loss"] += lost.unsynced
            testbed.events["bytes lost at a power loss"] += lost.lost
    yield source.uniform(0.0, 0.5)
    testbed.restart_all()
    testbed.await_converged()


def _damaging(harm: Callable[[Path, random.Random, set[str]], str]) -> Fault:
    @_on_a_node
    def damage_one(testbed: Testbed, source: random.Random, index: int) -> Iterator[float]:
        testbed.cluster.kill(index)
        where = harm(testbed.cluster.home(index), source, testbed.damaged_bodies)
        testbed.note(f"damage {testbed.cluster.name(index)}: {where}")
        yield source.uniform(0.0, 1.0)
        intact = testbed.restart(index, EXIT_DATA)
        if where.startswith("bodies/"):
            if not intact:
                raise Broken(f"{testbed.cluster.name(index)} did not start with damage to {where}")
            testbed.events["body files damaged"] += 1
        else:
            testbed.events["damage that mattered to nothing" if intact else "damage noticed"] += 1
        testbed.await_converged()

    def steps(testbed: Testbed, source: random.Random) -> Iterator[float]:
        # The other nodes must have everything that this one is about to lose.
        testbed.await_converged()
        yield from damage_one(testbed, source)

    return lambda testbed, source: _holding_members(testbed, steps(testbed, source))


def replace_disks(testbed: Testbed, source: random.Random) -> Iterator[float]:
    """An operator who trusts only `/health` wipes each node once the previous one returns 200."""
    cluster = testbed.cluster
    with testbed.members:
        testbed.await_healthy(*cluster.indexes)
        for index in source.sample(cluster.indexes, len(cluster.indexes)):
            with testbed.reserved(index):
                testbed.note(f"replace the disk of {cluster.name(index)}")
                cluster.kill(index)
                cluster.wipe(index)
                yield 0.0
                testbed.restart(index)
            testbed.await_healthy(index)
            testbed.events["disks replaced"] += 1


@_on_a_node
def wipe(testbed: Testbed, source: random.Random, index: int) -> Iterator[float]:
    """Restart a node on an empty disk. The fault lasts while the others refill it."""
    testbed.cluster.kill(index)
    testbed.cluster.wipe(index)
    testbed.restart(index)
    testbed.note(f"{testbed.cluster.name(index)} has lost its disk")
    yield source.uniform(1.0, 4.0)


def rollback(testbed: Testbed, source: random.Random) -> Iterator[float]:
    """Restart a node from an older copy of its directory, as after restoring a VM snapshot."""
    cluster = testbed.cluster
    with testbed.members, tempfile.TemporaryDirectory(dir=cluster.data_dir) as copy:
        testbed.await_converged()
        testbed.await_healthy(*cluster.indexes)
        index = source.choice(cluster.indexes)
        with testbed.reserved(index):
            cluster.kill(index)
            cluster.copy_directory(index, Path(copy))
            testbed.restart(index)
        testbed.await_healthy(index)
        yield source.uniform(0.5, 4.0)
        with testbed.reserved(index):
            testbed.note(f"roll back {cluster.name(index)}")
            cluster.kill(index)
            _await_replicated(cluster, without=index)
            cluster.restore_directory(index, Path(copy))
            testbed.restart(index)
        testbed.await_healthy(index)
        testbed.await_converged()


def _await_replicated(cluster: ChaosCluster, without: int) -> None:
    """Wait until the other nodes have all that a stopped node acknowledged. Otherwise another
    fault could hide the only remaining copy for longer than a restarted node waits for it."""
    goals: dict[str, int] = {}

    def behind() -> str:
        positions = cluster.positions(without)
        if positions is None:
            return "a node does not respond"
        for group, replicas in positions.items():
            last = max(last for _, last in replicas)
            goals[group] = min(last, goals.get(group, last))  # an uncommitted tail may be cut
        return ", ".join(f"group {g}" for g, own in positions.items() if min(own)[0] < goals[g])

    wait_until("not replicated", behind)


@_on_a_node
def full(testbed: Testbed, source: random.Random, index: int) -> Iterator[float]:
    """Fill one node's disk, and then free it, as the runbook says. The node must keep running."""
    testbed.note(f"fill the disk of {testbed.cluster.name(index)}")
    before = testbed.cluster.count_in_log(index, FULL)
    testbed.cluster.fill(index)
    yield source.uniform(4.0, 10.0)
    testbed.cluster.drain(index)
    noticed = testbed.cluster.count_in_log(index, FULL) > before
    if not testbed.cluster.running(index):
        raise Broken(f"on a full disk: {testbed.cluster.log_tail(index)}")
    testbed.events["full disk noticed" if noticed else "full disk not met"] += 1


def cut(testbed: Testbed, source: random.Random) -> Iterator[float]:
    """Partition a minority from the other nodes, and sometimes from the clients."""
    yield from _link(testbed, source, Link(cut=True), both=True)


def cut_one_way(testbed: Testbed, source: random.Random) -> Iterator[float]:
    yield from _link(testbed, source, Link(cut=True), both=False)


@_on_a_node
def cut_link(testbed: Testbed, source: random.Random, index: int) -> Iterator[float]:
    """Cut the link between two nodes. Both still reach all others."""
    network, one = testbed.network, testbed.cluster.name(index)
    assert network is not None
    other = source.choice([name for name in _nodes(testbed) if name != one])
    try:
        testbed.note(f"cut the link between {one} and {other}")
        network.set([one], [other], Link(cut=True))
        network.set([other], [one], Link(cut=True))
        yield source.uniform(4.0, 10.0)
    finally:
        testbed.note("all links work")
        network.heal()


def cut_clients(testbed: Testbed, source: random.Random) -> Iterator[float]:
    """Cut the clients off for longer than their timeout, while the cluster works."""
    network, nodes = testbed.network, _nodes(testbed)
    assert network is not None
    clients = [name for name in _everybody(network) if name not in (*nodes, REDIS_HOST)]
    try:
        testbed.note("cut the clients off")
        network.set(clients, nodes, Link(cut=True))
        network.set(nodes, clients, Link(cut=True))
        yield 0.0
        _outlast_timeout(testbed, source)
    finally:
        testbed.note("all links work")
        network.heal()


def delay(testbed: Testbed, source: random.Random) -> Iterator[float]:
    link = Link(delay_s=source.choice((0.01, 0.1, 0.4)), jitter_s=source.choice((0.0, 0.1)))
    yield from _link(testbed, source, link, both=True)


def lose(testbed: Testbed, source: random.Random) -> Iterator[float]:
    link = Link(loss=source.choice((0.02, 0.1, 0.3)))
    yield from _link(testbed, source, link, both=source.random() < 0.5)


def swizzle(testbed: Testbed, source: random.Random) -> Iterator[float]:
    """Cut nodes off one after the other, and bring them back in another order."""
    network, names = testbed.network, _nodes(testbed)
    assert network is not None
    everybody = _everybody(network)
    try:
        for connected in (False, True):
            source.shuffle(names)
            for name in names:
                link = Link(cut=not connected)
                testbed.note(f"{link} {name}")
                network.set([name], everybody, link)
                network.set(everybody, [name], link)
                yield source.uniform(0.1, 0.8)
    finally:
        network.heal()


def _link(testbed: Testbed, source: random.Random, link: Link, *, both: bool) -> Iterator[float]:
    network, names = testbed.network, _nodes(testbed)
    assert network is not None
    source.shuffle(names)
    some = names[: source.randint(1, max(len(names) // 2, 1))]
    others = [name for name in names if name not in some]
    if source.random() < 0.4:
        others = [name for name in _everybody(network) if name not in some]
    try:
        testbed.note(f"{link} {some} → {others}, {both=}")
        network.set(some, others, link)
        if both:
            network.set(others, some, link)
        yield source.choice((source.uniform(0.2, 1.0), source.uniform(1.0, 6.0)))
    finally:
        testbed.note("all links work")
        network.heal()


def _nodes(testbed: Testbed) -> list[str]:
    return [testbed.cluster.name(index) for index in testbed.cluster.indexes]


def _everybody(network: Network) -> list[str]:
    """The hosts of nodes, clients and Redis. The runner is never cut off."""
    return [name for name in list(network.hosts) if name != RUNNER]


def kill_client(testbed: Testbed, source: random.Random) -> Iterator[float]:
    assert testbed.clients is not None
    living = testbed.clients.living()
    if living:
        yield 0.0
        testbed.clients.kill(source.choice(living))


def pause_client(testbed: Testbed, source: random.Random) -> Iterator[float]:
    assert testbed.clients is not None
    living = testbed.clients.living()
    if living:
        one = source.choice(living)
        testbed.clients.pause(one)
        try:
            yield source.choice((source.uniform(0.1, 1.0), source.uniform(1.0, 5.0)))
        finally:
            testbed.clients.resume(one)


def overload(testbed: Testbed, source: random.Random) -> Iterator[float]:
    """Batch jobs flood the cluster beside the workloads."""
    assert testbed.clients is not None
    with contextlib.ExitStack() as jobs:
        for load in source.choices(list(flood.LOADS), k=source.randint(1, 3)):
            jobs.enter_context(testbed.clients.flooding(load))
            testbed.note(f"flood of {load}")
        yield source.uniform(2.0, 6.0)
    testbed.note("the floods end")


def transfer(testbed: Testbed, source: random.Random) -> Iterator[float]:
    """Move the leaderships of a few groups. The first partitions hold most cache keys."""
    for group in (1, source.randint(0, 3), source.randint(1, 12)):
        index = source.choice(testbed.cluster.indexes)
        if testbed.cluster.transfer(group, index):
            testbed.note(f"group {group} moves to {testbed.cluster.name(index)}")
            testbed.events["transfers started"] += 1
        yield source.uniform(0.0, 0.5)


def members(testbed: Testbed, source: random.Random) -> Iterator[float]:
    """One node joins, then one leaves."""
    for change in (_join, _leave):
        if not testbed.members.acquire(timeout=MEMBERS_WAIT_S):
            return
        try:
            change(testbed, source)
        except (CoterieError, NodeNotRunning) as error:
            testbed.events[f"{change.__name__.strip('_')} not done"] += 1
            testbed.events[f"  {str(error).splitlines()[0][:100]}"] += 1
        finally:
            testbed.members.release()
        yield source.uniform(0.5, 3.0)


def _join(testbed: Testbed, source: random.Random) -> None:
    if testbed.cluster.crowded:
        return
    index = testbed.cluster.add_node()
    testbed.note(f"{testbed.cluster.name(index)} joined")
    testbed.joined(index)
    testbed.events["nodes joined"] += 1


def _leave(testbed: Testbed, source: random.Random) -> None:
    testbed.await_converged()
    index = testbed.take(source)
    if index is None:
        return
    name = testbed.cluster.name(index)
    try:
        testbed.note(f"{name} leaves")
        testbed.cluster.remove_node(index)
        testbed.events["nodes left"] += 1
        if testbed.network is not None:
            testbed.network.remove(name)
    finally:
        testbed.release(index)


class Kind(NamedTuple):
    """Faults of one `lane` run in sequence and lanes run concurrently. `needs` names the
    feature of the sandbox or the mix that the fault requires."""

    fault: Fault
    lane: str
    weight: int
    needs: str = ""
    nodes_min: int = 1


KINDS: dict[str, Kind] = {
    "kill": Kind(kill, "processes", 4),
    "stop": Kind(stop, "processes", 2),
    "pause": Kind(pause, "processes", 4),
    "kill-all": Kind(kill_all, "processes", 1),
    "power-loss": Kind(power_loss, "processes", 2),
    "outage": Kind(outage, "processes", 2),
    "flip": Kind(_damaging(damage.flip), "processes", 1, nodes_min=3),
    "truncate": Kind(_damaging(damage.truncate), "processes", 1, nodes_min=3),
    "full": Kind(full, "processes", 1, "disks"),
    "cut": Kind(cut, "network", 3, "network"),
    "cut-one-way": Kind(cut_one_way, "network", 2, "network"),
    "cut-clients": Kind(cut_clients, "network", 1, "network"),
    "delay": Kind(delay, "network", 2, "network"),
    "lose": Kind(lose, "network", 2, "network"),
    "swizzle": Kind(swizzle, "network", 1, "network"),
    "kill-client": Kind(kill_client, "clients", 1),
    "pause-client": Kind(pause_client, "clients", 2),
    "overload": Kind(overload, "clients", 1),
    "members": Kind(members, "members", 1),
    "transfer": Kind(transfer, "leaders", 3, nodes_min=3),
    "replace-disks": Kind(replace_disks, "members", 2, nodes_min=3),
    "rollback": Kind(rollback, "members", 1, nodes_min=3),
    "upgrade": Kind(upgrade, "upgrade", 1, "upgrade"),
    "redis-restart": Kind(redis_faults.restart, "redis", 2, "redis"),
    "redis-pause": Kind(redis_faults.pause, "redis", 1, "redis"),
    "redis-flush": Kind(redis_faults.flush, "redis", 2, "redis"),
    "redis-rollback": Kind(redis_faults.rollback, "redis", 1, "redis"),
    "redis-failover": Kind(redis_faults.failover, "redis", 2, "redis"),
    "redis-switchover": Kind(redis_faults.switchover, "redis", 2, "redis"),
    "kill-sentinels": Kind(redis_faults.kill_sentinels, "redis", 1, "redis"),
}
