"""What a schedule says about its last run."""

import pytest

from coterie.protocols import features
from coterie.protocols.queue.messages import (
    OUTCOME_UNKNOWN,
    CancelMessages,
    DeleteQueue,
    DeleteSchedule,
    ListSchedules,
    Purge,
    PutSchedule,
    Redrive,
    Row,
    RunSchedule,
    ScheduleRow,
)

from support.queue_partition import SECOND, Partition


@pytest.fixture
def partition():
    partition = Partition()
    partition.declare(max_deliveries=2)
    for name in ("job", "other"):
        schedule = ScheduleRow(name, Row(b"run"), every_us=SECOND, next_us=SECOND)
        partition.apply(PutSchedule("q", schedule))
    return partition


def run(partition, puts=True):
    stored = partition.table.schedule("q", "job")
    due_us = stored.next_us
    partition.apply(RunSchedule("q", "job", stored.revision, due_us, due_us + SECOND, puts))


def last_run(partition):
    """It is the same on a replica that starts from a snapshot."""
    twin = partition.twin()
    assert list(twin.table.snapshot()) == list(partition.table.snapshot())
    assert twin.query(ListSchedules("q")) == partition.query(ListSchedules("q"))
    partition.table.check()
    last, other = partition.query(ListSchedules("q")).last_runs
    assert other is None
    return last


def outcome(partition):
    last = last_run(partition)
    return last.outcome, last.failure


def test_a_run_is_followed_through_its_failures_and_a_redrive(partition):
    assert last_run(partition) is None
    run(partition)
    assert outcome(partition) == ("waiting", "")
    (held,) = partition.lease()
    assert outcome(partition) == ("running", "")
    partition.settle("nack", held, reason="KeyError: 'a'")
    assert outcome(partition) == ("retrying", "KeyError: 'a'")
    partition.settle("nack", *partition.lease(), reason="KeyError: 'b'")
    assert outcome(partition) == ("failed", "KeyError: 'b'")
    partition.apply(Redrive("q"))
    assert outcome(partition) == ("waiting", "")
    twin = partition.twin()
    twin.settle("ack", *twin.lease())
    assert outcome(twin) == ("succeeded", "")
    assert (last_run(twin).id, last_run(twin).due_us) == (held.id, SECOND)


def test_a_failure_is_short_and_outlasts_its_dead_letter(partition):
    run(partition)
    partition.settle("reject", *partition.lease(), reason="x" * 5_000)
    partition.apply(Purge("q", dead=True))
    state, failure = outcome(partition)
    assert state == "failed" and failure.startswith("x" * 150) and len(failure) <= 200


def test_only_an_ack_that_reports_a_success_is_one(partition):
    run(partition)
    partition.apply(CancelMessages("q", (last_run(partition).id,)))
    assert outcome(partition) == ("removed", "")
    run(partition)
    partition.settle("ack", *partition.lease(), reason=OUTCOME_UNKNOWN)
    assert outcome(partition) == ("acknowledged", "")


def test_an_ack_under_an_expired_lease_counts(partition):
    run(partition)
    (held,) = partition.lease()
    partition.pass_time(60)
    assert outcome(partition) == ("retrying", "lease expired")
    partition.settle("ack", held)
    assert outcome(partition) == ("succeeded", "")


def test_an_earlier_or_a_skipped_run_changes_nothing(partition):
    run(partition)
    (earlier,) = partition.lease()
    run(partition)
    partition.settle("ack", *partition.lease())
    partition.settle("reject", earlier, reason="late")
    run(partition, puts=False)
    assert (last_run(partition).due_us, *outcome(partition)) == (2 * SECOND, "succeeded", "")


def test_a_deletion_frees_the_run(partition):
    run(partition)
    (held,) = partition.lease()
    schedule = partition.table.schedule("q", "job")
    partition.apply(DeleteSchedule("q", "job"))
    partition.apply(PutSchedule("q", schedule))
    partition.settle("ack", held)
    assert last_run(partition) is None
    run(partition)
    partition.apply(DeleteQueue("q"))
    partition.table.free_all()
    assert partition.table.memory_bytes() == 0


def test_an_older_cluster_version_records_nothing(partition):
    partition.moment.cluster_version = features.LAST_RUNS - 1
    run(partition)
    partition.settle("ack", *partition.lease())
    assert last_run(partition) is None
