"""A running plugin's journal is on disk, and is read back whole when it is needed."""

import gc
import tracemalloc

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.placement.messages import Changed, ReadState, SetPlugin, StatePiece
from coterie.protocols.plugin import Command, Migration
from coterie.protocols.plugin_hosting.states import LOADING, READING, RUNNING, STOPPED
from coterie.protocols.records import COMMANDS, EntryRecord

from support.plugin_engines import NODES, Engines
from support.sales_plugin import Book, Sell, Sold, code, raising, save, sell, stopped

MIB = 1 << 20


class SlowDisks(Engines):
    """The reads of the nodes in `slow` wait until `release`. Logs keep no tail in memory."""

    def __init__(self, *plugins, **settings):
        self.slow = []
        self.held = []
        super().__init__(*plugins, **{"tail_bytes": 0, "piece_bytes": 64, **settings})

    def _execute(self, node, effects):
        super()._execute(node, effects)
        if node in self.slow:
            inbox = self.inboxes[node]
            reads = [one for one in inbox if one[0].__name__.endswith("fetched")]
            self.held += [(node, one) for one in reads]
            for one in reads:
                inbox.remove(one)

    def release(self):
        self.slow = []
        for node, read in self.held:
            self.inboxes[node].append(read)
        self.held = []
        self.run(200)


def follower(cluster):
    return next(node for node in NODES if node != cluster.leader(1))


def fail_once(cluster, node):
    cluster.machine(node).apply = lambda *_: raising(cluster.machine(node))


def test_a_restored_plugin_is_in_memory_once_and_never_twice():
    def restore(book, chunk):
        book.rows = [*getattr(book, "rows", ()), bytearray(chunk)]

    def snapshot(book):
        return (bytes([n]) * (MIB // 4) for n in range(64))

    cluster = Engines(code(None, snapshot=snapshot, restore=restore), nodes=("n0",))
    sell(cluster, 1)
    save(cluster)
    gc.collect()
    tracemalloc.start()
    try:
        cluster.restart(code(None, snapshot=snapshot, restore=restore))
        now, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(cluster.machine("n0").rows) == 64
    assert 16 * MIB < now <= peak < 22 * MIB


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_second_try_reads_the_disk_while_the_log_goes_on(has_snapshot):
    cluster = SlowDisks(code())
    key = (bytes(16), 0)
    assert sell(cluster, 1, key=key) == Sold(0)
    if has_snapshot:
        save(cluster)
    sell(cluster, 2)
    cluster.slow = [node := follower(cluster)]
    assert cluster.guest(node).data.journal is None
    fail_once(cluster, node)
    for count in (4, 8, 16):
        sell(cluster, count)
    assert cluster.guest(node).state is READING
    cluster.release()
    assert cluster.machine(node).total == 31 and cluster.guest(node).data.journal is None
    assert len(cluster.engines[node].replicas[1].keyed.tables["sales"].records) == 1
    cluster.assert_equal()


def test_a_second_try_takes_the_operations_that_come_while_it_loads():
    def restore(book, chunk):
        book.total = chunk[0]

    cluster = Engines(code(snapshot=lambda book: [bytes([book.total])] * 200, restore=restore))
    sell(cluster, 1)
    save(cluster)
    fail_once(cluster, node := follower(cluster))
    sell(cluster, 2, turns=20)
    sell(cluster, 4)
    assert cluster.guest(node).state is LOADING
    cluster.run(300)
    assert cluster.machine(node).total == 7


def test_a_snapshot_from_before_a_removal_is_not_the_base():
    cluster = SlowDisks(code())
    sell(cluster, 8)
    save(cluster)
    for engine in cluster.engines.values():
        engine.log.snapshots.saving = 0  # Another group's snapshot takes long.
    for change in (SetPlugin("sales", False, 0), SetPlugin("sales", True, 1)):
        assert cluster.call("placement", 0, change, turns=100) == Changed()
    assert sell(cluster, 1) == Sold(0)
    fail_once(cluster, node := follower(cluster))
    sell(cluster, 2, turns=100)
    assert cluster.machine(node).total == 3


def test_a_read_of_the_log_that_finds_nothing_is_repeated():
    cluster = SlowDisks(code())
    sell(cluster, 1)
    cluster.slow = [node := follower(cluster)]
    fail_once(cluster, node)
    sell(cluster, 2)
    cluster.held = [(node, (*read[:-1], [])) for _, read in cluster.held]
    cluster.release()
    assert cluster.machine(node).total == 3 and "unreadable" not in str(cluster.warnings)


def test_a_node_that_reads_a_journal_has_not_replayed_its_log():
    cluster = SlowDisks(code())
    sell(cluster, 1)
    cluster.slow = [node := follower(cluster)]
    fail_once(cluster, node)
    sell(cluster, 2)
    code_in_force = cluster.engines[node].hosted.code
    group = cluster.engines[node].hosted._groups[1]
    assert not code_in_force.has_replayed(group)
    cluster.release()
    assert code_in_force.has_replayed(group)


def test_a_leaders_snapshot_does_not_wait_for_a_read():
    cluster = SlowDisks(code(group=0))
    sell(cluster, 1, group=0)
    cluster.slow = [node := next(one for one in NODES if one != cluster.leader(0))]
    cluster.guest(node, group=0).stop("apply", MemoryError())
    sell(cluster, 2, group=0)
    away = cluster.engines.pop(node)
    sell(cluster, 4, group=0)
    save(cluster, 0)
    cluster.run(300)
    cluster.engines[node] = away
    cluster.run(500)
    assert away.log.snapshots.installed and cluster.machine(node, group=0).total == 7


def test_a_transient_exception_has_a_second_try_and_fails_no_call():
    cluster = SlowDisks(code(), nodes=("n0",))
    for total in (1, 2, 3):
        cluster.slow = ["n0"]
        fail_once(cluster, "n0")
        sell(cluster, 1)
        assert sell(cluster, 0).code is Code.BUSY
        cluster.release()
        assert sell(cluster, 0) == Sold(total)


@pytest.mark.slow
@pytest.mark.parametrize("pause_s", [0, 61])
def test_a_plugin_stops_if_it_raises_again_soon_after_each_second_try(pause_s):
    cluster = Engines(code(), nodes=("n0",))
    for _ in range(4):
        assert not stopped(cluster) and "plugin stopped" not in str(cluster.warnings)
        cluster.run(100 * pause_s)
        fail_once(cluster, "n0")
        sell(cluster, 1, turns=50)
    assert stopped(cluster) == ([] if pause_s else ["n0"])


def test_a_snapshot_may_fail_for_a_while_after_many_operations():
    cluster = SlowDisks(code(None), nodes=("n0",), journal_bytes=1_000)
    cluster.engines["n0"].log.snapshots.saving = 0  # Another group's snapshot takes long.
    for _ in range(60):
        sell(cluster, 1)
    cluster.machine("n0").snapshot = lambda: {}[1]
    cluster.engines["n0"].log.snapshots.saving = None
    save(cluster)
    cluster.run(1200)
    assert cluster.guest("n0").data.is_full() and sell(cluster, 0) == Sold(60)
    for _ in range(60):
        sell(cluster, 1)
    cluster.run(600)
    assert stopped(cluster) == ["n0"]


def test_a_read_waits_for_the_replica_to_reach_a_recorded_snapshot():
    """A leader's snapshot is only recorded if its entries were committed here meanwhile."""
    cluster = Engines(code())
    sell(cluster, 1)
    node = follower(cluster)
    group = cluster.engines[node].hosted._groups[1]
    data = cluster.guest(node).data
    data.note_snapshot(group.replica.applied + 1)
    assert not any(data.read(group) for _ in range(10)) and data.journal is None


def test_an_unchecked_edit_has_its_journal_in_memory_only_for_a_snapshot():
    cluster = SlowDisks(code())
    sell(cluster, 1)
    cluster.restart(code(b"edited"), nodes=[node := follower(cluster)])
    cluster.engines[cluster.leader(1)].hosted.code.append_checksums = lambda group: None
    sell(cluster, 2, turns=1000)
    cluster.cut = [1]  # No heartbeat gives the group a turn.
    cluster.run(2)
    assert not cluster.guest(node).prepare_snapshot()
    cluster.run(8)
    assert cluster.guest(node).prepare_snapshot()
    cluster.cut = ()
    save(cluster)
    cluster.run(20)
    snapshot = cluster.engines[node].log.groups[1].snapshot
    assert snapshot and b"/journal/sales" in cluster.files[snapshot]
    assert cluster.guest(node).data.journal is None


def test_an_operation_is_found_among_repeats_and_refused_commands():
    cluster = SlowDisks(code())
    group = cluster.engines[cluster.leader(1)].log.groups[1]
    commands = [
        Command("sales", 7, 0, 0, 1, [-1], [Sell(64)]),  # It is past its deadline.
        Command("sales", 7, 0, 0, 10**8, [-1, 50, 50, 51], [Sell(1), Sell(2), Sell(32), Sell(4)]),
    ]
    group.clock()
    group.lead(COMMANDS, group.replica.codec.encode(commands))
    cluster.run(20)
    fail_once(cluster, node := follower(cluster))
    sell(cluster, 8, turns=100)
    assert cluster.machine(node).total == 15


def test_a_snapshot_waits_for_the_journal_and_holds_up_no_other_group():
    cluster = SlowDisks(code(), partitions=2)
    sell(cluster, 1)
    cluster.slow = [node := follower(cluster)]
    cluster.guest(node).stop("apply", MemoryError())
    sell(cluster, 2)
    save(cluster, 1), save(cluster, 2)
    groups = cluster.engines[node].log.groups
    assert groups[1].snapshot is None and groups[2].snapshot is not None
    cluster.release()
    assert groups[1].snapshot is not None
    cluster.restart(code())
    assert cluster.machine(node).total == 3


def test_a_read_begins_again_when_a_snapshot_replaces_its_entries():
    cluster = SlowDisks(code())
    sell(cluster, 1)
    save(cluster)
    sell(cluster, 2)
    cluster.slow = [node := follower(cluster)]
    engine = cluster.engines[node]
    engine.log.snapshots.schedule(engine.log.groups[1])
    cluster.run(1)
    saved = next(one for one in cluster.inboxes[node] if one[0].__name__ == "on_saved")
    cluster.inboxes[node].remove(saved)
    fail_once(cluster, node)
    sell(cluster, 4)
    cluster.inboxes[node].append(saved)
    cluster.run(5)
    cluster.release()
    assert cluster.machine(node).total == 7
    assert "unreadable" not in str(cluster.warnings)


def lose_entries(cluster, node):
    cluster.records[node] = [one for one in cluster.records[node] if type(one) is not EntryRecord]


def cut_snapshot(cluster, node):
    save(cluster)
    snapshot = cluster.engines[node].log.groups[1].snapshot
    cluster.files[snapshot] = cluster.files[snapshot][:-10]


@pytest.mark.parametrize("damage", [lose_entries, cut_snapshot])
def test_a_journal_that_cannot_be_read_is_resynced(damage):
    cluster = SlowDisks(code())
    sell(cluster, 1)
    damage(cluster, node := follower(cluster))
    fail_once(cluster, node)
    sell(cluster, 2, turns=400)
    assert "unreadable" in str(cluster.warnings) and not cluster.guest(node).data.has_gap()
    assert cluster.machine(node).total == 3


def test_a_journal_with_a_gap_is_neither_saved_nor_replayed():
    cluster = SlowDisks(code())
    sell(cluster, 1)
    for node in NODES:  # so that none can resync another
        lose_entries(cluster, node)
        fail_once(cluster, node)
    sell(cluster, 2, turns=400)
    save(cluster)
    for node, engine in cluster.engines.items():
        assert cluster.guest(node).data.has_gap() and cluster.machine(node) is None
        assert engine.log.groups[1].snapshot is None


def test_a_resync_stays_in_memory_until_a_snapshot_has_it():
    cluster = Engines(code(), digest_operations=4)
    cluster.machine(node := follower(cluster)).total = 100
    save(cluster)
    cluster.engines[node].log.snapshots.saving = 0  # Another group's snapshot takes long.
    for _ in range(4):
        sell(cluster, 1)
    cluster.run(300)
    assert cluster.machine(node).total == 4
    fail_once(cluster, node)
    sell(cluster, 1, turns=50)
    assert cluster.machine(node).total == 5
    cluster.engines[node].log.snapshots.saving = None
    cluster.run(50)
    assert cluster.guest(node).data.journal is None


def test_a_base_is_read_in_the_version_that_wrote_it():
    def double(book):
        book.total *= 2
        return book

    second = code(None, version=2)
    second.migrations = {1: Migration(lambda _: Book(), double)}
    cluster = SlowDisks(code(None))
    sell(cluster, 8)
    save(cluster)
    cluster.restart(second)
    for total in (17, 18):
        fail_once(cluster, node := follower(cluster))
        sell(cluster, 1, turns=100)
        assert cluster.machine(node).total == total
        save(cluster)


@pytest.mark.parametrize("share_bytes", [600, None])
def test_an_outline_stays_within_its_share(share_bytes):
    cluster = Engines(code(), nodes=("n0",))
    if share_bytes:
        cluster.allowances["n0"].plugin_outlines.set_limit(share_bytes)
    for _ in range(200):
        sell(cluster, 1, turns=4)
    outline_bytes = cluster.guest("n0").data.outline_bytes()
    assert (outline_bytes < 2_000) is bool(share_bytes)
    assert outline_bytes < 200 * 40
    assert cluster.allowances["n0"].plugin_outlines.used() >= outline_bytes


def test_a_snapshot_that_raises_is_taken_again_at_once_with_the_journal():
    cluster = SlowDisks(code(None, snapshot=lambda _: {}[1]))
    sell(cluster, 8)
    save(cluster)
    cluster.run(30)
    assert all(engine.log.groups[1].snapshot for engine in cluster.engines.values())
    assert cluster.guest("n0").state is RUNNING and not stopped(cluster)
    cluster.restart(code(None))
    assert sell(cluster, 0) == Sold(8)


def test_a_backup_succeeds_although_a_snapshot_raises():
    cluster = SlowDisks(code(None, snapshot=lambda _: {}[1]))
    sell(cluster, 8)
    attempts = [cluster.call("placement", 1, ReadState(n, 0), turns=30) for n in range(3)]
    assert [one.code for one in attempts[:2]] == [Code.BUSY, Code.BUSY]
    assert type(attempts[2]) is StatePiece and b"/journal/sales" in attempts[2].data


def test_a_stopped_plugin_has_its_journal_in_memory():
    cluster = SlowDisks(code(apply=raising))
    sell(cluster, 1, turns=200)
    guests = [cluster.guest(node) for node in NODES]
    assert all(one.state is STOPPED and one.data.journal.input_bytes() for one in guests)
