"""A seeded history of every queue operation. It also runs against cee929fc's package."""

import hashlib
import random

import msgspec

from coterie.protocols.queue import messages as m
from coterie.protocols.queue.migration.operations import EndDelays
from coterie.protocols.queue.state.records import SealedRow

from support.queue_partition import SECOND, VERBS, Partition

PEEKED_FIELDS = 9
"""Those of a peeked row that the digests cover."""


class History:
    """`digest` covers every result, peek, statistic and snapshot so far."""

    def __init__(self, seed, version):
        self.random = random.Random(seed)
        self.partition = Partition()
        self.partition.moment.cluster_version = version
        self.digest = hashlib.sha256()
        self.ids = {"p": [0], "q": [0]}
        self.leases = {"p": [], "q": []}

    def run(self, steps):
        weights = {
            self.put: 10, self.lease: 8, self.settle: 10, self.wait: 6, self.seal: 8,
            self.pick: 4, self.peek: 3, self.mark: 1, self.clear: 0.5, self.restart: 0.7,
        }  # fmt: skip
        for step in self.random.choices(list(weights), list(weights.values()), k=steps):
            name = self.random.choice("pqq")
            settings = m.QueueSettings(5 * SECOND, 3, 60 * (name == "p"), on_full=m.DROP_OLDEST)
            self.apply(m.Declare(name, settings, 40 * SECOND))
            step(name)
            stats = self.partition.queue(name).stats(self.partition.moment.real_time_us)
            self.note(
                [stats.ready, stats.delayed, stats.bytes, stats.oldest_us, stats.held,
                 stats.behind_delay, stats.retrying, stats.unreadable]
            )  # fmt: skip
            self.partition.table.free()
        self.note(list(self.partition.table.snapshot()))
        return self.digest.hexdigest()[:12]

    def note(self, value):
        self.digest.update(msgspec.msgpack.encode(value))
        return value

    def apply(self, operation):
        result = self.partition.apply(operation)
        if type(result) is m.Declared:  # Its last field came with version 11.
            self.note([m.Declared.__struct_config__.tag, *msgspec.structs.astuple(result)[:-1]])
            return result
        return self.note(result)

    def put(self, name):
        pick, draw = self.random.choice, self.random.randrange
        rows = [
            m.Row(
                b"x" * draw(300),
                delay_us=pick([0, 0, 3 * SECOND, draw(60 * SECOND)]),
                ttl_us=pick([0, 0, draw(90 * SECOND)]),
                priority=pick([0, 0, 0, -128, 127]),
                group=pick(["", "", f"g{draw(3)}", f"é{draw(60)}"]),
            )
            for _ in range(pick([1, 5, 40]))
        ]
        self.ids[name] += self.apply(m.Put(name, tuple(rows))).ids

    def lease(self, name):
        pick = self.random.choice
        held = self.partition.lease(
            pick([1, 9, 30]), client=pick([7, 8]), begun=pick([True, True, False]), name=name
        )
        self.leases[name] += self.note(held)

    def settle(self, name):
        pick, draw = self.random.choice, self.random.randrange
        verbs = [*VERBS.values(), m.REJECTED, m.NACK]
        text = "no" * pick([1, 50, 600]) if self.partition.moment.cluster_version > 6 else "no"
        rows = [
            m.Settlement(one.id, one.token, pick(verbs), draw(3) * SECOND, f"E{draw(40)}: {text}")
            for one in self.leases[name][-40:]
            if draw(2)
        ]
        self.apply(m.Settle(name, tuple(rows)))

    def wait(self, name):
        partition = self.partition
        partition.table.free_all()
        partition.pass_time(4 * self.random.random(), expire=False)
        rows = sorted(partition.table.passed(partition.moment.time_us, 10_000))
        self.apply(self.note(m.Expire(tuple(rows))))

    def seal(self, name):
        share, parts = self.random.choice([0.5, 1]), []
        for queue in self.partition.table.queues.values():
            ids = [one.id for one in queue.store.records() if type(one.row) is not SealedRow]
            ids = self.random.sample(ids, int(share * len(ids)))
            parts.append(m.SealPart(queue.name, tuple(ids)))
        self.apply(m.Seal(tuple(parts), 1_000, self.random.choice([3_000, 100_000])))

    def pick(self, name):
        ids = tuple(self.random.choices(self.ids[name], k=40))
        named = [kind(name, ids) for kind in (EndDelays, m.Discard, m.Redrive)]
        self.apply(self.random.choice([*named, m.Redrive(name, above=ids[0])]))

    def peek(self, name):
        position = self.random.randint(1, 80)
        for options in ({}, {"dead": True}, {"retrying": True}, {"delayed": position}):
            page = self.partition.peek(m.Peek(name, 20, **options))
            rows = [msgspec.structs.astuple(row)[:PEEKED_FIELDS] for row in page.messages]
            self.note(m.Peeked(tuple(rows), page.next_delayed))
        self.note(self.partition.query(m.CountCauses(name)))

    def mark(self, name):
        self.partition.table.free_all()
        if files := sorted(self.partition.table.shared.files.uses):
            self.apply(m.MarkUnreadable(self.random.choice(files), self.random.choice([(), (0,)])))

    def clear(self, name):
        self.apply(self.random.choice([m.Purge(name), m.Purge(name, True), m.DeleteQueue(name)]))
        self.apply(m.Declare(name, m.QueueSettings()))

    def restart(self, name):
        self.partition = self.partition.twin()
