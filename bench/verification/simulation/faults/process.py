"""Process, machine and clock faults, and membership changes.

A power loss drops memory and unsynced data. A clock can run slow, stop, or run fast within the
documented bound, but never goes backwards. One wall clock per run may jump either way.
"""

from __future__ import annotations

from typing import Any

from ..clock import DRIFT_MAX
from ..node import SimulatedNode, engines_of
from .injector import Faults, Kinds

PAUSE_MIN_S, PAUSE_MAX_S = 0.001, 10.0
SLEEP_MIN_S, SLEEP_MAX_S = 60.0, 5_400.0
CLOCK_S = 4.0
OUTAGES_MAX = 2
DECLINE_S = 6.0
WATCH_S = 0.001


def crash(faults: Faults, node: SimulatedNode) -> None:
    """The machine loses power."""
    if node.up:
        faults.count("crash", node.name)
        faults.cluster.power_cycle(node)


def kill(faults: Faults, node: SimulatedNode) -> None:
    """The process is killed. Half of the time the power fails just after the restart, when the node
    might rely on data that was never synced."""
    if not node.up:
        return
    faults.count("kill", node.name)
    node.crash(power=False)
    down_s = faults.cluster.down_s()
    faults.cluster.restart(node, down_s)

    def lose_power() -> None:
        if node.up:
            faults.cluster.power_cycle(node)

    if faults.random.random() < 0.5:
        faults.later(down_s + faults.random.random() * 0.02, lose_power)


def crash_in_turn(faults: Faults, node: SimulatedNode) -> None:
    """Power fails between two effects of the next turn, the next write or the next vote."""
    if node.up:
        when = faults.random.choice(("turn", "write", "vote"))
        faults.count("crash_in_turn", f"{node.name}, next {when}")
        node.fail_in = when


def power_cut(faults: Faults, node: SimulatedNode) -> None:
    """All nodes lose power at once."""
    faults.count("power_cut")
    _cut_power(faults)


def outage(faults: Faults, node: SimulatedNode) -> None:
    """All nodes lose power for longer than any client's timeout. The run is that much longer.

    With queues, it waits a few seconds for a moment at which a job will begin during the outage.
    """
    cluster, now = faults.cluster, faults.scheduler.now
    if faults.scheduler.asleep:
        return
    if now < cluster.down_until_s or faults.counts.get("outage", 0) >= OUTAGES_MAX:
        return
    early = faults.scenario.queues and not faults.clients.checkers.queues.prefetched()
    if early and faults.random.random() < 0.95:
        faults.later(0.2, lambda: outage(faults, node))
        return
    seconds = faults.clients.longest_timeout_s() * faults.random.uniform(1.1, 1.6)
    faults.count("outage", f"{seconds:.1f} s")
    cluster.down_until_s = now + seconds
    faults.end_s += seconds
    faults.network.end_s += seconds
    _cut_power(faults)
    faults.later(seconds, lambda: faults.clients.note_outage(now))


def _cut_power(faults: Faults) -> None:
    for each in list(faults.cluster.nodes.values()):
        if each.up:
            faults.cluster.power_cycle(each)


def pause(faults: Faults, node: SimulatedNode) -> None:
    """The process is stopped for a while (SIGSTOP, a garbage collector, a hypervisor)."""
    if node.up and not node.paused:
        faults.count("pause", node.name)
        seconds = PAUSE_MIN_S * (PAUSE_MAX_S / PAUSE_MIN_S) ** faults.random.random()
        node.pause(faults.scheduler.now + seconds)


def sleep(faults: Faults, node: SimulatedNode) -> None:
    """All machines are suspended for up to 90 minutes."""
    seconds = SLEEP_MIN_S + faults.random.random() * (SLEEP_MAX_S - SLEEP_MIN_S)
    faults.count("sleep", f"{seconds:.0f} s")
    faults.scheduler.suspend(seconds)
    faults.end_s += seconds
    faults.network.end_s += seconds
    for each in faults.cluster.nodes.values():
        each.pause(max(faults.scheduler.awake_s, each.paused_until_s))
    faults.clients.sleep(faults.scheduler.awake_s)


def restart(faults: Faults, node: SimulatedNode) -> None:
    """The node stops gracefully and starts again."""
    if node.up:
        faults.count("restart", node.name)
        node.leave()


def clock_rate(faults: Faults, node: SimulatedNode) -> None:
    """The clock runs slow, or as fast as allowed. Skipped in runs with a cache, whose leases assume
    bounded drift."""
    if faults.scenario.caches.enabled:
        return
    rate = faults.random.choice((0.1, 0.5, 0.9, 1.0 + 2 * DRIFT_MAX))
    _change_rate(faults, node, "clock_rate", rate)


def clock_stop(faults: Faults, node: SimulatedNode) -> None:
    """The clock stops. Skipped in runs with a cache."""
    if faults.scenario.caches.enabled:
        return
    _change_rate(faults, node, "clock_stop", 0.0)


def wrong_clock(faults: Faults, node: SimulatedNode) -> None:
    """A wall clock jumps by up to three years. It stays wrong, and is the only one that is."""
    cluster = faults.cluster
    if len(cluster.nodes) < 3:
        return
    nodes = (cluster.nodes | cluster.removed).values()
    node = next((each for each in nodes if each.clock.wall_error_s), node)
    node.clock.wall_error_s = faults.random.choice((-1, 1)) * 10 ** faults.random.uniform(-1, 8)
    faults.count("wrong_clock", f"{node.name}: {node.clock.wall_error_s:+g} s")


def _change_rate(faults: Faults, node: SimulatedNode, kind: str, rate: float) -> None:
    faults.count(kind, f"{node.name}: {rate:g}")
    node.run_at(rate)

    def heal() -> None:
        node.clock.heal(faults.scheduler.now)
        node.run_at(node.clock.rate)

    faults.later(faults.random.random() * CLOCK_S, heal)


def crash_client(faults: Faults, node: SimulatedNode) -> None:
    """A client crashes and a new one replaces it."""
    faults.count("crash_client", faults.clients.crash(faults.random))


def pause_client(faults: Faults, node: SimulatedNode) -> None:
    faults.count("pause_client", faults.clients.pause(faults.random))


def add_node(faults: Faults, node: SimulatedNode) -> None:
    name = faults.membership.add()
    if name:
        faults.count("add_node", name)


def remove_node(faults: Faults, node: SimulatedNode) -> None:
    name = faults.membership.remove()
    if name:
        faults.count("remove_node", name)


def remove_node_or_leader(faults: Faults, node: SimulatedNode) -> None:
    if node.leads() and faults.random.random() < 0.5:
        _interrupt_removal(faults, node)
    else:
        remove_node(faults, node)


def _interrupt_removal(faults: Faults, leader: SimulatedNode) -> None:
    """No peer accepts a transfer, so a leader appends its own removal. Then it crashes."""
    if faults.membership.remove(leader.name) != leader.name:
        return
    faults.count("remove_node", f"{leader.name}, interrupted")
    rafts: list[Any] = [engine.log for engine in engines_of(faults.cluster.nodes)]
    for raft in rafts:
        raft.decline_transfers()
    until_s = faults.scheduler.now + DECLINE_S

    def watch() -> None:
        raft: Any = leader.engine and leader.engine.log
        is_leaving = raft and any(group.is_leaving for group in raft.groups.values())
        if not is_leaving and not faults.healed and faults.scheduler.now < until_s:
            faults.scheduler.at(faults.scheduler.now + WATCH_S, watch)
            return
        for each in rafts:
            each.turn.accepts_transfers = True
        if is_leaving and not faults.healed:
            faults.random.choice((kill, power_cut))(faults, leader)

    watch()


def transfer(faults: Faults, node: SimulatedNode) -> None:
    """The operator transfers a leadership."""
    what = faults.membership.transfer()
    if what:
        faults.count("transfer", what)


KINDS: Kinds = {
    "crash": (crash, 3.0),
    "crash_in_turn": (crash_in_turn, 1.5),
    "kill": (kill, 0.7),
    "power_cut": (power_cut, 0.3),
    "outage": (outage, 1.0),
    "pause": (pause, 2.0),
    "sleep": (sleep, 0.1),
    "restart": (restart, 0.7),
    "clock_rate": (clock_rate, 0.5),
    "clock_stop": (clock_stop, 0.5),
    "wrong_clock": (wrong_clock, 1.0),
    "crash_client": (crash_client, 0.5),
    "pause_client": (pause_client, 0.5),
    "add_node": (add_node, 0.4),
    "remove_node": (remove_node_or_leader, 0.4),
    "transfer": (transfer, 0.7),
}
