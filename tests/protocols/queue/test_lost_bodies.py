"""Messages whose bodies no member has: the others flow, and only an operator gives them up."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.plugin import Failure, Message
from coterie.protocols.queue.delivery.deliveries import GRACE_S, LOST, RETRY_S
from coterie.protocols.queue.messages import (
    DROP_OLDEST,
    REJECTED,
    Configure,
    Counted,
    GiveUpBodies,
    ListLostBodies,
    LostBodies,
    MarkUnreadable,
    Peek,
    Purge,
    QueueSettings,
    Settle,
)
from coterie.protocols.queue.state.records import STEP

from support.backlog_leader import BODIES, Leader
from support.queue_leader import come
from support.queue_partition import SECOND, Partition

LOST_BODIES = BODIES[4:8]
OTHERS = BODIES[:4] + BODIES[8:]
ROWS = pytest.mark.parametrize("row", [{}, {"ttl_us": 900 * SECOND}])


def damaged(**row: Any) -> Leader:
    env = Leader()
    env.request(Configure("q", QueueSettings(max_deliveries=1)))
    env.put(*BODIES, **row)
    env.damaged = {1}
    return env


def consume(env: Leader, seconds: float = 3 * GRACE_S) -> list[bytes]:
    """Return what a consumer gets in this time. Each must be a first delivery."""
    deliveries = []
    for _ in range(round(seconds / RETRY_S)):
        come(env, known=env.known, credit=40, waiting=40)
        env.wait(RETRY_S)
        deliveries += [one for _, frame in env.notifications() for one in frame.deliveries]
        env.known = deliveries[-1].token if deliveries else env.known
    assert all(one.deliveries == 1 for one in deliveries)
    return [one.body for one in deliveries]


def ask(env: Leader, request: Message) -> Any:
    env.send(request)
    env.turn()
    env.finish_reads()
    (result,) = env.port.responded()
    return result


@ROWS
def test_the_others_flow_and_the_rest_follows_when_the_file_is_back(row: dict[str, int]) -> None:
    env = damaged(**row)
    assert consume(env) == OTHERS
    env.elect()
    work = (len(env.group.log), env.bytes_read)
    assert consume(env) == []
    assert (len(env.group.log), env.bytes_read) == work
    env.damaged = set()
    assert consume(env, 0.6) == LOST_BODIES
    assert not env.table.shared.unreadable


def test_a_repair_that_is_only_slow_keeps_the_order() -> None:
    env = damaged()
    env.repair_fails = False
    assert consume(env) == []
    env.damaged = set()
    assert consume(env) == BODIES


def test_a_lease_that_runs_out_before_its_body_comes_counts_no_delivery() -> None:
    env = damaged()
    env.request(Configure("q", QueueSettings(visibility_us=SECOND // 5, max_deliveries=1)))
    first = consume(env)
    assert first == OTHERS
    env.damaged = set()
    assert sorted(first + consume(env)) == BODIES


def test_a_lease_is_not_sent_while_its_release_is_in_flight() -> None:
    env = damaged()
    come(env)
    env.pass_time(31)
    env.turn(commit=False)
    file, first, stop, done = env.reads.pop(0)
    done(env.blocks(file)[first:stop])
    assert env.received() == []


def test_a_new_leader_releases_the_leases_that_waited_under_the_old_one() -> None:
    env = damaged()
    assert consume(env, GRACE_S / 2) == []
    env.elect()
    assert consume(env) == OTHERS


def test_a_delivery_of_an_earlier_leader_has_time_to_be_confirmed() -> None:
    env = damaged()
    consume(env)
    for _ in range(2):
        env.wait(3)  # empties the cache
    env.elect()
    env.damaged = {0, 1}
    confirmed = env.known
    env.known = 0
    consume(env, GRACE_S * 0.8)
    env.known = confirmed
    consume(env)
    assert len(env.table.queues["q"].store.leased) == len(OTHERS)


@ROWS
def test_a_purge_frees_what_was_set_aside(row: dict[str, int]) -> None:
    env = damaged(**row)
    env.acknowledge(len(consume(env)))
    assert env.request(Purge("q")) == [Counted(4)]
    consume(env, 0.5)
    assert not env.table.shared.files.uses and not env.table.shared.unreadable


@pytest.mark.parametrize("consumed", [False, True])
def test_giving_up_loses_only_what_was_listed(consumed: bool) -> None:
    env = damaged()
    received = consume(env) if consumed else []
    (lost,) = ask(env, ListLostBodies()).files
    assert (lost.blocks, lost.queues) == ((1,), (("q", 4),))
    assert ask(env, GiveUpBodies(lost.number, lost.blocks)) == Counted(1)
    assert not ask(env, GiveUpBodies(lost.number, lost.blocks)).found
    env.damaged = set()
    assert received + consume(env) == OTHERS
    dead = ask(env, Peek("q", 9, dead=True)).messages
    assert [(one.body, one.reason) for one in dead] == [(b"", LOST)] * 4


@pytest.mark.parametrize("cached", [False, True])
@pytest.mark.parametrize("code", [Code.BUSY, Code.LEADER_LOST])
def test_a_rejection_that_fails_is_repeated(
    monkeypatch: pytest.MonkeyPatch, code: Code, cached: bool
) -> None:
    env = damaged()
    (lost,) = ask(env, ListLostBodies()).files
    ask(env, GiveUpBodies(lost.number, lost.blocks))
    env.damaged = set()
    if cached:
        ask(env, Peek("q", 40))
    propose = env.port.propose

    def refuse_rejections(group: int, command: Any, token: Any) -> None:
        operation = command.operations[0]
        if type(operation) is Settle and operation.rows[0].verb == REJECTED:
            env.plugin.on_failed(group, token, Failure(code, "refused"))
        else:
            propose(group, command, token)

    with monkeypatch.context() as patch:
        patch.setattr(env.port, "propose", refuse_rejections)
        received = consume(env, 0.3)
    if code is Code.LEADER_LOST:
        env.elect()
    assert received + consume(env, 0.5) == OTHERS
    assert [one.reason for one in env.table.queues["q"].store.dead.values()] == [LOST] * 4


@pytest.mark.parametrize(("blocks", "unheard"), [({2}, ()), ({1, 2, 3}, ()), ({1, 2}, ("node3",))])
def test_nothing_is_given_up_if_the_second_check_differs(blocks: set[int], unheard: Any) -> None:
    env = damaged()
    env.damaged = {1, 2}
    (lost,) = ask(env, ListLostBodies()).files
    env.damaged = blocks
    env.unheard = unheard
    assert ask(env, GiveUpBodies(lost.number, lost.blocks)) == Counted(0)
    assert lost.number in env.table.shared.files.ledger.live


def test_a_check_of_an_earlier_term_gives_up_nothing() -> None:
    env = damaged()
    (lost,) = ask(env, ListLostBodies()).files
    env.send(GiveUpBodies(lost.number, lost.blocks))
    assert not env.reads, "the leader must first have applied its log"
    env.turn()
    env.elect()
    env.finish_reads()
    assert env.port.responded()[0].code is Code.LEADER_LOST
    assert lost.number in env.table.shared.files.ledger.live


def test_a_listing_has_pages_and_names_silent_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.protocols.queue.backlog.losses.PAGE_FILES", 1)
    env = damaged()
    env.put(*BODIES, name="short")
    first = ask(env, ListLostBodies())
    second = ask(env, ListLostBodies(first.last))
    assert [one.queues for one in first.files + second.files] == [(("q", 4),), (("short", 4),)]
    assert not second.last
    env.unheard = ("node3",)
    assert ask(env, ListLostBodies()) == LostBodies((), unheard=("node3",))


@pytest.mark.parametrize("operation", [ListLostBodies(), GiveUpBodies(1, (0,))])
def test_these_requests_need_a_frame_of_their_own(operation: Message) -> None:
    assert [one.code for one in damaged().request(operation, operation)] == [Code.MALFORMED] * 2


# The state machine


def lose_all(partition: Partition, block_bytes: int = 1) -> int:
    """Seal the messages, mark every block, and return the file."""
    count = partition.apply(partition.sealing(block_bytes)).count
    file = partition.moment.number
    partition.apply(MarkUnreadable(file, tuple(range(count))))
    return file


def test_groups_and_places_are_kept_also_through_a_snapshot() -> None:
    partition = Partition()
    partition.declare()
    partition.put(b"a", b"b")
    partition.put(b"g1", group="g")
    first = lose_all(partition)
    partition.put(b"c")
    partition.put(b"urgent", priority=1)
    second = lose_all(partition)
    partition.put(b"g2", group="g")
    partition.put(b"free")
    assert [one.body for one in partition.peek(Peek("q", 9)).messages] == [b"free"]
    assert partition.bodies() == [b"free"]
    twin = partition.twin()
    assert list(twin.table.snapshot()) == list(partition.table.snapshot())
    for replica in (partition, twin):
        replica.table.check()
        stats = replica.queue().stats(0)
        assert (stats.ready, stats.held, stats.unreadable) == (6, 6, 5)
        replica.apply(MarkUnreadable(second, ()))
        replica.apply(MarkUnreadable(first, ()))
        bodies = [replica.row(one).body for one in replica.lease(9)]
        assert bodies == [b"urgent", b"a", b"g1", b"b", b"c"]


def test_a_missing_backlog_is_passed_in_steps_and_takes_no_memory() -> None:
    partition = Partition()
    partition.declare()
    partition.put(*[b"x"] * (STEP + 1))
    lose_all(partition)
    memory = partition.table.shared.memory
    partition.lease()
    assert partition.queue().store.available == 1
    assert partition.table.shared.memory == memory
    partition.apply(Purge("q"))
    while partition.table.has_garbage:
        partition.table.free()
    assert not partition.table.shared.memory and not partition.table.shared.files.uses


@ROWS
def test_drop_oldest_and_ttls_reach_what_was_set_aside(row: dict[str, int]) -> None:
    partition = Partition()
    partition.declare(max_length=2, on_full=DROP_OLDEST)
    partition.put(b"a", b"b", **row)
    lose_all(partition)
    assert partition.bodies() == []
    assert partition.put(b"new").ids
    partition.pass_time(901)
    partition.table.check()
    assert partition.queue().store.length == (1 if row else 2)
    assert partition.bodies() == [b"new"]
