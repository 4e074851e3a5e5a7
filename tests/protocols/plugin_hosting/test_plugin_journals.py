"""A plugin that does not run blocks nothing, loses nothing, and keeps a bounded journal."""

import pytest

from coterie.nodes.monitoring.health import HealthMonitor
from coterie.protocols.errors import Code
from coterie.protocols.plugin import Cancel, Failure, Migration
from coterie.protocols.plugin_hosting import faults
from coterie.protocols.plugin_hosting.faults import HistoryChanged
from coterie.protocols.plugin_hosting.journal import PIECE_BYTES, STATE, Base, BaseInfo, pieces_of
from coterie.protocols.session.messages import EndSession, OpenSession

from support.plugin_engines import NODES, Engines
from support.sales_plugin import Book, Sell, Sold, code, limited, raising, save, sell, stopped


def picky(book, moment, sale):
    return raising(book) if sale.count == 3 else Book.apply(book, moment, sale)


def input_bytes(guest):
    journal = guest.data.journal
    return journal.input_bytes() if journal else 0


def assert_compacted(cluster, group=1):
    save(cluster, group)
    for engine in cluster.engines.values():
        assert engine.log.groups[group].snapshot.index == engine.replicas[group].applied


def repeat(cluster, sequence, operation, group=1, **options):
    latest, cluster.sequence = cluster.sequence, sequence - 1
    result = cluster.call("sales", group, operation, **options)
    cluster.sequence = latest
    return result


def open_session(cluster, client=7):
    opening = OpenSession(attempt=1, ttl_us=10**9, name="")
    return cluster.call("session", 0, opening, client=client, turns=5).session


def health(cluster):
    """The causes that concern plugins, on nodes that have just started."""
    reasons = {n: HealthMonitor(one).check(one.now) for n, one in cluster.engines.items()}
    return {n: one.code for n in reasons for one in reasons[n] if one.code.startswith("plugin")}


@pytest.mark.slow
@pytest.mark.parametrize("has_base", [False, True])
def test_a_fix_recovers_state_responses_and_keys_from_snapshots_alone(has_base):
    cluster, key = Engines(code(apply=picky)), (bytes(16), 0)
    assert sell(cluster, 1, key=(bytes(17), 0)) == Sold(0)
    if has_base:
        save(cluster)
    assert sell(cluster, 2) == Sold(1)
    assert sell(cluster, 3, key=key).code is Code.LEADER_LOST
    assert stopped(cluster) == list(NODES)
    assert_compacted(cluster)
    cluster.restart(code(apply=picky))
    cluster.wipe(lost := next(node for node in NODES if node != cluster.leader(1)))
    cluster.restart(code(apply=picky), nodes=[lost], turns=500)
    assert cluster.engines[lost].log.snapshots.installed and not health(cluster)
    assert_compacted(cluster)
    cluster.restart(code(b"fixed"))
    assert [repeat(cluster, n, Sell(n)) for n in (1, 2, 3)] == [Sold(0), Sold(1), Sold(3)]
    assert sell(cluster, 3, key=key) == Sold(3) and sell(cluster, 1, key=(bytes(17), 0)) == Sold(0)
    assert sell(cluster, 0) == Sold(6)
    cluster.assert_equal()
    save(cluster)
    assert b"/journal/" not in cluster.files[cluster.engines[lost].log.groups[1].snapshot]


def test_a_journal_still_refuses_an_edit_of_its_history():
    cluster = Engines(code(apply=picky))
    sell(cluster, 8), sell(cluster, 3)
    assert_compacted(cluster)
    cluster.restart(code(b"wrong", apply=limited))
    assert "HistoryChanged" in sell(cluster, 0).text
    assert_compacted(cluster)
    cluster.restart(code(b"fixed"))
    assert sell(cluster, 0) == Sold(11)


def test_a_conversion_that_raises_waits_in_the_journal():
    def second(source, convert):
        plugin = code(source, version=2)
        plugin.migrations = {1: Migration(lambda _: Book(), convert)}
        return plugin

    def double(book):
        book.total *= 2
        return book

    cluster = Engines(code())
    sell(cluster, 8)
    cluster.restart(second(b"faulty", raising))
    assert_compacted(cluster)
    cluster.restart(second(b"fixed", double))
    assert sell(cluster, 0) == Sold(16)


def test_cancels_and_ended_sessions_reach_the_fix_and_later_sessions_fill_no_journal():
    def undo(book, moment, sold):
        book.total = sold.before

    def end(book, moment, session, limit):
        book.total += 100 if session == first else session < first + 9

    methods = {"group": 0, "cancel": undo, "end_session": end}
    cluster = Engines(code(apply=picky, **methods), journal_bytes=600)
    first = open_session(cluster)
    sell(cluster, 1, 0, session=first), sell(cluster, 3, 0, session=first)
    assert stopped(cluster) == list(NODES)
    cluster.propose(0, "sales", Cancel(cluster.sequence), session=first)
    for client in range(10, 50):
        cluster.call("session", 0, EndSession(open_session(cluster, client)), client=client)
    cluster.call("session", 0, EndSession(first))
    assert cluster.guest(cluster.leader(0), group=0).data.journal.input_bytes() < 800
    assert_compacted(cluster, 0)
    cluster.restart(code(b"fixed", **methods))
    assert sell(cluster, 0, 0) == Sold(1 + 3 + 100)


@pytest.mark.slow
@pytest.mark.parametrize("plugins", [[], [code(b"new", apply=raising)]])
def test_a_journal_stays_bounded_while_the_others_serve(plugins):
    cluster = Engines(code(), journal_bytes=1_000)
    cluster.restart(*plugins, nodes=["n2"])
    for _ in range(100):
        sell(cluster, 1, turns=20)
        assert all(input_bytes(cluster.guest(node)) < 2_000 for node in NODES)
    assert cluster.guest("n2").instance is None
    assert_compacted(cluster)
    cluster.restart(code(), nodes=["n2"])
    assert cluster.machine("n2").total == 100


@pytest.mark.slow
def test_a_plugin_that_cannot_be_saved_stops_when_its_journal_is_full():
    cluster = Engines(code(snapshot=lambda _: {}[1]), journal_bytes=1_000)
    save(cluster)
    sold = sum(type(sell(cluster, 1, turns=100)) is Sold for _ in range(25))
    assert 5 < sold < 25 and stopped(cluster) == list(NODES) and not health(cluster)
    assert_compacted(cluster)
    cluster.restart(code(b"fixed"))
    assert sell(cluster, 0) == Sold(sold)


def test_a_follower_stores_a_snapshot_that_failed_halfway():
    def half(book):
        return (bytes([99]) if n else {}[1] for n in (1, 1, 0))

    cluster = Engines(code(None, snapshot=half))
    sell(cluster, 8, turns=30)
    assert_compacted(cluster)
    cluster.restart(code(None, snapshot=half))
    cluster.wipe(lost := next(node for node in NODES if node != cluster.leader(1)))
    cluster.restart(code(None, snapshot=half), nodes=[lost], turns=500)
    assert cluster.engines[lost].log.snapshots.installed and cluster.machine(lost).total == 8


def test_a_plugin_that_stopped_before_the_upgrade_is_saved_after_it():
    recording = "sales of 8 and 3, which raised at version 7"
    cluster = Engines(code(apply=picky), recording=recording, digest_operations=1)
    assert stopped(cluster) == list(NODES)
    assert_compacted(cluster)
    cluster.restart(code(b"fixed"))
    assert sell(cluster, 0) == Sold(11)


@pytest.mark.parametrize("plugins", [[], [code(None, apply=raising)]])
def test_a_journal_that_overflows_in_an_old_log_is_resynced(plugins):
    recording = "60 sales that n2 skipped at version 7"
    cluster = Engines(code(None), recording=recording, down=["n2"], journal_bytes=1_000)
    cluster.restart(*plugins, nodes=["n2"])
    assert input_bytes(cluster.guest("n2")) < 1_200
    assert_compacted(cluster)
    cluster.restart(code(None), nodes=["n2"])
    assert cluster.machine("n2").total == 60


@pytest.mark.parametrize("restarts", [False, True])
def test_an_old_log_of_a_plugin_that_could_not_be_saved_reaches_the_fix(restarts):
    unsavable = code(None, snapshot=lambda _: {}[1])
    cluster = Engines(unsavable, recording="220 unsaved sales at version 7", journal_bytes=1_000)
    save(cluster)
    if restarts:
        cluster.restart(unsavable)
        assert_compacted(cluster)
    cluster.restart(code(None))
    assert sell(cluster, 0) == Sold(220)


@pytest.mark.parametrize("error", [MemoryError, SystemExit])
def test_a_passing_fault_costs_a_retry(error):
    def fail(*_):
        machine.total = 99
        raise error

    cluster = Engines(code(), digest_operations=1)
    (machine := cluster.machine(cluster.leader(1))).apply = fail
    sell(cluster, 8)
    assert repeat(cluster, 1, Sell(8)) == Sold(0) and sell(cluster, 0) == Sold(8)
    assert not stopped(cluster) and error.__name__ in str(cluster.warnings)
    for _ in range(6):
        sell(cluster, 0)
    assert not cluster.stops and [cluster.machine(node).total for node in NODES] == [8] * 3
    cluster.assert_equal()


def test_a_plugin_that_cannot_start_or_make_its_machine_stops_alone():
    cluster, faulty = Engines(code()), code(b"new")
    sell(cluster, 8)
    faulty.machine = faulty.start = raising
    cluster.restart(faulty)
    assert stopped(cluster) == list(NODES)
    cluster.restart(code())
    assert sell(cluster, 0) == Sold(8)


@pytest.mark.parametrize("is_leader", [False, True])
@pytest.mark.parametrize("difference", ["state", "results"])
def test_the_odd_replica_is_resynced_and_its_node_goes_on(difference, is_leader):
    other = code()
    other.name = "other"
    cluster = Engines(code(), other, digest_operations=4)
    odd = next(node for node in NODES if (node == cluster.leader(1)) is is_leader)
    machine, bystander = cluster.machine(odd), cluster.machine(odd, "other")
    if difference == "state":
        machine.padding = 1
    else:
        machine.result = lambda _: Failure(Code.FULL)
    for _ in range(4):
        sell(cluster, 1)
    cluster.run(300)
    assert cluster.machine(odd) is not machine and cluster.machine(odd, "other") is bystander
    assert [event for event, text in cluster.warnings if difference in text] == ["plugin stopped"]
    assert repeat(cluster, 4, Sell(1)) == Sold(3) and not stopped(cluster)
    cluster.assert_equal()


def test_a_replica_that_raises_because_it_is_odd_is_resynced_once():
    def strict(book, moment, sale):
        return raising(book) if book.total == 50 else Book.apply(book, moment, sale)

    cluster = Engines(code(apply=strict))
    odd = next(node for node in NODES if node != cluster.leader(1))
    for stops in ([], [odd]):
        sell(cluster, 0)  # Otherwise the snapshot after the resync is still the last one.
        cluster.machine(odd).total = 50
        save(cluster)
        sell(cluster, 1, turns=300)
        assert stopped(cluster) == stops
    assert health(cluster) == {odd: "plugin_fault"}


def test_a_plugin_that_has_stopped_everywhere_changes_no_leadership():
    other = code()
    other.name = "other"
    cluster = Engines(code(apply=picky), other, return_s=1.0)
    sell(cluster, 3, turns=200)
    cluster.restart(code(apply=picky), other, nodes=[preferred := cluster.leader(1)], turns=700)
    assert cluster.leader(1) == preferred and "MemoryError" in sell(cluster, 1).text
    cluster.guest(preferred, "other").stop("restore", HistoryChanged())
    cluster.run(300)
    assert cluster.call("other", 1, Sell(1)) == Sold(0)


def test_a_replay_expires_the_same_keys_as_the_first_run(monkeypatch):
    monkeypatch.setattr("coterie.protocols.replica.idempotency.EXPIRIES_MAX", 1)
    monkeypatch.setattr("coterie.protocols.replica.idempotency.KEPT_US", 10**6)
    cluster = Engines(code(apply=picky))
    for number in range(9):
        sell(cluster, 1, key=(bytes([number]), 0))
    cluster.run(150)
    assert sell(cluster, 1, key=(bytes([8]), 0)) == Sold(9)
    sell(cluster, 3)
    assert_compacted(cluster)
    cluster.restart(code(b"fixed"))
    assert sell(cluster, 0) == Sold(13)


def test_only_built_in_state_stops_a_node():
    def unruly(book, moment, sale):
        moment.number += id(book)
        book.size = lambda: id(book) % 9_973
        return Failure(Code.MALFORMED, str(id(book)))

    cluster = Engines(code(apply=unruly), digest_operations=2)
    for _ in range(6):
        sell(cluster, 1)
    assert not stopped(cluster) and all(e.log.digests.compared for e in cluster.engines.values())
    cluster.engines["n0"].replicas[1].windows[7].client += 1
    for _ in range(40):
        sell(cluster, 1, client=8)
    assert list(cluster.stops) == ["n0"]


@pytest.mark.slow
def test_a_bad_rollout_is_unhealthy_until_no_node_serves():
    cluster = Engines(code())
    sell(cluster, 8)
    for count, node in enumerate(NODES, 1):
        cluster.restart(code(b"new", apply=limited), nodes=[node], turns=0)
        for _ in range(500):  # It is not healthy for a single turn.
            cluster.run(1)
            engine = cluster.engines[node]
            assert count == 3 or HealthMonitor(engine).check(engine.now)
        assert health(cluster) == dict.fromkeys(NODES[: count % 3], "plugin_fault")


@pytest.mark.slow
def test_the_rollout_of_a_fix_keeps_the_other_nodes_healthy():
    cluster = Engines(code(apply=picky), nodes=(*NODES, "n3", "n4"), partitions=4)
    sell(cluster, 3, turns=200)
    assert len(stopped(cluster)) == 3 and not health(cluster)
    for node in cluster.nodes:
        cluster.restart(code(b"fixed"), nodes=[node], turns=500)
        cluster.restart(code(apply=picky), nodes=stopped(cluster)[-1:], turns=500)  # a crash
        assert not health(cluster)
    assert sell(cluster, 0) == Sold(3)


@pytest.mark.parametrize("wrap", [lambda one: one, lambda one: faults.indeterminate(one.text)])
@pytest.mark.parametrize("error", [KeyError("secret"), SyntaxError("secret"), OSError("a\nsecret")])
def test_a_caller_gets_only_the_type_of_an_exception(wrap, error):
    failure = wrap(faults.failure("sales", "apply of Sell", error))
    shown = faults.without_words(failure)
    assert "secret" in failure.text and "secret" not in repr(shown)
    assert "'sales'" in shown.text and type(error).__name__ in shown.text
    assert ("may have taken effect" in shown.text) is (failure.code is Code.STORE_UNSURE)


def test_the_pieces_of_a_base_keep_its_chunks_apart():
    base, copy = Base(BaseInfo(3, 1)), Base(BaseInfo())
    chunks = [b"", bytes(2 * PIECE_BYTES + 1), b"a"]
    for chunk in chunks:
        base.add(STATE, chunk)
    for piece in pieces_of(base.info, base.parts):
        copy.add_piece(piece)
    assert list(copy.of_kind(STATE)) == chunks and copy.info == base.info
