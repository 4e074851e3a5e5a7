"""What a leader reports of a queue's workers, jobs, groups and limits."""

import random

import pytest

from coterie.protocols.common.scopes import scoped
from coterie.protocols.errors import Code
from coterie.protocols.queue import activity
from coterie.protocols.queue.messages import (
    ACK,
    BEGIN,
    DROP_OLDEST,
    EXTEND,
    NACK,
    OUTCOME_UNKNOWN,
    PARKED_TTL_S,
    REJECTED,
    ROOM,
    Configure,
    Declare,
    GetActivity,
    GetStats,
    GroupRow,
    JobRow,
    MarkUnreadable,
    ParkConsumers,
    Peek,
    Purge,
    Put,
    QueueSettings,
    Redrive,
    ReportBusy,
    RescheduleMessages,
    Row,
    Settle,
    Settlement,
    Take,
    WatchCondition,
    WorkerRow,
)
from coterie.protocols.queue.state.table import QueueTable

from support.queue_leader import Harness, come, put, update_credit
from support.queue_partition import SECOND, Partition

HOUR = 3600 * SECOND


class Leader(Harness):
    def __init__(self, memory_bytes=1 << 28, **settings):
        super().__init__(memory_bytes=memory_bytes)
        self.plugin.identify = lambda client: (f"w{client & 255}", "192.0.2.1")
        self.request(Declare("q", QueueSettings(HOUR, **settings)))
        self.stats()

    def stats(self):
        return self.request(GetStats("q", exact=True), client=99)[0].queues[0]

    def activity(self):
        return self.request(GetActivity("q"), client=99)[0]

    def take(self, client=7):
        return self.request(Take("q", 1000 + self.sequence, 1), client=client)[0].deliveries[0]

    def receive(self, client=7, consumer=1, begun=True):
        """Lease one message to a stream, which then has no credit left."""
        come(self, consumer, client=client, begun=begun)
        (message,) = self.notifications()[-1][1].deliveries
        come(self, consumer, client=client, known=message.token, credit=0)
        return message

    def settle(self, message, verb, argument_us=0, client=7):
        row = Settlement(message.id, message.token, verb, argument_us)
        self.request(Settle("q", (row,)), client=client)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_the_workers_match_a_model(seed):
    env, rng = Leader(max_deliveries=1000), random.Random(seed)
    alive, waiting, jobs, finished = [1, 2, 3], {}, [], {}
    for step in range(4, 200):
        client, now = rng.choice(alive), env.port.clock
        event = rng.choice(["wait", "park", "job", "job", "ack", "ack", "time", "kill", "elect"])
        if event in ("wait", "park"):
            credit = update_credit(step)
            env.request(ParkConsumers(credit.rows) if event == "park" else credit, client=client)
            waiting[client, step] = now + (9 if event == "park" else 1)
        elif event == "job":
            while waiting:
                (other, number), _ = waiting.popitem()
                come(env, number, client=other, credit=0)
            env.request(put(b"a"))
            is_stream = rng.random() < 0.5
            message = env.receive(client, step) if is_stream else env.take(client)
            jobs.append((client, is_stream, message, now))
        elif event == "ack" and (own := [job for job in jobs if job[0] == client]):
            jobs.remove(job := rng.choice(own))
            env.settle(job[2], ACK, client=client)
            finished[client] = now
        elif event == "time":
            env.pass_time(rng.choice([1.25, 10]))
        elif event == "kill":
            env.port.disconnected.add(client)
            alive[alive.index(client)] = step
        elif event == "elect":
            env.elect()
            waiting.clear()
        env.rest()
        now, expected = env.port.clock, []
        for one in {*alive, *(job[0] for job in jobs)}:
            idle = sum(c == one and now < until for (c, _), until in waiting.items())
            streams = [job[1] for job in jobs if job[0] == one]
            consumers = idle + sum(streams) or int(bool(streams) or now < finished.get(one, 0) + 2)
            counts = (consumers, idle) if one in alive else (0, 0)
            if consumers:
                expected.append(WorkerRow(f"w{one}", "192.0.2.1", *counts, len(streams)))
        found = env.activity()
        assert set(found.workers) == set(expected)
        assert [(job.id, job.running_us, job.worker) for job in found.jobs] == [
            (message.id, (now - at) * SECOND, f"w{c}") for c, _, message, at in jobs[:20]
        ]
        total = sum(row.consumers for row in expected)
        assert found.stats.consumers == env.plugin.status()["consumers"] == total
        assert found.stats.idle == sum(row.idle for row in expected)


def test_a_new_leader_counts_a_busy_worker_that_it_has_not_heard_from():
    env = Leader()
    env.request(put(b"a"))
    env.take()
    env.port.disconnected.add(7)
    env.plugin.identify = lambda client: None
    assert env.activity().workers == (WorkerRow("", "", 1, 0, 1),)


@pytest.mark.parametrize("end", ["close", "silence", "kill"])
def test_a_busy_subscriber_counts_without_credit_or_lease(end):
    env = Leader()
    env.request(ReportBusy("q", 1))
    env.request(put(b"a"))
    env.pass_time(PARKED_TTL_S - 1)
    assert env.activity().workers == (WorkerRow("w7", "192.0.2.1", 1, 0, 0),)
    if end == "close":
        env.request(ReportBusy("q", 1, ended=True))
    elif end == "silence":
        env.pass_time(1)
    else:
        env.port.disconnected.add(7)
    assert env.stats().consumers == 0


def test_a_job_is_timed_from_its_begin_whatever_happens_to_its_lease():
    env = Leader()
    env.request(put(b"a"))
    message = env.receive(begun=False)
    env.pass_time(1)
    assert env.activity().jobs == ()
    env.settle(message, BEGIN, 1)
    env.pass_time(5)
    env.request(Configure("q", QueueSettings()))
    env.settle(message, EXTEND, HOUR)
    env.elect()
    assert env.activity().jobs == (JobRow(message.id, 5 * SECOND, 1, "", "w7", "192.0.2.1"),)


def test_blocked_groups_are_listed_with_their_heads():
    env, heads = Leader(), []
    for group in "abc":
        env.request(put(b"1", b"2", b"3", group=group))
        heads.append(env.receive(consumer=len(heads), begun=group != "c"))
        env.pass_time(1)
    env.settle(heads[1], NACK, HOUR)
    later, _ = env.request(put(b"1", group="d"), put(b"2", group="d"))
    env.request(RescheduleMessages("q", later.ids, delay_us=HOUR))
    env.request(put(b"1", b"2", group="free"), put(b"1", group="lone", delay_us=HOUR))
    assert env.activity().groups == (
        GroupRow("a", 2, heads[0].id, "running", 3 * SECOND, 1, "w7"),
        GroupRow("b", 2, heads[1].id, "retrying", 2 * SECOND, 1, ""),
        GroupRow("c", 2, heads[2].id, "prefetched", SECOND, 0, "w7"),
        GroupRow("d", 1, later.ids[0], "delayed", 0, 0, ""),
    )
    assert env.stats().oldest_us == 3 * SECOND
    assert env.stats().behind_delay == 3


def test_a_redrive_does_not_hide_the_age_of_the_backlog():
    env = Leader()
    env.request(put(b"a", b"b"))
    env.settle(env.take(), REJECTED)
    env.pass_time(5)
    env.request(Redrive("q"))
    assert env.stats().oldest_us == 5 * SECOND


@pytest.mark.parametrize("verb", [NACK, REJECTED, None])
def test_a_queue_is_failing_until_a_job_succeeds(verb):
    env = Leader(max_deliveries=1)
    env.request(put(b"a", b"b", b"c"))
    for number in range(3):
        assert not env.stats().failing
        message = env.receive(consumer=number)
        if verb is None:
            env.pass_time(3601)
            env.rest()
        else:
            env.settle(message, verb)
    assert (env.stats().failing, env.stats().failed) == (True, 3)
    env.pass_time(300)
    assert not env.stats().failing, "nothing is left to fail"
    env.request(put(b"d", b"e"))
    assert env.stats().failing
    env.settle(env.receive(), ACK)
    assert not env.stats().failing


@pytest.mark.parametrize("failures", [1, 9])
def test_a_queue_is_failing_while_most_jobs_fail(failures):
    env = Leader()
    env.request(put(*[b"a"] * 80))
    for number in range(60):
        env.settle(env.take(), REJECTED if number % 10 < failures else ACK)
        assert env.stats().failing == (failures == 9 and number >= 2)
    for _ in range(17):
        env.settle(env.take(), ACK)
    assert not env.stats().failing


def test_one_poison_message_does_not_make_a_queue_failing():
    env = Leader()
    env.request(put(b"a"))
    for number in range(5):
        env.settle(env.receive(consumer=number), NACK)
    assert (env.stats().failed, env.stats().failing) == (5, False)


@pytest.mark.parametrize("is_purged", [False, True])
def test_a_quiet_queue_recovers_without_many_acks(is_purged):
    env = Leader()
    env.request(put(*[b"a"] * 12))
    for number in range(10):
        env.settle(env.receive(consumer=number), NACK, HOUR)
    if is_purged:
        env.request(Purge("q"))
    else:
        env.settle(env.receive(consumer=10), ACK)
        env.pass_time(300)
    assert not env.stats().failing


@pytest.mark.parametrize(("version", "age_us"), [(5, HOUR + SECOND), (6, SECOND)])
def test_a_delay_is_no_part_of_the_age(version, age_us):
    partition = Partition()
    partition.moment.cluster_version = version
    partition.declare()
    partition.apply(put(b"a", delay_us=HOUR, ttl_us=2 * HOUR))
    partition.pass_time(3601)
    assert partition.query(GetStats()).queues[0].oldest_us == age_us


@pytest.mark.parametrize(
    ("limit", "settings"),
    [
        ("max_length", {"max_length": 5}),
        ("max_bytes", {"max_bytes": 100_005}),
        ("queue_memory_bytes", {"memory_bytes": 200_000}),
        ("queue_disk_bytes", {}),
    ],
)
def test_a_full_queue_names_its_limit(limit, settings):
    env = Leader(**settings)
    if not settings:
        env.plugin.quotas.disk.limit = 200_000
    batch = Put("q", (Row(bytes(20_000)),) * 3, atomic=True)
    while getattr(env.request(batch)[0], "code", None) != Code.FULL:
        assert env.stats().full == ""
    assert env.stats().full == limit
    env.pass_time(60)
    assert env.stats().full == "", "a single message fits"
    env.request(WatchCondition("q", ROOM, 3, 60_000))
    assert env.stats().full == limit
    for _ in range(3):
        env.request(put(bytes(20_000)))
    env.pass_time(60)
    assert env.stats().full == limit
    env.request(Purge("q"))
    env.rest()
    assert env.stats().full == ""


def test_a_reader_of_the_queue_sees_the_workers_of_all_users():
    env = Leader()
    for user in (3, 4):
        env.request(put(b"a", b"b", group=str(user)))
        env.take(scoped(user, user))
    env.port.request([GetActivity("q")], client=scoped(3, 9)).readable = lambda name: True
    env.turn()
    (found,) = env.port.responded()
    assert [(row.name, row.address) for row in found.workers] == [
        ("w3", "192.0.2.1"),
        ("w4", "192.0.2.1"),
    ]


def test_a_crowd_is_listed_in_part_and_counted_once_a_second():
    env, count = Leader(), activity.WORKERS_LISTED + 5
    for client in range(1, count + 1):
        env.request(ParkConsumers(update_credit().rows), client=client)
    assert env.activity().more_workers == 5
    env.port.disconnected.add(1)
    assert env.stats().consumers == count
    env.pass_time(1)
    assert env.stats().consumers == count - 1


def test_a_missing_queue_has_no_activity():
    assert Leader().request(GetActivity("other"))[0].code == Code.NO_QUEUE


def test_an_older_cluster_version_records_nothing_new():
    partition = Partition()
    partition.moment.cluster_version = 5
    partition.declare()
    partition.put(b"a", b"b", b"c")
    refused, extended = partition.lease(2)
    partition.settle("begin", *partition.lease(1, begun=False))
    partition.settle("nack", refused)
    partition.settle("extend", extended, argument_us=HOUR)
    stats = partition.queue().stats(0)
    assert (stats.running, stats.failed) == (0, 0)
    partition.moment.cluster_version = 6
    partition.settle("extend", extended, argument_us=HOUR)
    assert partition.queue().stats(0).running == 1


def test_messages_that_are_set_aside_keep_their_age():
    partition = Partition()
    partition.declare()
    partition.put(b"a", b"b")
    partition.apply(partition.sealing())
    partition.apply(MarkUnreadable(partition.moment.number, (0,)))
    assert not partition.lease(1)
    partition.pass_time(5)
    (stats,) = partition.query(GetStats()).queues
    assert (stats.unreadable, stats.oldest_us) == (2, 5 * SECOND)


def test_busy_subscribers_are_bounded(monkeypatch):
    monkeypatch.setattr("coterie.protocols.queue.delivery.dispatcher.CONSUMERS_MAX", 2)
    env = Leader()
    for number in (1, 2, 3):
        env.request(ReportBusy("q", number))
    assert env.stats().consumers == 2


def test_losses_are_recent_for_five_to_ten_minutes():
    env = Leader(max_length=3, on_full=DROP_OLDEST)
    for expected in [(3, 2), (6, 4), (6, 4)]:
        for _ in range(5):
            env.request(put(b"a", ttl_us=SECOND))
        env.pass_time(2)
        env.rest()
        assert (env.stats().recently_expired, env.stats().recently_dropped) == expected
        env.pass_time(298)
    env.pass_time(300)
    stats = env.stats()
    assert (stats.recently_expired, stats.recently_dropped, stats.expired) == (0, 0, 9)


def test_the_end_of_a_dead_letters_retention_is_no_loss():
    env = Leader()
    env.request(Configure("q", dead_retention_us=SECOND))
    env.request(put(b"a"))
    env.settle(env.take(), REJECTED)
    env.pass_time(2)
    env.rest()
    assert (env.stats().expired, env.stats().recently_expired) == (1, 0)


def test_the_last_ack_says_whether_outcomes_are_known():
    env = Leader()
    env.request(put(b"a", b"b"))
    for reason in (OUTCOME_UNKNOWN, ""):
        message = env.take()
        env.request(Settle("q", (Settlement(message.id, message.token, ACK, 0, reason),)))
        assert env.stats().outcomes_unknown == bool(reason)


def test_a_replica_from_a_snapshot_does_not_claim_to_know_what_came_before():
    partition, copy, env = Partition(), QueueTable(), Leader()
    partition.declare()
    partition.table.queues["q"].acked = partition.table.queues["q"].expired = 1
    for chunk in partition.table.snapshot():
        copy.restore(chunk)
    env.table.queues["q"].outcomes = copy.queues["q"].outcomes
    assert (env.stats().outcomes_unknown, env.stats().recently_expired) == (None, None)
    env.request(put(b"a"))
    env.settle(env.take(), ACK)
    assert (env.stats().outcomes_unknown, env.stats().recently_expired) == (False, None)
    env.pass_time(301)
    assert env.stats().recently_expired == env.stats().recently_dropped == 0


@pytest.mark.parametrize("version", [6, 7])
def test_from_version_7_a_snapshot_has_only_the_count_of_failures(version):
    partition, copy = Partition(), QueueTable()
    partition.moment.cluster_version = version
    partition.declare()
    for message in (1, 2, 3):
        partition.table.queues["q"].outcomes.on_failure(partition.moment, message, 0)
    for chunk in partition.table.snapshot():
        copy.restore(chunk)
    failures = copy.queues["q"].outcomes.failures
    assert (failures.count, failures.excess) == (3, 3 if version == 6 else 0)
    assert list(copy.snapshot()) == list(partition.table.snapshot())
    for table in (copy, partition.table):
        table.queues["q"].outcomes.on_failure(partition.moment, 4, 0)
    assert list(copy.snapshot()) == list(partition.table.snapshot())


@pytest.mark.parametrize("others", [0, 500])
@pytest.mark.parametrize("count", [1, 7, 1_000])
def test_delayed_messages_are_read_soonest_first(others, count):
    partition, rng = Partition(), random.Random(count)
    for name, length in (("other", others), ("q", 60)):
        partition.apply(Declare(name, QueueSettings()))
        delays = [rng.choice([HOUR, rng.randint(1, 99 * HOUR)]) for _ in range(length)]
        ids = partition.apply(Put(name, tuple(Row(b"", delay) for delay in delays))).ids
    pages = [partition.query(Peek("q", count, soonest=True))]
    while after := pages[-1].next_delayed:
        pages.append(partition.query(Peek("q", count, delayed=after, soonest=True)))
    expected = [message for _, message in sorted(zip(delays, ids, strict=True))]
    assert [row.id for page in pages for row in page.messages] == expected
