"""Simulations with queue workloads pass, and fail when a queue safeguard is removed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from coterie.bench.verification.simulation.mix import LONG_LEASE_US
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import KINDS, Failed, Simulation
from coterie.bench.verification.simulation.workloads.queues import QueueWorkload
from coterie.clients.core.queues import automatic
from coterie.clients.core.queues.registry import QueueRegistry
from coterie.protocols.errors import Code
from coterie.protocols.plugin import Command, Failure, Moment, Request
from coterie.protocols.queue import plugin, snapshot
from coterie.protocols.queue.messages import DONE
from coterie.protocols.queue.queue import Queue
from coterie.protocols.queue.table import QueueTable
from coterie.protocols.replica import NO_DEDUP

pytestmark = pytest.mark.slow

Patch = pytest.MonkeyPatch
OPTIONS = Options(groups=3)
SEEDS_MAX = 60


def runs(least: int, options: Options = OPTIONS) -> Iterator[Simulation]:
    """Runs that have queues, by rising seeds."""
    for seed in range(least, least + 1_000):
        sim = Simulation(seed, options)
        if sim.checkers.queues.names:
            yield sim


def test_runs_with_queues_pass() -> None:
    counts: dict[str, int] = {}
    for _, sim in zip(range(6), runs(1), strict=False):
        sim.run()
        for name, count in sim.checkers.queues.counts.items():
            counts[name] = counts.get(name, 0) + count
    assert all(counts.values()), f"else nothing was tested: {counts}"


def test_a_primary_cut_off_from_the_others_takes_no_puts() -> None:
    """Clients are on both sides of the partition. No confirmed put is lost."""
    for _, sim in zip(range(2), runs(100, Options(groups=3, faults="isolate")), strict=False):
        sim.run()
        assert sim.faults.counts["isolate"] > 0


@pytest.fixture
def outages_meet_prefetching(monkeypatch: Patch) -> None:
    """Every client prefetches, and an outage begins only while a buffer holds a job."""
    begin, (outage, weight) = QueueWorkload.begin, KINDS["outage"]

    def begin_fast(workload):
        workload._fast = True
        begin(workload)

    def outage_if_prefetched(faults, node):
        if faults.clients.checkers.queues.prefetched():
            outage(faults, node)

    monkeypatch.setattr(QueueWorkload, "begin", begin_fast)
    monkeypatch.setitem(KINDS, "outage", (outage_if_prefetched, weight))


@pytest.mark.usefixtures("outages_meet_prefetching")
def test_a_long_outage_exposes_settlements_that_are_sent_only_once() -> None:
    options, send = Options(groups=3, faults="outage"), QueueRegistry.send
    symptom = r"lost the lease of its running job|0 waiting and \d+ leased"
    with Patch.context() as patch, pytest.raises(Failed, match=symptom) as failure:
        patch.setattr(QueueRegistry, "send", lambda *arguments, waits=False: send(*arguments))
        patch.setattr(automatic, "is_transient", lambda result: False)
        # About one run in ten finds it.
        for _, sim in zip(range(400), runs(180, options), strict=False):
            if all(one.visibility_us == LONG_LEASE_US for one in sim.scenario.queues.values()):
                sim.run()
    Simulation(failure.value.seed, options).run()  # with retries, the same seed passes


SAFEGUARDS: list[Callable[[Patch], None]] = []


def safeguard(remove: Callable[[Patch], None]) -> Callable[[Patch], None]:
    SAFEGUARDS.append(remove)
    return remove


@safeguard
def a_stale_ack_is_refused(patch: Patch) -> None:
    """Whoever had a message once may acknowledge it."""
    settle = Queue.settle

    def lenient(self: Any, moment: Moment, rows: Any) -> tuple[int, ...]:
        for row in rows:
            held = self.store.leased.get(row.id)
            if held is not None and row.verb == 0 and held.token != row.token:
                self.store.take_leased(held)
                self._ack(held)
                return (DONE,) * len(rows)
        return settle(self, moment, rows)

    patch.setattr(Queue, "settle", lenient)


@safeguard
def a_put_is_done_once(patch: Patch) -> None:
    """What is sent again is put again."""
    command = plugin.QueuePlugin.command

    def forgetful(self: Any, request: Request) -> Command:
        found = command(self, request)
        found.sequences = [NO_DEDUP] * len(found.sequences)
        return found

    patch.setattr(plugin.QueuePlugin, "command", forgetful)


@safeguard
def leases_that_run_out_are_found(patch: Patch) -> None:
    """Nobody looks at deadlines: what a dead consumer had is never delivered again."""
    patch.setattr(QueueTable, "next_deadline_us", lambda *_: None)
    patch.setattr(QueueTable, "passed", lambda self, time_us, limit: ())


@safeguard
def a_snapshot_holds_what_is_leased(patch: Patch) -> None:
    """Leases are left out of snapshots."""
    restore = snapshot._restore_records

    def partial(store: Any, place: int, records: Any) -> None:
        if place != snapshot.LEASED:
            restore(store, place, records)

    patch.setattr(snapshot, "_restore_records", partial)


@safeguard
def a_refused_put_is_not_done(patch: Patch) -> None:
    """A put that the leader refuses for lack of memory is proposed anyway."""
    fault = plugin.QueuePlugin._validate
    turn = iter(range(1 << 30))

    def lying(self: Any, request: Request, operation: Any) -> Failure | None:
        found = fault(self, request, operation)
        if found is None and type(operation) is plugin.Put and next(turn) % 7 == 0:
            number = len(request.sequences)
            command = Command("queue", 0, 0, 0, 0, [NO_DEDUP], [operation])
            self.port.propose(request.group, command, None)
            assert number
            return Failure(Code.FULL, "no room")
        return found

    patch.setattr(plugin.QueuePlugin, "_validate", lying)


@pytest.mark.parametrize("remove", SAFEGUARDS, ids=lambda remove: remove.__name__)
def test_a_missing_safeguard_is_detected(
    remove: Callable[[Patch], None], monkeypatch: Patch
) -> None:
    remove(monkeypatch)
    for _, sim in zip(range(SEEDS_MAX), runs(1), strict=False):
        try:
            sim.run()
        except Failed as failure:
            assert not isinstance(failure.__cause__, TypeError | AttributeError), "a bad patch"
            return
    pytest.fail(f"{SEEDS_MAX} runs went well without the rule: {remove.__doc__}")
