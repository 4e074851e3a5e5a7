"""The checker of running jobs and unheld leases accepts legal recalls and finds the others."""

import pytest

from coterie.bench.verification.chaos.workloads import WORKLOADS

from support.histories import op

MS = 1_000_000


def start(at_ms, token):
    return op("w", at_ms * MS, at_ms * MS, "start", body="job", token=token)


def extend(at_ms, result=True, takes_ms=10, **more):
    return op(
        "w", at_ms * MS, (at_ms + takes_ms) * MS, "extend", result, body="job", token=1, **more
    )


def failures(*records):
    return [title for title, _, _ in WORKLOADS["jobs"]().check(records).failures]


OUTAGE = [start(0, 1), extend(500, None, 5_000, outcome="refused")]
CONNECTED = [extend(at_ms) for at_ms in range(8_000, 10_000, 250)]


def test_a_job_that_outlasts_an_outage_is_valid_and_counted():
    checked = WORKLOADS["jobs"]().check([*OUTAGE, *CONNECTED, op("w", 10**11, 10**11, "audit", 0)])
    assert checked.failures == [] and set(checked.reached.values()) == {1}


@pytest.mark.parametrize("evidence", [start(12_000, 2), extend(12_000, False)])
def test_a_job_taken_from_a_connected_worker_is_found(evidence):
    (failure,) = failures(*OUTAGE, *CONNECTED, evidence)
    assert "redelivered: 'job'" in failure


@pytest.mark.parametrize(
    "extensions",
    [
        [],
        CONNECTED[:4],
        [extend(6_000), extend(8_000), extend(10_000)],
        [extend(6_000, takes_ms=3_000), extend(9_100)],
        [*CONNECTED[:3], extend(8_700, None, outcome="unknown"), *CONNECTED[4:]],
    ],
    ids=["never connected", "briefly", "with gaps", "slowly", "with a failure"],
)
def test_a_prefetched_job_may_be_recalled_from_a_worker_that_was_not_connected(extensions):
    assert failures(*OUTAGE, *extensions, start(12_000, 2), extend(12_001, False)) == []


def test_an_earlier_delivery_is_no_redelivery():
    assert failures(*OUTAGE, *CONNECTED, start(12_000, 0)) == []


def test_a_lease_without_a_holder_is_found():
    (failure,) = failures(op("w", 0, 1, "audit", 3))
    assert "leased without a holder: 3 messages" in failure
    assert failures(op("w", 0, None, "audit")) == []
