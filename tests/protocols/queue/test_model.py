"""The queue against the job model, in any order of calls; and against a replica of itself that was
restored from a snapshot at some moment, byte by byte."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from msgspec.structs import asdict, replace

from coterie.bench.verification.simulation.checkers.job_model import JobModel
from coterie.bench.verification.simulation.checkers.job_rules import difference, essence, model_of
from coterie.protocols.queue import messages as m
from coterie.protocols.queue.state import backlogs, matching, snapshot
from coterie.protocols.queue.state.pace import Pace

from support.queue_partition import SECOND, VERBS, Partition

TICK_US = 1 << 14
WALL_OFFSET_US = 1_800_000_000 * SECOND
CLIENTS = {1: 7, 2: 7, 3: 8}
"""By consumer."""
BATCHES = ["a", "a", "b", "c"]
KEYS, GROUPS = ["k", "k", "l"], ["g", "g", "h"]


class Twins:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.pick = self.random.choice
        self.model = JobModel(self.settings())
        self.one = Partition()
        self.one.declare("q", **asdict(self.model.settings))
        self.two = self.one.twin()
        self.leases = [(1, 1)]
        if seed % 2:
            self.limit()

    @property
    def wall_us(self):
        return WALL_OFFSET_US + self.one.moment.real_time_us

    def apply(self, operation):
        result = self.one.apply(operation)
        assert self.two.apply(operation) == result
        return result

    def compare(self, operation):
        result = self.apply(operation)
        assert self.model.apply(self.one.moment, operation) == essence(result), operation
        return result

    def settings(self):
        pick = self.pick
        return m.QueueSettings(
            visibility_us=2 * SECOND,
            max_deliveries=pick([1, 2, 20, 20]),
            max_length=pick([0, 0, 0, 5]),
            max_bytes=pick([0, 0, 0, 12]),
            on_full=pick([m.REJECT, m.DROP_OLDEST]),
            dedup_us=5 * SECOND,
        )

    def row(self):
        pick = self.pick
        return m.Row(
            pick([b"", b"a", b"bc", b"def"]),
            delay_us=pick([0, 0, 0, SECOND]),
            ttl_us=pick([0, 0, 0, 3 * SECOND]),
            priority=pick([0, 0, 0, 0, 5, -1]),
            dedup_id=pick(["", "", "", "", "x", "y"]),
            group=pick(["", "", *GROUPS]),
            headers=pick([(), (), (("a", "b"),)]),
            wall_us=self.wall_us + pick([0, -SECOND // 2, -2 * SECOND]),
        )

    def options(self):
        if_exists = self.pick([m.KEEP, m.KEEP, m.REPLACE, m.REPLACE, m.ADD, m.ADD, m.RAISE])
        return m.RowOptions(self.pick(["", *KEYS]), if_exists, is_at=self.pick([False, True]))

    def selection(self):
        ids = tuple(self.random.choices([1, *self.model.jobs], k=self.random.randint(1, 3)))
        return self.pick([{"ids": ids}, {"key": self.pick(KEYS)}, {"group": self.pick(GROUPS)}])

    # The steps

    def put(self):
        count, pick = self.random.randint(1, 4), self.pick
        rows = pick([[self.row() for _ in range(count)], [m.Row(b"p")] * 2 * count])
        options = pick([(), tuple(self.options() for _ in rows)])
        put = m.Put.of("q", tuple(rows), options, atomic=pick([False, True]))
        self.compare(replace(put, wall_offset_us=WALL_OFFSET_US))

    def put_parts(self):
        """It mostly goes on where the batch has got to."""
        name, pick = self.pick(BATCHES), self.pick
        then = pick([None, m.Row(b"then"), m.Row(b"then", group="g", priority=5)])
        self.compare(m.OpenBatch("q", name, pick([0, 2, 2, 4]), 0, then))
        stored = self.model.batches[name].stored
        rows = pick([(m.Row(b"p"),) * 2, (replace(self.row(), dedup_id=""),)])
        self.compare(m.Put("q", rows, True, batch=name, first_part=pick([stored, stored, 0, 3])))

    def lease(self):
        consumer, count = self.random.randint(1, 3), self.pick([1, 1, 2, 8])
        lease = m.Lease("q", CLIENTS[consumer], consumer, count, self.pick([False, True, True]))
        next_ids = [one.id for one in self.one.peek(m.Peek("q")).messages]
        is_free = not self.one.queue().store.suspects_held
        leased = self.compare(lease)
        held = self.one.by_tokens(leased.first, leased.count)
        assert not (held and is_free) or [held[0].id] == next_ids
        assert [self.one.row(one).body for one in held] == [
            self.model.jobs[one.id].body for one in held
        ]
        self.leases += [(one.id, one.token) for one in held]

    def settle(self):
        rows = []
        for _ in range(self.random.randint(1, 5)):
            verb = self.pick([*VERBS.values()])
            argument_us = SECOND if verb == m.EXTEND else self.pick([0, SECOND])
            rows.append(m.Settlement(*self.pick(self.leases[-8:]), verb, argument_us))
        self.compare(m.Settle("q", tuple(rows)))

    def settle_a_run(self):
        verb = self.pick([m.BEGIN, m.ACK])
        self.compare(m.Settle("q", tuple(m.Settlement(*one, verb) for one in self.leases[-5:])))

    def retry(self):
        row = m.Row(self.pick([b"", b"new"]), self.pick([0, SECOND]))
        reason, has_run = self.pick([("Error: text", True), ("", True), ("", False)])
        self.compare(m.Retry("q", *self.pick(self.leases[-6:]), row, self.wall_us, reason, has_run))

    def recall(self):
        consumer = self.random.randint(1, 3)
        self.compare(m.Recall("q", CLIENTS[consumer], consumer, self.leases[-1][1]))

    def cancel(self):
        selection = self.pick([self.selection(), self.selection(), {"batch": self.pick(BATCHES)}])
        self.compare(m.CancelMessages("q", running=self.pick([False, True]), **selection))

    def reschedule(self):
        when = self.pick([{}, {"delay_us": SECOND}, {"at_us": self.wall_us + SECOND}, {"at_us": 1}])
        self.compare(
            m.RescheduleMessages("q", wall_offset_us=WALL_OFFSET_US, **when, **self.selection())
        )

    def pass_time(self):
        time_us = self.one.moment.time_us + self.pick([1, 40, 70, 140, 330]) * TICK_US
        self.one.moment.time_us = self.two.moment.time_us = time_us
        self.one.table.free_all()
        while rows := self.one.table.passed(time_us, 3):
            assert self.compare(m.Expire(rows)).count == len(rows)
        for job in self.model.jobs.values():
            assert not 0 < self.model.deadline_us(job) <= time_us - TICK_US, "it was not found"
        for group in self.model.throttled:
            assert self.model.next_start_us(group) > time_us, "it was not resumed"

    def configure(self):
        model = self.model
        model.settings, model.paused = self.settings(), self.random.random() < 0.2
        self.apply(m.Configure("q", model.settings, model.paused))

    def limit(self):
        model, rate = self.model, self.pick(["", "", "", "", "2/s", "100/s"])
        model.group_concurrency, model.group_order = self.pick([1, 1, 2]), self.pick([True, False])
        if rate != (model.pace.rate if model.pace else ""):
            model.pace = Pace(rate) if rate else None
        limits = {"group_concurrency": model.group_concurrency, "group_order": model.group_order}
        model.group_rate = limits["group_rate"] = self.pick(["", "", "1/2s", "1/s", "60/s"])
        model.keep_cancelled = limits["keep_cancelled"] = self.pick([True, False])
        self.apply(m.ConfigureSettings("q", m.SomeSettings(max_rate=rate, **limits)))

    def operate(self):
        ids = tuple(job.id for job in self.model.at("dead")[::2])
        redrives = [m.Redrive("q"), m.Redrive("q", ids)] * 2
        self.compare(self.pick([*redrives, m.Discard("q", ids), m.Purge("q"), m.Purge("q", True)]))

    def record_cancelled(self):
        model, page = self.model, self.one.peek(m.Peek("q", 2, cancelled=True)).messages
        assert len(page) == min(2, len(model.cancelled))
        assert all(one.reason == model.cancelled.pop(one.id) for one in page)
        assert not any(self.one.peek(m.Peek("q", id=one.id)).messages for one in page)
        left = self.apply(m.ClaimCancelled("q", tuple(one.id for one in page)))
        assert left.count == len(model.cancelled)

    def seal(self):
        self.apply(self.one.sealing(self.pick([1, 50, 1_000]), self.pick([1, 1_000])))
        for number in list(self.one.table.shared.files.uses)[: self.pick([0, 9])]:
            self.apply(self.one.compaction(number))

    def restore(self):
        self.one, self.two = self.pick([(self.one, self.one.twin()), (self.one.twin(), self.two)])

    def select(self):
        name, by = self.pick([("key", self.pick(KEYS)), ("group", self.pick(GROUPS))])
        own = sorted(
            (j for j in self.model.jobs.values() if getattr(j, name) == by), key=lambda j: j.id
        )
        for state in ("ready", "delayed", "dead"):
            found, query = [], m.PeekMatches("q", state, 2, **{name: by})
            while (page := self.one.peek(query)).messages or page.next_delayed:
                found += [(one.id, one.body, one.key, one.group) for one in page.messages]
                query = replace(query, after=page.next_delayed or page.messages[-1].id)
            expected = [(job.id, job.body, job.key, job.group) for job in own if job.state == state]
            assert (sorted(found) if state == "delayed" else found) == expected
        query = m.Peek("q", started=True, **{name: by})
        while not (page := self.one.peek(query)).messages and page.next_delayed:
            query = replace(query, after=page.next_delayed)
        assert [one.id for one in page.messages] == [j.id for j in own if j.state != "dead"][-1:]

    STEPS = (
        *[put, lease, settle] * 4, *[pass_time, retry, put_parts] * 2, settle_a_run, recall, cancel,
        reschedule, configure, limit, operate, seal, restore, select, record_cancelled,
    )  # fmt: skip

    def check(self):
        model = self.model
        assert not difference(model, model_of(self.one.queue()))
        for partition in (self.one, self.two):
            partition.table.check()
        assert list(self.one.table.snapshot()) == list(self.two.table.snapshot())
        (stats,) = self.one.query(m.GetStats("q", exact=True)).queues
        counts = [len(model.at(state)) for state in ("ready", "delayed", "running", "dead")]
        assert [stats.ready, stats.delayed, stats.leased, stats.dead] == counts
        waiting = model.at("ready", "delayed")
        assert stats.bytes == sum(job.size for job in waiting)
        assert stats.retrying == sum(job.deliveries > 0 or job.is_retried for job in waiting)
        assert stats.running == sum(job.has_begun for job in model.at("running"))
        ready = Counter(job.group for job in model.at("ready") if job.group)
        running = Counter(job.group for job in model.at("running") if job.group)
        listed = backlogs.largest(self.one.queue().store, 9, 0, 0)
        assert sorted(one.name for one in listed) == sorted(ready | running)
        assert [one.waiting for one in listed] == sorted(map(ready.__getitem__, ready | running))[
            ::-1
        ]
        assert all(
            (one.waiting, one.running) == (ready[one.name], running[one.name]) for one in listed
        )
        for row in [self.one.query(m.GetBatch("q", name)).batch for name in model.batches]:
            batch, parts = (
                model.batches[row.name],
                [j for j in model.jobs.values() if j.batch == row.name],
            )
            dead = sum(job.state == "dead" for job in parts)
            assert (row.done, row.dead) == (batch.done, batch.dead + dead)
            assert row.is_finished == (row.done + row.dead + row.cancelled == row.total)
        shown = [one.id for one in self.one.peek(m.Peek("q", 1_000)).messages]
        assert sorted(shown) == sorted(job.id for job in model.offered())


def run(seeds, monkeypatch):
    monkeypatch.setattr(snapshot, "CHUNK_RECORDS", 3)
    monkeypatch.setattr(matching, "SCANNED_MAX", 3)
    for seed in seeds:
        twins = Twins(seed)
        for step in range(80):
            try:
                twins.pick(Twins.STEPS)(twins)
                if twins.random.random() < 0.3:
                    twins.one.table.free_all()
                twins.check()
            except AssertionError as error:
                error.add_note(f"seed {seed}, step {step}")
                raise


def test_the_queue_follows_the_job_model(monkeypatch):
    run(range(25), monkeypatch)


@pytest.mark.slow
def test_the_queue_follows_the_job_model_for_many_seeds(monkeypatch):
    run(range(25, 1_000), monkeypatch)
