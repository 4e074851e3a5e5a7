"""What a leader reports to the fair queue, which holds back large requests."""

from coterie.nodes.server.fair_queue import Limits

from support.raft_harness import RaftCluster


def test_proposals_that_wait_out_a_stall_hold_back_bulk():
    cluster = RaftCluster(3, groups=2, versioned=True, batched=True)
    cluster.advance(3.0)
    (leader,) = cluster.leaders(1)
    raft = cluster.nodes[leader]
    cluster.time += 0.14
    cluster.propose(leader, "held", group=1)
    assert cluster.group(leader, 1).proposals.commands
    assert raft.uncommitted_bytes(1) >= Limits().uncommitted_bytes
    cluster.advance(1.0)
    assert cluster.texts(leader, 1) == ["held"]
    assert raft.uncommitted_bytes(1) == 0
