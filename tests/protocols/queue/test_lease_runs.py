"""Settling in bulk gives the results and the snapshots of settling one by one."""

import random

import pytest

from coterie.protocols.queue.messages import ACK, BEGIN, EXTEND, NACK, RELEASE, Settlement
from coterie.protocols.queue.state import settling
from coterie.protocols.queue.state.lease_runs import LeaseRun

from support.queue_partition import SECOND, Partition


def history(seed):
    """Yield what a client or another replica could see after each step."""
    draw, partition, batches = random.Random(seed), Partition(), [[]]
    partition.declare(visibility_us=2 * SECOND, max_deliveries=4)
    for _ in range(40):
        group = draw.choice("ab") if draw.random() < 0.03 else ""
        partition.put(*[b"job"] * draw.randrange(1, 20), group=group)
        client = partition.moment.client = draw.choice((7, 8))
        leased = partition.lease(draw.randrange(1, 30), client=client, begun=draw.random() < 0.3)
        batches = [*batches[-2:], leased]
        for _ in range(3):
            rows = []
            for _ in range(draw.randrange(1, 4)):
                verb = draw.choice((ACK, ACK, ACK, BEGIN, BEGIN, BEGIN, EXTEND, NACK, RELEASE))
                held = draw.choice(batches)[draw.choice((0, 0, 3)) : draw.choice((None, 8))]
                held = draw.choices(held, k=len(held)) if draw.random() < 0.1 else held
                rows += [Settlement(one.id, one.token, verb) for one in held]
            yield rows and partition.settle_all(rows)
            partition.table.check()
            yield list(partition.table.snapshot())
        yield partition.pass_time(draw.choice((0, 0.001, 0.1, 0.1, 1.5)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_a_history_is_the_same_without_runs(seed, monkeypatch):
    runs, take = [], LeaseRun.take
    monkeypatch.setattr(LeaseRun, "take", lambda run: runs.append(take(run)))
    in_bulk = list(history(seed))
    assert runs
    monkeypatch.setattr(settling, "RUN_MIN", 1_000_000)
    assert in_bulk == list(history(seed))
