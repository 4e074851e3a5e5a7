"""`drop_oldest` drops in bulk, with the outcome of releases that drop one message at a time."""

import hashlib
import random

import pytest

from coterie.protocols.queue.messages import DROP_OLDEST, Put, Row
from coterie.protocols.queue.state import putting
from coterie.protocols.queue.state.sealed import SealedBatch

from support.queue_partition import Partition

RELEASED_DIGEST = "c528fefc71fa95eb144a97bba5ae46e3e8fd4be8f6f558282977ddc374082c9c"
"""What `history_digest(40)` returns at commit 9fbc5f7."""

OPTIONS = [
    {},
    {},
    {},
    {"priority": 1},
    {"ttl_us": 10**9},
    {"delay_us": 10**6},
    {"group": "g"},
    {"dedup_id": "d"},
]


def history_digest(seeds):
    """Hash the result of each put of random histories, and the snapshot after it."""
    digest = hashlib.sha256()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(putting, "STEP", 3)  # so that puts run out of drops
        for seed in range(seeds):
            rng = random.Random(seed)
            partition = Partition()
            partition.moment.cluster_version = rng.choice([2, 3, 3])
            length, size = rng.choice([(40, 0), (0, 300_000), (60, 200_000)])
            partition.declare(max_length=length, max_bytes=size, on_full=DROP_OLDEST)
            for _ in range(40):
                sizes = rng.choice([(0, 10), (0, 100, 3_000), (30_000,)])
                bodies = [bytes(rng.choice(sizes)) for _ in range(rng.choice([1, 6, 20, 45]))]
                options = rng.sample(OPTIONS, rng.choice([1, 1, 3]))
                rows = tuple(Row(body, **rng.choice(options)) for body in bodies)
                result = partition.apply(Put("q", rows, rng.random() < 0.5))
                digest.update(repr(result).encode())
                digest.update(b"".join(partition.table.snapshot()))
                if rng.random() < 0.3:
                    partition.apply(partition.sealing())
                if rng.random() < 0.2:
                    for record in partition.lease(3)[1:]:
                        partition.settle("release", record)
                partition.pass_time(0.2)
    return digest.hexdigest()


@pytest.mark.slow
def test_results_and_snapshots_are_those_of_the_release():
    assert history_digest(40) == RELEASED_DIGEST


@pytest.mark.parametrize("atomic", [True, False])
@pytest.mark.parametrize("limit", [{"max_length": 2_000}, {"max_bytes": 2_000}])
def test_only_the_last_sealed_block_is_decoded(atomic, limit, monkeypatch):
    partition = Partition()
    partition.declare(on_full=DROP_OLDEST, **limit)
    partition.put(*[b"x"] * 2_000)
    partition.apply(partition.sealing())
    blocks = []
    split = SealedBatch.split

    def record(batch, *arguments):
        blocks.append(batch.block)
        return split(batch, *arguments)

    monkeypatch.setattr(SealedBatch, "split", record)
    partition.put(*[b"y"] * 1_000, atomic=atomic)
    assert partition.queue().dropped == 1_000
    assert blocks == [3]
