"""What `coterie status` says about the queues' memory, disk space and body files."""

import msgspec
import pytest

from coterie.nodes.admin.refill import Refill
from coterie.nodes.admin.report import decode
from coterie.nodes.admin.status import queue_space, summary
from coterie.nodes.monitoring.reasons import Cause
from coterie.protocols.limits.catalog import QUEUE_DISK, QUEUE_MEMORY

from support.reports import diagnosis_of, status_of

MIB = 1 << 20
NAMES = ("a", "b", "c")


def node(name):
    group = {
        "role": "leader" if name == "a" else "follower", "leader": "a", "term": 1, "commit": 5,
        "applied": 5, "last_index": 5, "missing_bodies": 0,
        "members": [{"node": other, "voter": True, "incarnation": 0} for other in NAMES],
    }  # fmt: skip
    queues = {
        "mail": {"bytes": 9 * MIB, "memory_bytes": 2048, "disk_bytes": 9 * MIB},
        "timers": {"bytes": 100, "memory_bytes": MIB, "disk_bytes": 0},
    }
    report = {
        "node": name,
        "cluster": 1,
        "placement": {"partitions": 1, "nodes": {}},
        "raft": {"groups": {"0": dict(group), "1": dict(group)}},
        "process": {"health": [], "disk_full": False},
        "queue": {
            "count": 2 if name == "a" else 0, "queues": queues if name == "a" else {},
            "memory_bytes": MIB, "memory_bytes_max": 64 * MIB,
            "disk_bytes": 9 * MIB, "disk_bytes_max": 80 * MIB,
        },
    }  # fmt: skip
    return name, f"tcp://{name}:7001", report


@pytest.fixture
def nodes():
    return [node(name) for name in NAMES]


def observed(nodes):
    return status_of(nodes, "a", True, diagnosis_of(nodes, True))


def test_each_node_and_the_largest_queues_are_shown(nodes):
    status = observed(nodes)
    assert not status.diagnosis.problems and status.diagnosis.tolerates == 1
    lines = queue_space(status).splitlines()
    assert lines[1] == "a     1.0 MiB of 64.0 MiB  9.0 MiB of 80.0 MiB  0 B"
    assert lines[4:] == [
        "largest queue: 'mail', 2.0 KiB in memory and 9.0 MiB on disk",
        "largest queue in memory: 'timers', 1.0 MiB in memory and 0 B on disk",
    ]


@pytest.mark.parametrize(
    ("use", "text"),
    [
        (QUEUE_DISK.use(70 * MIB, 80 * MIB), "limit of 80.0 MiB; long ones refuse puts from 70.0"),
        (QUEUE_DISK.use(70 * MIB, 80 * MIB), "--queue-disk-bytes"),
        (QUEUE_MEMORY.use(55 * MIB, 64 * MIB), "--queue-memory-bytes"),
    ],
)
def test_a_limit_is_a_warning_that_does_not_hold_up_replication(nodes, use, text):
    nodes[1][2]["process"]["limits"] = msgspec.to_builtins([use])
    status = observed(nodes)
    (problem,) = status.diagnosis.problems
    assert problem.code == Cause.QUEUE_LIMIT and "queues on b are" in problem.message
    assert text in summary(status) and "largest queue: 'mail'" in summary(status)
    assert "mail" not in str(problem), "the dashboard shows it to users who may not read the queue"
    assert status.ok and not status.diagnosis.pending


def test_a_replica_that_lacks_bodies_does_not_count_as_a_copy(nodes):
    nodes[2][2]["raft"]["groups"]["1"]["missing_bodies"] = 3 * MIB
    status = observed(nodes)
    (problem,) = status.diagnosis.pending
    assert problem.message == "c has yet to copy or repair 3.0 MiB of message bodies in group 1"
    assert status.ok and status.diagnosis.tolerates == 0
    assert queue_space(status).splitlines()[3].endswith("3.0 MiB")


def test_a_copy_that_waits_for_room_says_so_with_the_figures(nodes):
    nodes[2][2]["raft"]["groups"]["1"] |= {"missing_bodies": 3 * MIB, "lacking_room": MIB}
    (problem,) = observed(nodes).diagnosis.pending
    assert "c waits for room to copy 3.0 MiB" in problem.message and "1.0 MiB" in problem.message
    refill = Refill()
    refill.update(decode(report) for _, _, report in nodes)
    assert refill.note == str(problem)


def test_a_full_majority_is_told_to_free_space_and_not_to_recover(nodes):
    for _, _, report in nodes[:2]:
        report["process"]["disk_full"] = True
    (error,) = observed(nodes).diagnosis.errors
    assert "free some space" in error.next_step and "recover" not in error.next_step


def test_a_short_window_of_idempotency_keys_is_a_warning(nodes):
    group = nodes[1][2]["raft"]["groups"]["1"]
    group |= {"keys_forgotten": 7, "key_window_s": 42.0}
    status = observed(nodes)
    assert "Idempotency-Keys last only 42 s in group 1" in summary(status)
    assert status.ok and not status.diagnosis.pending
    group["key_window_s"] = 300.0
    assert not observed(nodes).diagnosis.problems
