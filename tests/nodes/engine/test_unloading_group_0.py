"""Group 0 frees its sessions and locks before it takes a snapshot in, and keeps the rest."""

import pytest

import coterie
from coterie.nodes.gateway.dashboard.locks import LocalReplica
from coterie.protocols.lock.messages import AcquireAll
from coterie.protocols.plugin import CONTROL
from coterie.protocols.session.messages import OpenSession

from support.plugin_engines import Engines

HOUR_US = 3_600_000_000


def locks_of(cluster, node):
    return cluster.engines[node].replicas[CONTROL].machines["lock"].size()


def acquire(cluster, session, prefix):
    names = tuple(f"{prefix}/{number}" for number in range(500))
    cluster.call("lock", CONTROL, AcquireAll(names), session=session)


@pytest.fixture
def receiving():
    """A cluster, and a follower that has begun to receive a snapshot with twice its locks."""
    cluster = Engines(tail_bytes=0, replicated_tail_bytes=0, piece_bytes=256, piece_window=1)
    session = cluster.call("session", CONTROL, OpenSession(1, HOUR_US, "")).session
    acquire(cluster, session, "early")
    leader = cluster.leader(CONTROL)
    behind = next(node for node in cluster.nodes if node != leader)
    assert locks_of(cluster, behind) == locks_of(cluster, leader) > 0
    del cluster.engines[behind]
    cluster.run(200)
    acquire(cluster, session, "late")
    raft = cluster.engines[leader].log
    raft.snapshots.schedule(raft.groups[CONTROL])
    cluster.run(200)
    cluster.restart(nodes=[behind], turns=0)
    incoming = cluster.engines[behind].log.snapshots.incoming
    for _ in range(500):
        cluster.run(1)
        if CONTROL in incoming and incoming[CONTROL].offset:
            return cluster, behind
    pytest.fail("no snapshot of group 0 was sent")


def test_the_old_locks_are_gone_before_the_new_ones_arrive(receiving):
    cluster, behind = receiving
    engine = cluster.engines[behind]
    assert locks_of(cluster, behind) == 0
    assert not engine.log.snapshots.released
    assert len(engine.status()["placement"]["nodes"]) == 3
    assert engine.replicas[CONTROL].machines["session"].size() == 0
    assert not engine.replicas[CONTROL].windows
    engine.check()
    cluster.run(1_000)
    assert engine.log.snapshots.installed
    cluster.assert_equal()


def test_the_locks_come_back_if_the_next_leader_sends_entries(receiving):
    cluster, behind = receiving
    cluster.keeps_entries = True
    del cluster.engines[cluster.leader(CONTROL)]
    cluster.run(1_500)
    snapshots = cluster.engines[behind].log.snapshots
    assert (snapshots.installed, snapshots.unloader.reloaded) == (0, 1)
    assert locks_of(cluster, behind) == locks_of(cluster, cluster.leader(CONTROL)) > 0
    cluster.assert_equal()


def test_the_dashboard_shows_no_empty_table_as_the_clusters(receiving):
    cluster, behind = receiving
    replica = LocalReplica(cluster.engines[behind])
    with pytest.raises(coterie.Unavailable, match="catching up"):
        _ = replica.locks
    cluster.run(1_000)
    assert replica.locks.size() == locks_of(cluster, cluster.leader(CONTROL))
