"""The leader's view of one follower, without a cluster."""

from unittest.mock import sentinel

from coterie.protocols.raft.consensus.state.links import FollowerLink
from coterie.protocols.raft.consensus.state.progress import (
    PAUSED,
    PROBE,
    BytesInFlight,
    Progress,
    SnapshotTransfer,
)


def test_a_probe_that_is_lost_during_a_snapshot_transfer_is_sent_again():
    peer = Progress(
        "node2",
        incarnation=1,
        voter=True,
        next_index=1,
        beat=0,
        node_inflight=BytesInFlight(),
        link=FollowerLink(0),
    )
    peer.sending = SnapshotTransfer(sentinel.snapshot)
    peer.probe(50)  # a late rejection names an entry that is still in memory
    peer.sent(50, count=10, round_number=1)
    assert peer.state is PAUSED
    peer.retry()
    assert peer.state is PROBE
