"""A put of many delayed messages gives the state that one row at a time would."""

import random

import pytest

from coterie.protocols.queue.messages import DROP_OLDEST, Put, Row
from coterie.protocols.queue.state import putting
from coterie.protocols.versions import CLUSTER_VERSION

from support.queue_partition import SECOND, Partition

LIMITS = {
    "no limit": {},
    "max_length": {"max_length": 150},
    "max_bytes": {"max_bytes": 4_000},
    "drop_oldest": {"max_length": 150, "on_full": DROP_OLDEST},
}
ODD_ROWS = [Row(b"ready"), Row(b"", SECOND, group="g"), Row(b"", SECOND, dedup_id="d")]


def delayed_row(source):
    return Row(
        source.randbytes(source.randrange(50)),
        delay_us=source.randrange(1, 30 * SECOND),
        ttl_us=source.choice([0, 10 * SECOND]),
        priority=source.randrange(3),
        headers=source.choice([(), (("name", "é"),)]),
    )


def history(version, limits):
    source = random.Random(1)
    partition = Partition()
    partition.moment.cluster_version = version
    partition.declare(**limits)
    seen = []
    for step in range(30):
        rows = [delayed_row(source) for _ in range(source.randrange(1, 80))]
        if step % 4 == 3:
            rows.append(ODD_ROWS[step % 3])
        seen.append(partition.apply(Put("q", tuple(rows), atomic=source.random() < 0.5)))
        if step % 3 == 2:
            partition.apply(partition.sealing())
        partition.pass_time(1)
        partition.table.check()
        seen.append(list(partition.table.snapshot()))
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("version", [1, CLUSTER_VERSION])
@pytest.mark.parametrize("limits", LIMITS)
def test_a_replica_that_puts_one_by_one_agrees(version, limits, monkeypatch):
    in_bulk = history(version, LIMITS[limits])
    monkeypatch.setattr(putting, "BULK_MIN", 1 << 30)
    assert history(version, LIMITS[limits]) == in_bulk


def test_delayed_rows_are_stored_together(monkeypatch):
    partition = Partition()
    partition.declare()
    store = partition.queue().store
    monkeypatch.setattr(type(store), "put_delayed", None)
    partition.apply(Put("q", (Row(b"x", SECOND),) * 100))
    assert store.delayed.count == 100
