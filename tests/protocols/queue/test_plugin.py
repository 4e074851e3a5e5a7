"""What the queue plugin refuses, hands out and proposes, with the real table behind it."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.protocols.errors import NOT_REMEMBERED, Code
from coterie.protocols.plugin import CONTROL, Failure, Message
from coterie.protocols.queue import consumers, dispatcher, plugin
from coterie.protocols.queue import queue as queue_module
from coterie.protocols.queue.messages import (
    ACK,
    DRAINED,
    EXTEND,
    NACK,
    ROOM,
    Attend,
    Attended,
    Attending,
    Await,
    Awaited,
    Came,
    Configure,
    Declare,
    Declared,
    DeleteQueue,
    Delivered,
    Delivery,
    Expire,
    Lease,
    Look,
    Peek,
    Peeked,
    Purge,
    Put,
    QueueSettings,
    Recall,
    Redrive,
    Row,
    Settle,
    Settled,
    Settlement,
)
from coterie.protocols.queue.plugin import QueuePlugin
from coterie.protocols.queue.table import QueueTable
from coterie.protocols.records import COMMANDS

from support.control_group import ControlGroup, DirectPort

SECOND = 1_000_000


class World:
    """One node that leads partition 1, turn by turn."""

    def __init__(self, **settings: Any) -> None:
        self.group = ControlGroup(group=1)
        self.plugin = QueuePlugin(**settings)
        self.port = DirectPort(self.group, self.plugin)
        self.sequence = 0
        self.elect()

    def elect(self) -> None:
        self.plugin.on_leader(1, "node1", 7)

    def ask(self, *operations: Message, client: int = 7) -> list[Any]:
        """In a turn of its own; the answers of it."""
        self.send(*operations, client=client)
        self.turn()
        return self.port.answered()

    def send(self, *operations: Message, client: int = 7) -> None:
        self.port.request(operations, client=client, first=self.sequence + 1)
        self.sequence += len(operations)

    def turn(self, *, commit: bool = True) -> None:
        """As the engine does it: deadlines, flush, then what is committed is applied."""
        deadline = self.plugin.deadline()
        if deadline is not None and deadline <= self.port.clock:
            self.plugin.on_deadline()
        self.plugin.flush()
        self.port.confirm_reads()
        if commit and self.port.proposals:
            self.port.commit()
        self.table.check()

    def rest(self) -> None:
        """Turns until none is wanted now."""
        for _ in range(50):
            deadline = self.plugin.deadline()
            if not self.port.proposals and (deadline is None or deadline > self.port.clock):
                return
            self.turn()
        raise AssertionError("it does not come to rest")

    def pass_time(self, seconds: float) -> None:
        self.port.clock += seconds
        self.group.time_us += int(seconds * 1e6)

    @property
    def table(self) -> QueueTable:
        table = self.group.replica.machines["queue"]
        assert isinstance(table, QueueTable)
        return table

    def told(self) -> list[tuple[int, int, list[bytes]]]:
        """(client, consumer, bodies) of the deliveries since this was last asked."""
        told = [(client, hint) for client, hint in self.hints() if isinstance(hint, Delivered)]
        return [(client, h.consumer, [d.body for d in h.deliveries]) for client, h in told]

    def hints(self) -> list[tuple[int, Any]]:
        told, self.port.told = self.port.told, []
        return list(told)

    def kinds(self, entry: int = -1) -> list[str]:
        """What an entry of the log did."""
        found = self.group.log[entry]
        assert found.kind == COMMANDS
        commands = self.group.codec.decode(found.payload)
        return [type(operation).__name__ for c in commands for operation in c.operations]


@pytest.fixture
def world() -> World:
    world = World()
    assert world.ask(Declare("q", QueueSettings())) == [Declared(QueueSettings(), created=True)]
    world.rest()
    return world


def code(result: Any) -> Code:
    assert isinstance(result, Failure), result
    return result.code


def put(*bodies: bytes, name: str = "q", **row: Any) -> Put:
    return Put(name, tuple(Row(body, **row) for body in bodies))


def attend(
    consumer: int = 1, *, known: int = 0, credit: int = 1, hungry: int = 1, begun: bool = True,
    again: bool = False, queue: str = "q",
) -> Attend:  # fmt: skip
    return Attend((Attending(queue, consumer, known, credit, hungry, begun, again),))


def come(world: World, consumer: int = 1, *, client: int = 7, **of: Any) -> int:
    """A consumer attends; what it was told of."""
    (attended,) = world.ask(attend(consumer, **of), client=client)
    assert isinstance(attended, Attended), attended
    world.rest()
    return attended.told[0]


# What is refused


@pytest.mark.parametrize(
    ("operation", "expected"),
    [
        (put(b"x", name="."), Code.BAD_NAME),
        (Declare("a\nb", QueueSettings()), Code.BAD_NAME),
        (DeleteQueue(""), Code.BAD_NAME),
        (Put("q", ()), Code.MALFORMED),
        (Put("q", (Row(b""),) * 10_001), Code.MALFORMED),
        (put(b"x" * (1 << 20) + b"x"), Code.TOO_LARGE),
        (put(b"x", priority=128), Code.MALFORMED),
        (put(b"x", delay_us=-1), Code.MALFORMED),
        (put(b"x", ttl_us=1 << 60), Code.MALFORMED),
        (put(b"x", group="g" * 256), Code.TOO_LARGE),
        (put(b"x", dedup_id="g" * 256), Code.TOO_LARGE),
        (put(b"x", headers=(("a", "b"),) * 65), Code.TOO_LARGE),
        (put(b"x", headers=(("a", "b" * 20_000),)), Code.TOO_LARGE),
        (Declare("q", QueueSettings(visibility_us=0)), Code.MALFORMED),
        (Declare("q", QueueSettings(max_deliveries=0)), Code.MALFORMED),
        (Configure("q", QueueSettings(max_length=-1)), Code.MALFORMED),
        (Declare("q", QueueSettings(on_full=3)), Code.MALFORMED),
        (Declare("q", QueueSettings(dedup_us=-1)), Code.MALFORMED),
        (Settle("q", ()), Code.MALFORMED),
        (Settle("q", (Settlement(1, 1, ACK),) * 1_001), Code.MALFORMED),
        (Settle("q", (Settlement(1, 1, 6),)), Code.MALFORMED),
        (Settle("q", (Settlement(1, 1, -1),)), Code.MALFORMED),
        (Settle("q", (Settlement(1, 1, EXTEND),)), Code.MALFORMED),
        (Settle("q", (Settlement(1, 1, NACK, -1),)), Code.MALFORMED),
        (Redrive("q", (1,) * 1_001), Code.MALFORMED),
        (Purge(".."), Code.BAD_NAME),
    ],
)
def test_what_has_no_meaning_is_refused(world: World, operation: Message, expected: Code) -> None:
    before = len(world.group.log)
    assert code(world.ask(operation)[0]) is expected
    assert len(world.group.log) == before, "it costs no entry"


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        (Peek(".", 1), Code.BAD_NAME),
        (Peek("q", -1), Code.MALFORMED),
        (Await("q", 3), Code.MALFORMED),
        (Await("q", ROOM, 0), Code.MALFORMED),
        (Look("x" * 256), Code.BAD_NAME),
        (attend(-1), Code.MALFORMED),
        (attend(credit=-1), Code.MALFORMED),
        (Attend((Attending("q", 1, 0, 1, 1, True),) * 1_001), Code.MALFORMED),
    ],
)
def test_what_cannot_be_asked(world: World, query: Message, expected: Code) -> None:
    assert code(world.ask(query)[0]) is expected
    assert code(world.ask(query)[0]) is expected, "also when all is settled"


def test_a_bad_one_among_good_ones(world: World) -> None:
    stored, refused, settled = world.ask(
        put(b"a"), Put("q", ()), Settle("q", (Settlement(1, 1, 0),))
    )
    assert len(stored.ids) == 1 and code(refused) is Code.MALFORMED
    assert isinstance(settled, Settled)


def test_small_questions_with_large_answers_are_answered_in_parts(world: World) -> None:
    """A node would have to hold the answers to a whole frame at once."""
    world.ask(put(b"x" * (1 << 20)))
    world.rest()
    answers = world.ask(*[Peek("q")] * 9)
    assert [type(answer) for answer in answers] == [Peeked] * 4 + [Failure] * 5
    assert {code(answer) for answer in answers[4:]} == {Code.BUSY}


def test_queues_do_not_live_in_the_control_group(world: World) -> None:
    world.port.request([put(b"a")], group=CONTROL)
    assert code(world.port.answered()[0]) is Code.MALFORMED


def test_who_does_not_lead_says_so(world: World) -> None:
    world.plugin.on_leader(1, "node2", 8)
    world.send(attend())
    assert len(world.port.reads) == 1, "raft refuses the read"
    world.port.confirm_reads()
    assert code(world.port.answered()[0]) is Code.NOT_LEADER


# Handing out


def test_a_put_and_the_lease_of_who_waits_share_an_entry(world: World) -> None:
    come(world)
    assert len(world.ask(put(b"a"))[0].ids) == 1
    assert world.kinds() == ["Put", "Lease"]
    assert world.told() == [(7, 1, [b"a"])]


def test_a_message_that_was_there_is_leased_when_somebody_comes(world: World) -> None:
    world.ask(put(b"a", b"b"))
    come(world, credit=5)
    assert world.told() == [(7, 1, [b"a", b"b"])]
    (held, _) = world.table.queues["q"].store.leased.values()
    assert (held.client, held.consumer, held.begun, held.deliveries) == (7, 1, True, 1)


def test_nothing_is_told_before_it_is_applied(world: World) -> None:
    come(world)
    world.send(put(b"a"))
    world.turn(commit=False)
    assert world.told() == [] and not world.port.answers
    world.port.commit()
    assert world.told() == [(7, 1, [b"a"])]


def test_nobody_is_given_more_than_its_credit(world: World) -> None:
    world.ask(put(*[b"%d" % n for n in range(10)]))
    come(world, credit=3)
    assert world.told() == [(7, 1, [b"0", b"1", b"2"])]
    world.pass_time(0.3)
    assert come(world, credit=3) > 0
    assert world.told() == [], "it has not said that it has them"
    tokens = sorted(held.token for held in world.table.queues["q"].store.leased.values())
    come(world, credit=3, known=tokens[1])
    assert world.told() == [(7, 1, [b"3", b"4"])]


def test_what_is_on_its_way_counts_too(world: World) -> None:
    world.ask(put(b"a", b"b", b"c"))
    world.send(attend(credit=2, hungry=2))
    world.turn()
    world.send(attend(credit=2, hungry=2))
    world.turn(commit=False)
    world.send(attend(credit=2, hungry=2))
    world.turn(commit=False)
    world.port.commit()
    world.rest()
    assert world.told() == [(7, 1, [b"a", b"b"])]


def test_idle_hands_before_reserves(world: World) -> None:
    come(world, 1, credit=10, hungry=0, begun=False)
    come(world, 2, client=8, credit=1, hungry=1)
    world.ask(put(b"a"))
    assert world.told() == [(8, 2, [b"a"])]
    world.ask(put(b"b"))
    assert world.told() == [(7, 1, [b"b"])]


def test_in_turn_and_evenly(world: World) -> None:
    for consumer in (1, 2, 3):
        come(world, consumer, credit=10, hungry=10)
    served = []
    for _ in range(6):
        world.ask(put(b"x"))
        served += [consumer for _, consumer, _ in world.told()]
    assert served == [1, 2, 3, 1, 2, 3]
    world.ask(put(*[b"x"] * 7))
    assert sorted(len(bodies) for _, _, bodies in world.told()) == [2, 2, 3]


def test_all_leases_of_a_turn_are_one_command(world: World) -> None:
    world.ask(Declare("p", QueueSettings()))
    for consumer in (1, 2):
        come(world, consumer)
    come(world, 3, queue="p")
    world.send(put(b"a", b"b"))
    world.send(put(b"c", name="p"))
    world.turn(commit=False)
    puts, leases = world.port.proposals[:-1], world.port.proposals[-1]
    assert len(puts) == 2 and all(type(one) is Lease for one in leases[0].operations)
    assert [one.count for one in leases[0].operations] == [1, 1, 1]


def test_a_refused_put_leaves_no_promise_behind(world: World) -> None:
    come(world, credit=2, hungry=2)
    world.ask(put(b"late", delay_us=SECOND))
    world.rest()
    assert world.told() == []
    world.ask(put(b"a", b"b"))
    assert world.told() == [(7, 1, [b"a", b"b"])]


def test_leases_that_came_to_nothing_are_proposed_again(world: World) -> None:
    world.ask(put(b"a"))
    world.send(attend())
    world.turn()  # the read of the first attendance in a term
    world.turn(commit=False)
    world.port.fail(Failure(Code.BUSY))
    world.turn()
    assert world.told() == [], "not at once: the log is full"
    world.pass_time(0.11)
    world.rest()
    assert world.told() == [(7, 1, [b"a"])]


def test_who_is_silent_is_given_nothing(world: World) -> None:
    come(world)
    world.pass_time(1.1)
    world.ask(put(b"a"))
    world.rest()
    assert world.told() == []
    come(world)
    assert world.told() == [(7, 1, [b"a"])]


def test_credit_0_is_a_farewell(world: World) -> None:
    come(world, credit=5)
    come(world, credit=0)
    world.ask(put(b"a"))
    world.rest()
    assert world.told() == []


def test_an_unknown_queue_is_told_by_minus_one(world: World) -> None:
    assert come(world, queue="nowhere") == -1
    come(world)
    world.ask(DeleteQueue("q"))
    assert come(world) == -1


def test_while_paused_nobody_is_served(world: World) -> None:
    come(world)
    world.ask(Configure("q", paused=True))
    world.ask(put(b"a"))
    world.rest()
    assert world.told() == []
    world.ask(Configure("q", paused=False))
    world.rest()
    assert world.told() == [(7, 1, [b"a"])]


def test_too_many_consumers(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consumers, "CONSUMERS_MAX", 2)
    come(world, 1)
    come(world, 2)
    assert code(world.ask(attend(3))[0]) is Code.BUSY


def test_a_lot_is_told_in_pieces_that_follow_each_other(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "STEP", 2)
    world.ask(put(*[b"%d" % n for n in range(5)]))
    come(world, credit=5, hungry=0)
    hints = [hint for _, hint in world.hints()]
    assert [len(hint.deliveries) for hint in hints] == [2, 2, 1]
    last = 0
    for hint in hints:
        assert hint.after == last
        last = hint.deliveries[-1].token


def test_a_turn_hands_out_only_so_much(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatcher, "DISPATCH_MAX", 3)
    world.ask(put(*[b"x"] * 10))
    come(world, 1, credit=10, hungry=10)
    assert [len(bodies) for _, _, bodies in world.told()] == [3, 3, 3, 1]


def test_no_more_is_proposed_than_may_be_leased(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_module, "LEASED_MAX", 3)
    world.ask(put(*[b"%d" % number for number in range(5)]))
    come(world, credit=4, hungry=4)  # and the leader comes to rest
    ((_, _, told),) = world.told()
    assert told == [b"0", b"1", b"2"]
    first = next(iter(world.table.queues["q"].store.leased.values()))
    world.ask(Settle("q", (Settlement(first.id, first.token, ACK),)))
    world.rest()
    assert [bodies for _, _, bodies in world.told()] == [[b"3"]]


# What was lost


def test_a_lost_hint_is_told_again(world: World) -> None:
    world.ask(put(b"a", b"b", b"c"))
    come(world, credit=2)
    (first,) = world.hints()
    known = first[1].deliveries[0].token
    told = come(world, credit=1, known=known)
    assert told == first[1].deliveries[-1].token, "the consumer sees that it lacks one"
    world.hints()
    come(world, credit=1, known=known, again=True)
    (again,) = world.hints()
    assert again[1].after == known
    assert [d.body for d in again[1].deliveries] == [b"b"]


def test_who_goes_hears_of_what_never_came_to_it(world: World) -> None:
    world.ask(put(b"a"))
    come(world)
    (lost,) = world.hints()
    token = lost[1].deliveries[0].token
    for _ in range(2):  # also when it is here no more
        assert come(world, credit=0) == token
    assert world.told() == []
    come(world, credit=0, again=True)
    assert world.told() == [(7, 1, [b"a"])]


def test_a_new_leader_tells_what_it_finds_leased(world: World) -> None:
    world.ask(put(b"a", b"b"))
    come(world, credit=2)
    tokens = [d.token for d in world.hints()[0][1].deliveries]
    world.elect()
    assert come(world, credit=1, known=tokens[0]) == tokens[1]
    assert world.told() == [(7, 1, [b"b"])]


def test_a_new_leader_serves_consumers_after_a_confirmed_read(world: World) -> None:
    """Before that, leases of its predecessor may be in its log and not applied."""
    world.elect()
    world.send(attend())
    assert world.port.reads and not world.port.answers
    world.turn()
    assert world.port.answered()
    world.send(attend())
    assert world.port.answered() and not world.port.reads, "from then on at once"


def test_the_time_left_is_told(world: World) -> None:
    world.ask(put(b"a", headers=(("h", "v"),), wall_us=123))
    come(world)
    world.pass_time(5)
    come(world, again=True)
    (_, hint) = world.hints()[-1]
    (held,) = world.table.queues["q"].store.leased.values()
    assert hint.deliveries == (
        Delivery(held.id, held.token, 1, b"a", (("h", "v"),), 123, 25 * SECOND, True),
    )


# Waits


def test_who_waits_for_room_is_told(world: World) -> None:
    world.ask(Declare("p", QueueSettings(max_length=2)))
    world.ask(put(b"a", b"b", name="p"))
    come(world, queue="p")
    (_, hint) = world.hints()[0]
    assert world.ask(Await("p", ROOM)) == [Awaited(True)]
    assert world.ask(Await("p", ROOM, 2)) == [Awaited(False)]
    come(world, queue="p", credit=2, known=hint.deliveries[0].token)
    assert (7, Came("p", ROOM)) in world.hints()
    world.ask(put(b"c", name="p"))
    world.rest()
    assert Came("p", ROOM) not in [hint for _, hint in world.hints()], "once"


def test_who_waits_until_it_is_drained_is_told(world: World) -> None:
    world.ask(put(b"a"))
    come(world)
    assert world.ask(Await("q", DRAINED)) == [Awaited(False)]
    (held,) = world.table.queues["q"].store.leased.values()
    world.ask(Settle("q", (Settlement(held.id, held.token, ACK),)))
    world.rest()
    assert (7, Came("q", DRAINED)) in world.hints()
    assert world.ask(Await("q", DRAINED)) == [Awaited(True)]


def test_a_wait_is_forgotten_after_a_second(world: World) -> None:
    world.ask(put(b"a"))
    world.ask(Await("q", DRAINED))
    world.pass_time(1.1)
    world.turn()
    world.ask(Purge("q"))
    world.rest()
    assert world.hints() == []


# Deadlines


def test_the_leader_proposes_what_has_passed(world: World) -> None:
    world.ask(put(b"a"))
    come(world)
    world.told()
    deadline = world.plugin.deadline()
    world.pass_time(29.9)
    world.rest()
    assert "Expire" not in world.kinds()
    deadline = world.plugin.deadline()
    assert deadline is not None and 0 < deadline - world.port.clock <= 0.2
    world.pass_time(0.2)
    world.turn()
    assert world.kinds() == ["Expire"]
    come(world)
    assert world.told() == [(7, 1, [b"a"])]


def test_expiries_are_proposed_one_batch_at_a_time(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(plugin, "EXPIRIES_MAX", 2)
    world.ask(put(*[b"x"] * 3, ttl_us=SECOND))
    world.pass_time(2)
    world.turn(commit=False)
    world.turn(commit=False)
    ((command, _),) = world.port.proposals
    assert [len(one.rows) for one in command.operations if isinstance(one, Expire)] == [2]
    world.port.fail(Failure(Code.BUSY))
    world.turn(commit=False)
    assert not world.port.proposals, "not at once again"
    world.pass_time(0.2)
    world.rest()
    assert world.table.queues["q"].expired == 3


def test_a_follower_proposes_nothing(world: World) -> None:
    world.ask(put(b"x", ttl_us=SECOND))
    world.plugin.on_leader(1, "node2", 8)
    world.port.leading = False
    world.pass_time(2)
    assert world.plugin.deadline() is None
    world.plugin.on_deadline()
    assert not world.port.proposals


def test_what_a_gone_consumer_fetched_is_recalled(world: World) -> None:
    world.ask(put(b"a", b"b", b"c"))
    come(world, 1, credit=2, hungry=0, begun=False)
    come(world, 2, credit=1)
    world.told()
    world.pass_time(1.1)
    come(world, 2, credit=1)
    world.pass_time(2.1)
    world.rest()
    assert world.kinds() == ["Recall"]
    come(world, 3, credit=3)
    assert world.told() == [(7, 3, [b"a", b"b"])]
    assert world.table.queues["q"].store.waiting == {}


def test_who_comes_back_in_time_keeps_what_it_fetched(world: World) -> None:
    world.ask(put(b"a"))
    come(world, 1, hungry=0, begun=False)
    world.pass_time(1.1)
    world.turn()
    world.pass_time(1.0)
    come(world, 1, hungry=0, begun=False)
    world.pass_time(0.9)
    come(world, 1, hungry=0, begun=False)
    world.pass_time(0.9)
    world.rest()
    assert len(world.table.queues["q"].store.leased) == 1


def test_a_new_leader_recalls_from_who_does_not_come(world: World) -> None:
    world.ask(put(b"a", b"b"))
    come(world, 1, hungry=0, begun=False)
    come(world, 2, hungry=0, begun=False)
    world.elect()
    known = max(held.token for held in world.table.queues["q"].store.leased.values())
    for _ in range(6):
        world.pass_time(0.7)
        come(world, 2, hungry=0, begun=False, known=known, credit=1)
    assert world.kinds(-2) == ["Recall"]
    assert [held.consumer for held in world.table.queues["q"].store.leased.values()] == [2, 2]


# Memory


def test_a_node_takes_only_so_much(world: World) -> None:
    world = World(memory_bytes=2_000)
    world.ask(Declare("q", QueueSettings()))
    assert len(world.ask(put(*[b"x" * 100] * 4))[0].ids) == 4
    world.send(put(*[b"x" * 100] * 3))
    world.send(put(*[b"x" * 100] * 3))
    world.turn()
    (_, (second,)), (_, (first,)) = world.port.answers
    world.port.answers = []
    assert len(first.ids) == 3
    assert code(second) is Code.FULL, "what is proposed counts"
    assert second.detail == (NOT_REMEMBERED,), "a copy of it may have been put"
    assert world.ask(Await("q", ROOM)) == [Awaited(True)]
    assert len(world.ask(put(b"x"))[0].ids) == 1


def test_room_in_memory_ends_a_wait_for_room() -> None:
    world = World(memory_bytes=1_000)
    world.ask(Declare("q", QueueSettings()))
    world.ask(Declare("p", QueueSettings()))
    world.ask(put(*[b"x" * 100] * 3))
    assert code(world.ask(put(b"x" * 200, name="p"))[0]) is Code.FULL
    assert world.ask(Await("p", ROOM)) == [Awaited(True)]
    assert world.ask(Await("p", ROOM, bytes=200)) == [Awaited(False)]
    world.ask(Purge("q"))
    world.rest()
    assert (7, Came("p", ROOM)) in world.hints()


def test_who_does_not_lead_does_not_judge_memory() -> None:
    world = World(memory_bytes=1)
    world.plugin.on_leader(1, "node2", 8)
    world.send(put(b"x"))
    assert len(world.port.proposals) == 1, "raft refuses it"
    world.port.fail(Failure(Code.NOT_LEADER))
    assert code(world.port.answered()[0]) is Code.NOT_LEADER
    assert world.plugin.memory() == 0


def test_purged_memory_is_given_back_over_turns(world: World) -> None:
    for _ in range(4):
        world.ask(put(*[b"x"] * 1_000))
    before = world.plugin.memory()
    world.ask(Purge("q"))
    world.turn()
    assert 0 < world.plugin.memory() < before
    assert world.plugin.deadline() == world.port.clock
    world.rest()
    assert world.plugin.memory() == 0


# Looking


def test_look_counts_consumers_and_knows_the_time(world: World) -> None:
    world.ask(put(b"a"))
    come(world, 1, credit=1)
    come(world, 2, client=8)
    world.ask(put(b"b", delay_us=SECOND), put(b"c"))
    world.rest()
    world.ask(put(b"d"))
    world.pass_time(3)
    come(world, 1, known=1 << 60, credit=0)
    ((looked),) = world.ask(Look("q", exact=True))
    (row,) = looked.queues
    assert (row.queue, row.ready, row.leased, row.consumers) == ("q", 2, 2, 0)
    assert row.oldest_us == 3 * SECOND


def test_status_tells_of_queues(world: World) -> None:
    world.ask(put(b"a", b"b"))
    come(world)
    status = world.plugin.status()
    assert (status["ready"], status["leased"], status["consumers"]) == (1, 1, 1)
    assert status["queues"]["q"]["put"] == 2
    assert 0 < status["memory_bytes"] < status["memory_bytes_max"]


def test_a_recall_is_looked_at_again(world: World) -> None:
    world.ask(put(b"a"))
    come(world, 1, hungry=0, begun=False)
    (held,) = world.table.queues["q"].store.leased.values()
    world.ask(Settle("q", (Settlement(held.id, held.token, 5),)))
    result = world.table.apply(world.group.replica.moment, Recall("q", 7, 1, held.token))
    assert result.count == 0  # type: ignore[attr-defined]
