"""The queue's state machine against a naive one, in any order of events; and against a replica of
itself that was restored from a snapshot at some moment, byte by byte."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from msgspec.structs import replace

from coterie.protocols.plugin import Failure
from coterie.protocols.queue.messages import (
    DONE,
    DROP_OLDEST,
    IDS_PER_OPERATION,
    REJECT,
    STALE,
    CancelMessages,
    Configure,
    ConfigureSettings,
    Counted,
    DeleteQueue,
    DropDeadLetters,
    Expire,
    GetStats,
    Lease,
    Peek,
    Purge,
    Put,
    QueueSettings,
    Recall,
    Redrive,
    RescheduleMessages,
    Row,
    Settle,
    Settlement,
    SomeSettings,
)
from coterie.protocols.queue.state import dedup, snapshot
from coterie.protocols.queue.state import queue as queue_module
from coterie.protocols.queue.state.pace import SLACK_US

from support.queue_partition import SECOND, VERBS, Partition

LEASED_MAX, DEAD_MAX, DEDUP_MAX, STEP = 6, 3, 3, 2
VISIBILITY_US, DEDUP_US, BACKOFF_US = 2 * SECOND, 5 * SECOND, SECOND
TICK_US = 1 << 14
CLIENTS = {1: 7, 2: 7, 3: 8}
"""By consumer."""
KEYS = st.sampled_from(["k", "k", "l"])


@dataclasses.dataclass
class Message:
    """A message of the naive queue; `place` is ready, delayed, leased or dead.

    `moved_to` is its position after a delay. If it is `apart`, a delay does not hold up its group.
    """

    id: int
    row: Row
    at_us: int
    place: str = "ready"
    due_us: int = 0
    deliveries: int = 0
    token: int = 0
    holder: tuple[int, int] = (0, 0)
    begun: bool = False
    since: int = 0
    suspect: bool = False
    started_us: int = 0
    key: str = ""
    moved_to: int = 0
    apart: bool = False

    @property
    def position(self) -> int:
        return self.moved_to or self.id


def size(row: Row) -> int:
    return len(row.body) + sum(len(name) + len(value) for name, value in row.headers)


class NaiveQueue:
    """A queue as one would first write it: one list, looked through for everything."""

    def __init__(self, given: QueueSettings) -> None:
        self.settings = given
        self.messages: list[Message] = []
        self.known: list[tuple[str, int, int]] = []
        self.paused = False
        self.concurrency = 1
        self.per_second = 0
        self.next_lease_us = 0.0
        self.turns: dict[str, int] = {}
        self.counts = dict.fromkeys(
            ("put", "delivered", "redelivered", "acked", "dropped", "expired", "duplicates"), 0
        )
        self.moves = 0
        self.results: list[int] = []
        """The id of each failed delivery's message, and 0 for each ack."""

    def at(self, *places: str) -> list[Message]:
        return [m for m in self.messages if m.place in places]

    def find(self, message: int) -> Message | None:
        return next((m for m in self.messages if m.id == message), None)

    def move(self, message: Message, place: str, due_us: int = 0) -> None:
        self.leave_group(message)
        self.moves += 1
        message.place, message.due_us, message.since = place, due_us, self.moves

    def remove(self, message: Message) -> None:
        self.leave_group(message)
        self.messages.remove(message)

    def members(self, group: str) -> list[Message]:
        """Those of a group that wait in it, the first one first."""
        waiting = [m for m in self.at("ready", "delayed") if m.place == "ready" or not m.apart]
        found = [m for m in waiting if group and m.row.group == group]
        return sorted(found, key=lambda m: (m.position, m.id))

    def leave_group(self, message: Message) -> None:
        if self.members(message.row.group) == [message]:
            self.turns.pop(message.row.group, None)

    def set_turn(self, group: str, turn: int) -> None:
        if self.members(group):
            self.turns[group] = turn

    def free_places(self, group: str) -> int:
        return self.concurrency - sum(m.row.group == group for m in self.at("leased"))

    def is_open(self, message: Message) -> bool:
        if not (group := message.row.group):
            return True
        members = [m for m in self.members(group) if self.concurrency == 1 or m.place == "ready"]
        return self.free_places(group) > 0 and members[0] is message

    def rank(self, message: Message) -> int:
        if not message.suspect:
            return max(message.position, self.turns.get(message.row.group, 0))
        return message.token if message.deliveries > 1 and message.token else message.position

    def open(self) -> list[Message]:
        """What may be leased, the next one first."""
        found = filter(self.is_open, self.at("ready"))
        return sorted(found, key=lambda m: (-m.row.priority, self.rank(m), m.suspect, m.id))

    def further(self) -> int:
        """How many more of their groups could be leased after the open messages."""
        groups = [m.row.group for m in self.open() if m.row.group]
        ready = [m.row.group for m in self.at("ready")]
        return sum(min(self.free_places(group), ready.count(group)) - 1 for group in groups)

    def by_age(self) -> list[Message]:
        """The open messages, oldest first. Of the suspects, only the next one counts."""
        suspects = [m for m in self.open() if m.suspect]
        found = (m for m in self.open() if m not in suspects[1:])
        return sorted(found, key=lambda m: (m.id if m.suspect else self.rank(m), m.id))

    def full(self, count: int, total: int, now: list[Message]) -> str:
        given = self.settings
        length, present = len(now), sum(size(m.row) for m in now)
        if given.max_length and count > given.max_length:
            return "large"
        if given.max_length and length + count > given.max_length:
            return "full"
        if given.max_bytes and total > given.max_bytes:
            return "large"
        return "full" if given.max_bytes and present + total > given.max_bytes else ""

    def make_room(self, count: int, total: int) -> bool:
        flying = {m.row.group for m in self.at("leased")} - {""}
        staying = [m for m in self.at("ready") if m.row.group in flying]
        if self.full(count, total, staying):
            return False
        while (why := self.full(count, total, self.at("ready", "delayed"))) == "full":
            if self.settings.on_full != DROP_OLDEST or not self.drops:
                return False
            oldest = self.by_age() or sorted(self.at("delayed"), key=lambda m: m.since)
            if not oldest:
                return False
            self.remove(oldest[0])
            self.counts["dropped"] += 1
            self.drops -= 1
        return why == ""

    def put(self, number: int, time_us: int, put: Put) -> tuple[int, ...] | None:
        """The ids; None if nothing at all was taken of a whole put."""
        for _ in range(STEP):
            if self.known and self.known[0][2] + self.settings.dedup_us <= time_us:
                del self.known[0]
        self.drops = STEP + len(put.rows)
        ids: list[int] = []
        if put.atomic:
            seen: set[str] = set()
            new: list[Row] = []
            for row in put.rows:
                if row.dedup_id in seen or self.recall(row.dedup_id, time_us):
                    continue
                seen |= {row.dedup_id} - {""}
                new.append(row)
            if new and not self.make_room(len(new), sum(map(size, new))):
                return None
        for place, row in enumerate(put.rows):
            found = self.recall(row.dedup_id, time_us)
            if found:
                ids.append(found)
                self.counts["duplicates"] += 1
                continue
            if not put.atomic and not self.make_room(1, size(row)):
                break
            message = Message(number * IDS_PER_OPERATION + place, row, time_us)
            if row.dedup_id:
                self.known.append((row.dedup_id, message.id, time_us))
                del self.known[:-DEDUP_MAX]
            if row.delay_us:
                self.back(message, time_us, row.delay_us)
            self.messages.append(message)
            self.counts["put"] += 1
            ids.append(message.id)
        return tuple(ids)

    def waiting_with(self, key: str) -> list[Message]:
        """The newest first."""
        return [m for m in reversed(self.at("ready", "delayed")) if m.key == key]

    def held_by(self, key: str, time_us: int) -> list[Message]:
        new = [m for m in self.waiting_with(key) if not m.deliveries and not m.token]
        return [m for m in new if not m.row.ttl_us or m.at_us + m.row.ttl_us > time_us]

    def put_with_key(self, number: int, time_us: int, put: Put) -> int | None:
        held, (row,) = self.held_by(put.key, time_us), put.rows
        if held and not put.replaces:
            self.counts["duplicates"] += 1
            return held[0].id
        others = [m for m in self.at("ready", "delayed") if m not in held]
        self.drops = STEP
        if self.full(1, size(row), others) and not self.make_room(1, size(row)):
            return None
        for message in self.held_by(put.key, time_us):
            self.remove(message)
        message = Message(number * IDS_PER_OPERATION, row, time_us, key=put.key)
        if row.delay_us:
            self.back(message, time_us, row.delay_us)
        self.messages.append(message)
        self.counts["put"] += 1
        return message.id

    def named(self, ids: tuple[int, ...], key: str) -> list[Message]:
        found = [self.find(message) for message in dict.fromkeys(ids)]
        waiting = self.at("ready", "delayed")
        return self.waiting_with(key) if key else [m for m in found if m in waiting]

    def reschedule(self, number: int, time_us: int, operation: RescheduleMessages) -> int:
        due_us = time_us + operation.delay_us
        named = self.named(operation.ids, operation.key)
        moved = [m for m in named if not m.row.ttl_us or m.at_us + m.row.ttl_us > due_us]
        for place, message in enumerate(moved):
            if operation.delay_us:
                message.token, message.begun = 0, False
                self.back(message, time_us, operation.delay_us)
            elif message.place == "delayed":
                self.end_delay(message, time_us, number * IDS_PER_OPERATION + place)
                message.due_us = time_us
        return len(moved)

    def recall(self, dedup_id: str, time_us: int) -> int:
        for known, message, at_us in reversed(self.known):
            if dedup_id and known == dedup_id:
                return message if at_us + self.settings.dedup_us > time_us else 0
        return 0

    def lease(self, number: int, time_us: int, lease: Lease) -> list[tuple[int, int]]:
        given: list[tuple[int, int]] = []
        while len(given) < min(lease.count, LEASED_MAX) and not self.paused:
            held = any(m.suspect and m.holder[0] == lease.client for m in self.at("leased"))
            found = [m for m in self.open() if not (held and m.suspect)]
            if not found or len(self.at("leased")) >= LEASED_MAX:
                break
            if self.per_second:
                if self.next_lease_us > time_us + SLACK_US:
                    break
                interval_us = (SECOND + SLACK_US) / self.per_second
                self.next_lease_us = max(self.next_lease_us, time_us) + interval_us
            message = found[0]
            message.token = number * IDS_PER_OPERATION + len(given)
            message.holder, message.begun = (lease.client, lease.consumer), lease.begun
            self.move(message, "leased", time_us + self.settings.visibility_us)
            self.set_turn(message.row.group, message.token)
            message.started_us = time_us
            if lease.begun:
                self.count(message)
            given.append((message.id, message.token))
        return given

    def count(self, message: Message) -> None:
        self.counts["delivered"] += 1
        self.counts["redelivered"] += message.deliveries > 0
        message.deliveries += 1
        message.begun = True

    def settle(self, time_us: int, settlement: Settlement) -> int:
        message = self.find(settlement.id)
        if message is None or not settlement.token or message.token != settlement.token:
            return STALE
        verb = next(name for name, code in VERBS.items() if code == settlement.verb)
        leased, argument_us = message.place == "leased", settlement.argument_us
        if verb in ("extend", "begin"):
            barred = message.row.group and self.free_places(message.row.group) <= 0
            full = len(self.at("leased")) >= LEASED_MAX
            if message.place == "dead" or (not leased and (barred or full)):
                return STALE
            if not leased or not message.begun:
                message.started_us = time_us
            if verb == "extend":
                self.move(message, "leased", time_us + argument_us)
            elif not leased or not message.begun:
                if not message.begun:
                    self.count(message)
                self.move(message, "leased", time_us + self.settings.visibility_us)
            return DONE
        if message.place == "dead" and verb not in ("ack", "reject"):
            return STALE
        if verb == "ack":
            self.remove(message)
            self.counts["acked"] += 1
            self.results.append(0)
            return DONE
        if leased and verb != "release":
            self.results.append(message.id)
        begun, message.token, message.begun = message.begun, 0, False
        if verb == "release":
            message.deliveries -= begun
            self.give_back(message, time_us, argument_us)
        elif verb == "reject" or (leased and begun and self.worn_out(message)):
            self.bury(message)
        else:
            message.suspect = False
            self.give_back(message, time_us, argument_us)
        return DONE

    def worn_out(self, message: Message) -> bool:
        return message.deliveries >= self.settings.max_deliveries

    def give_back(self, message: Message, time_us: int, delay_us: int) -> None:
        """Without a delay, its group has not had its turn."""
        self.back(message, time_us, delay_us)
        if not delay_us:
            self.set_turn(message.row.group, 0)

    def lets_group_pass(self, message: Message) -> bool:
        return bool(message.key) or self.concurrency > 1

    def end_delay(self, message: Message, time_us: int, position: int) -> None:
        group = message.row.group
        self.back(message, time_us, 0)
        if not group or message.apart or self.lets_group_pass(message):
            message.moved_to, message.apart = position, False
        elif message in self.open():
            self.set_turn(group, position)

    def back(self, message: Message, time_us: int, delay_us: int) -> None:
        if delay_us:
            ends = [message.at_us + message.row.ttl_us] if message.row.ttl_us else []
            self.move(message, "delayed", min([time_us + delay_us, *ends]))
            if message.row.group and self.lets_group_pass(message):
                message.moved_to, message.apart = 0, True
        elif message.row.ttl_us and message.at_us + message.row.ttl_us <= time_us:
            self.remove(message)
            self.counts["expired"] += 1
        else:
            self.move(message, "ready")

    def bury(self, message: Message) -> None:
        self.move(message, "dead")
        message.key = ""

    def drop_dead(self, count: int) -> None:
        for message in sorted(self.at("dead"), key=lambda m: m.since)[:-DEAD_MAX][:count]:
            self.remove(message)
            self.counts["dropped"] += 1

    def deadline(self, message: Message) -> int:
        if message.place in ("leased", "delayed"):
            return message.due_us
        if message.place == "ready" and message.row.ttl_us:
            return message.at_us + message.row.ttl_us
        return 0

    def expire(self, time_us: int, message: int, position: int) -> None:
        found = self.find(message)
        assert found is not None
        if found.place == "leased":
            self.results += [found.id] * found.begun
            if found.begun and found.deliveries >= self.settings.max_deliveries:
                self.bury(found)
            elif found.begun and found.deliveries >= min(2, self.settings.max_deliveries - 1):
                found.suspect = True
                self.give_back(found, time_us, BACKOFF_US if found.deliveries > 1 else 0)
            else:
                self.give_back(found, time_us, 0)
        elif found.place == "delayed":
            due_us = found.due_us
            self.end_delay(found, time_us, position)
            found.due_us = due_us
        else:
            self.remove(found)
            self.counts["expired"] += 1


ROWS = st.builds(
    Row,
    st.sampled_from([b"", b"a", b"bc", b"def"]),
    delay_us=st.sampled_from([0, 0, 0, SECOND]),
    ttl_us=st.sampled_from([0, 0, 0, 3 * SECOND]),
    priority=st.sampled_from([0, 0, 0, 5, -1]),
    dedup_id=st.sampled_from(["", "", "", "x", "y", "z", "u"]),
    group=st.sampled_from(["", "", "", "g", "h"]),
    headers=st.sampled_from([(), (), (("a", "b"),)]),
)
PLAIN = st.builds(Row, st.sampled_from([b"a", b"bc"]))
SETTINGS = st.builds(
    QueueSettings,
    visibility_us=st.just(VISIBILITY_US),
    max_deliveries=st.sampled_from([1, 2, 20]),
    max_length=st.sampled_from([0, 0, 4]),
    max_bytes=st.sampled_from([0, 0, 9]),
    on_full=st.sampled_from([REJECT, DROP_OLDEST]),
    dedup_us=st.just(DEDUP_US),
)


class Twins(RuleBasedStateMachine):
    unseen_results = (0, 0)
    """For each replica: a snapshot has only counts, so it judges by the later results."""

    @initialize(given=SETTINGS)
    def begin(self, given: QueueSettings) -> None:
        self.one = Partition()
        self.naive = NaiveQueue(given)
        self.one.declare("q", **{f: getattr(given, f) for f in given.__struct_fields__})
        self.two = self.one.twin()
        self.leases: list[tuple[int, int]] = []

    def apply(self, operation: Any) -> Any:
        result = self.one.apply(operation)
        assert self.two.apply(operation) == result
        return result

    @property
    def number(self) -> int:
        return self.one.moment.number

    @property
    def time_us(self) -> int:
        return self.one.moment.time_us

    @rule(rows=st.lists(ROWS, min_size=1, max_size=5) | st.lists(PLAIN, min_size=1, max_size=9),
          all_or_none=st.booleans())  # fmt: skip
    def put(self, rows: list[Row], all_or_none: bool) -> None:
        put = Put("q", tuple(rows), all_or_none)
        result = self.apply(put)
        ids = self.naive.put(self.number, self.time_us, put)
        if isinstance(result, Failure):
            assert ids is None
        else:
            assert result.ids == ids
            assert (result.failure is None) == (len(rows) == len(result.ids))

    @rule(group=st.sampled_from("gh"), count=st.integers(2, 4))
    def put_in_group(self, group: str, count: int) -> None:
        self.put([Row(b"a", group=group)] * count, all_or_none=False)

    @rule(row=ROWS, key=KEYS, replaces=st.booleans())
    def put_with_key(self, row: Row, key: str, replaces: bool) -> None:
        put = Put("q", (replace(row, dedup_id=""),), key=key, replaces=replaces)
        result = self.apply(put)
        message = self.naive.put_with_key(self.number, self.time_us, put)
        assert message == (None if isinstance(result, Failure) else result.ids[0])

    @precondition(lambda self: self.naive.messages)
    @rule(data=st.data(), key=st.just("") | KEYS, delay_us=st.sampled_from([None, 0, SECOND]))
    def edit(self, data: st.DataObject, key: str, delay_us: int | None) -> None:
        """Without a delay, cancel."""
        known = st.sampled_from([m.id for m in self.naive.messages] + [1])
        ids = () if key else tuple(data.draw(st.lists(known, min_size=1, max_size=3)))
        if delay_us is None:
            named = self.naive.named(ids, key)
            assert self.apply(CancelMessages("q", ids, key)).count == len(named)
            for message in named:
                self.naive.remove(message)
        else:
            operation = RescheduleMessages("q", ids, key, delay_us)
            count = self.apply(operation).count
            assert count == self.naive.reschedule(self.number, self.time_us, operation)

    @rule(concurrency=st.integers(1, 3), per_second=st.sampled_from([0, 0, 0, 2, 100]))
    def limit(self, concurrency: int, per_second: int) -> None:
        rate = f"{per_second}/s" if per_second else ""
        limits = SomeSettings(group_concurrency=concurrency, max_rate=rate)
        self.apply(ConfigureSettings("q", limits))
        if per_second != self.naive.per_second:
            self.naive.next_lease_us = 0
        self.naive.concurrency, self.naive.per_second = concurrency, per_second

    @rule(count=st.integers(1, 8), consumer=st.integers(1, 3), begun=st.booleans())
    def lease(self, count: int, consumer: int, begun: bool) -> None:
        lease = Lease("q", CLIENTS[consumer], consumer, count, begun)
        leased = self.apply(lease)
        held = self.one.by_tokens(leased.first, leased.count)
        given = [(one.id, one.token) for one in held]
        assert given == self.naive.lease(self.number, self.time_us, lease)
        self.leases += given

    @precondition(lambda self: self.leases)
    @rule(data=st.data())
    def settle(self, data: st.DataObject) -> None:
        settlement = [
            Settlement(
                *data.draw(st.sampled_from(self.leases[-12:])),
                data.draw(st.sampled_from([*VERBS.values()])),
                data.draw(st.sampled_from([0, SECOND])),
            )
            for _ in range(data.draw(st.integers(1, 4)))
        ]
        settlement = [
            dataclasses_replace(one) if one.verb == VERBS["extend"] else one for one in settlement
        ]
        outcomes = self.apply(Settle("q", tuple(settlement))).outcomes
        assert outcomes == tuple(self.naive.settle(self.time_us, one) for one in settlement)

    @rule(ticks=st.sampled_from([1, 40, 70, 140, 200, 330]))
    def pass_time(self, ticks: int) -> None:
        for partition in (self.one, self.two):
            partition.moment.time_us += ticks * TICK_US
        while (rows := self.one.table.passed(self.time_us, 3)) or self.one.table.has_garbage:
            if not rows:  # garbage may stand before them
                self.one.table.free()
                continue
            messages = [row for row in rows if row[1]]  # the others forget `dedup_id`s
            assert set(self.two.table.passed(self.time_us, 1_000)) >= set(messages)
            for name, message, deadline_us in messages:
                found = self.naive.find(message)
                assert name == "q" and found is not None and deadline_us <= self.time_us
                assert self.naive.deadline(found) == deadline_us
            assert self.apply(Expire(rows)).count == len(rows)
            for position, (_, message, _) in enumerate(rows, self.number * IDS_PER_OPERATION):
                if message:
                    self.naive.expire(self.time_us, message, position)
        for message in self.naive.messages:
            deadline_us = self.naive.deadline(message)
            assert not deadline_us or deadline_us > self.time_us - TICK_US, "it was not found"

    @rule(consumer=st.integers(1, 3))
    def recall(self, consumer: int) -> None:
        up_to = self.leases[-1][1] if self.leases else 0
        fetched = [
            m
            for m in self.naive.at("leased")
            if m.holder == (CLIENTS[consumer], consumer) and not m.begun and m.token <= up_to
        ]
        assert self.apply(Recall("q", CLIENTS[consumer], consumer, up_to)).count == len(fetched)
        for message in sorted(fetched, key=lambda m: m.since):
            message.token = 0
            self.naive.give_back(message, self.time_us, 0)

    @rule(given=SETTINGS, paused=st.booleans())
    def configure(self, given: QueueSettings, paused: bool) -> None:
        self.apply(Configure("q", given, paused))
        self.naive.settings, self.naive.paused = given, paused

    @rule(by_id=st.booleans())
    def redrive(self, by_id: bool) -> None:
        dead = sorted(self.naive.at("dead"), key=lambda m: m.id)
        chosen = dead[::2][:STEP] if by_id else dead[:STEP]
        if not chosen and by_id:
            return
        ids = tuple(m.id for m in chosen) if by_id else ()
        more = not by_id and len(dead) > STEP
        step = self.apply(Redrive("q", ids))
        assert (step.count, step.more) == (len(chosen), more)
        for message in chosen:
            message.at_us, message.deliveries, message.token = self.time_us, 0, 0
            message.suspect = False
            self.naive.move(message, "ready")

    @rule(sure=st.integers(0, 4))
    def purge(self, sure: int) -> None:
        if sure:
            return
        gone = self.naive.at("ready", "delayed")
        assert self.apply(Purge("q")) == Counted(len(gone))
        self.naive.messages, self.naive.turns = self.naive.at("leased", "dead"), {}

    @rule(sure=st.integers(0, 9), if_empty=st.booleans())
    def delete(self, sure: int, if_empty: bool) -> None:
        if sure and not if_empty:
            return
        assert self.apply(DeleteQueue("q", if_empty)) == Counted(len(self.naive.messages))
        if if_empty and self.naive.messages:
            return
        given = self.naive.settings
        self.naive = NaiveQueue(given)
        for partition in (self.one, self.two):
            partition.declare("q", **{f: getattr(given, f) for f in given.__struct_fields__})

    @rule(block_bytes=st.sampled_from([1, 50, 1_000]), file_bytes=st.sampled_from([1, 1_000]))
    def seal(self, block_bytes: int, file_bytes: int) -> None:
        self.apply(self.one.sealing(block_bytes, file_bytes))

    @rule()
    def compact(self) -> None:
        for number in list(self.one.table.shared.files.uses):
            self.apply(self.one.compaction(number))

    @rule()
    def restore(self) -> None:
        """The other replica is restored from a snapshot, now."""
        self.two = self.one.twin()
        self.unseen_results = self.unseen_results[0], len(self.naive.results)

    @rule()
    def exchange(self) -> None:
        self.one, self.two = self.two, self.one
        self.unseen_results = self.unseen_results[::-1]

    @rule(count=st.integers(1, STEP))
    def drop_dead(self, count: int) -> None:
        self.apply(DropDeadLetters("q", count, DEAD_MAX))
        self.naive.drop_dead(count)

    @rule()
    def free(self) -> None:
        self.one.table.free()

    @invariant()
    def equal(self) -> None:
        if not hasattr(self, "one"):
            return
        self.one.table.check()
        self.two.table.check()
        assert list(self.one.table.snapshot()) == list(self.two.table.snapshot())
        assert self.one.table.size() == self.two.table.size()
        (found,) = self.one.query(GetStats("q", exact=True)).queues
        naive = self.naive
        for place in ("ready", "delayed", "leased", "dead"):
            assert getattr(found, place) == len(naive.at(place)), place
        assert {name: getattr(found, name) for name in naive.counts} == naive.counts
        # The rest of a suspect's group counts only beside other messages that have a record.
        counted = found.ready - found.held - len(naive.open())
        may_omit = all(m.suspect or not m.row.group for m in naive.open())
        assert counted == naive.further() or (may_omit and not counted)
        for message in naive.messages[-3:]:
            shown = [
                (one.state, one.key) for one in self.one.peek(Peek("q", id=message.id)).messages
            ]
            assert shown == [(message.place, message.key)]
        seen = self.one.peek(Peek("q", 1_000)).messages
        assert [(one.id, one.body) for one in seen] == [(m.id, m.row.body) for m in naive.open()]
        oldest_us = min((m.due_us or m.at_us for m in naive.at("ready")), default=self.time_us)
        assert found.oldest_us == self.time_us - oldest_us
        waiting = naive.at("ready", "delayed")
        assert found.bytes == sum(size(m.row) for m in waiting)
        assert found.retrying == sum(m.deliveries > 0 for m in waiting)
        running = [self.time_us - m.started_us for m in naive.at("leased") if m.begun]
        assert (found.running, found.longest_us) == (len(running), max(running, default=0))
        assert found.failed == sum(map(bool, naive.results))
        excess = last = 0
        for failed in naive.results[self.unseen_results[0] :]:
            excess = min(20, excess + (failed != last)) if failed else max(0, excess - 1)
            last = failed or last
        assert found.failing == (excess >= 3 and any((found.retrying, found.leased, found.dead)))
        assert (found.paused, found.settings) == (naive.paused, naive.settings)


def dataclasses_replace(settlement: Settlement) -> Settlement:
    """An extension is for some time."""
    return Settlement(settlement.id, settlement.token, settlement.verb, SECOND)


def test_the_queue_matches_a_naive_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_module, "LEASED_MAX", LEASED_MAX)
    monkeypatch.setattr(queue_module, "DEAD_MAX", DEAD_MAX)
    monkeypatch.setattr(dedup, "DEDUP_MAX", DEDUP_MAX)
    monkeypatch.setattr(dedup, "STEP", STEP)
    monkeypatch.setattr(queue_module, "STEP", STEP)
    monkeypatch.setattr(
        queue_module.Queue, "_backoff_us", lambda _, record: BACKOFF_US * (record.deliveries > 1)
    )
    monkeypatch.setattr(snapshot, "CHUNK_RECORDS", 3)
    phases = (Phase.explicit, Phase.reuse, Phase.generate, Phase.shrink)
    given = settings(max_examples=150, stateful_step_count=50, deadline=None, phases=phases)
    run_state_machine_as_test(Twins, settings=given)
