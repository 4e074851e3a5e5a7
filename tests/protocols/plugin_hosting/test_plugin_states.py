"""The table of a hosted plugin's states lists exactly what the code does."""

import pytest

from coterie.nodes.engine.assembly import replicas_of
from coterie.protocols.plugin_hosting.hosted_machine import HostedMachine
from coterie.protocols.plugin_hosting.states import MISSING, NEXT, RUNNING, STOPPED
from coterie.protocols.raft.snapshotting import compaction
from coterie.protocols.registry import builtin
from coterie.protocols.replica.restoring import restore

from support.plugin_engines import Engines
from support.sales_plugin import Book, Sold, code, raising, save, sell


def picky(book, moment, sale):
    return raising(book) if sale.count == 3 else Book.apply(book, moment, sale)


def a_bug_and_its_fix():
    cluster = Engines(code(apply=picky))
    sell(cluster, 1), sell(cluster, 3)
    assert cluster.guest("n2").state is STOPPED
    save(cluster)
    cluster.restart(code(b"cannot start", __init__=raising))
    cluster.restart(code(b"fixed"))
    assert sell(cluster, 0) == Sold(4)


def a_tool_without_a_node():
    cluster = Engines(code())
    sell(cluster, 8)
    save(cluster)
    replicas = replicas_of([*builtin(), code(b"cannot start", __init__=raising)()])
    for number, group in cluster.engines["n0"].log.groups.items():
        replica = replicas.make(number)
        restore(replica, compaction.stream(group))
    assert replica.hosting.guests["sales"].state is STOPPED


def a_replica_with_wrong_data():
    cluster = Engines(code(), digest_operations=4)
    odd = next(node for node in cluster.engines if node != cluster.leader(1))
    cluster.machine(odd).total += 1
    for _ in range(4):
        sell(cluster, 1)
    cluster.run(500)
    assert cluster.guest(odd).state is RUNNING and cluster.machine(odd).total == 4


def test_every_transition_occurs_and_no_other(monkeypatch):
    seen, change = {}, HostedMachine._on

    def record(machine, event):
        before = machine.state
        change(machine, event)
        seen[before, event] = machine.state

    monkeypatch.setattr(HostedMachine, "_on", record)
    a_bug_and_its_fix()
    a_tool_without_a_node()
    a_replica_with_wrong_data()
    assert seen == NEXT


def test_nothing_else_can_set_a_state():
    with pytest.raises(AttributeError):
        Engines(code()).guest("n2").state = STOPPED


@pytest.mark.slow
def test_a_missing_plugin_stays_so_through_snapshots_and_resyncs():
    cluster = Engines(code(), journal_bytes=500)
    cluster.restart(nodes=["n2"])
    for _ in range(30):
        sell(cluster, 1, turns=20)
    save(cluster)
    cluster.restart(nodes=["n2"])
    assert cluster.guest("n2").state is MISSING
