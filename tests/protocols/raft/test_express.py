"""Which messages bypass a full link, and for how long."""

import pytest

from coterie.protocols.raft.consensus.messages import AppendEntries, Heartbeat, HeartbeatResponse
from coterie.protocols.raft.messages import ClockReading, ReadClock
from coterie.protocols.raft.timing.express import CONTROL_BYTES
from coterie.protocols.records import COMMANDS, Entry

from support.raft_harness import RaftCluster

RESPONSE = HeartbeatResponse(0, 1, 1, 1)


class Link:
    def __init__(self):
        self.cluster = RaftCluster(3, versioned=True)
        self.cluster.advance(3.0)
        self.raft = self.cluster.nodes[self.cluster.leaders()[0]]
        self.peer = self.raft.groups[0].voting_peers[0]
        self.raft.on_bulk_sent(self.peer.node)

    def split(self, message, after_s):
        self.cluster.time += after_s
        return self.raft.split_express(self.peer.node, [message])


def test_nothing_bypasses_a_link_whose_probes_are_answered():
    link = Link()
    (_, probe), express = link.split(RESPONSE, 0.1)
    assert type(probe) is ReadClock and not express
    link.raft.on_message(link.peer.node, ClockReading(0, 0, probe.requested_us, 0, 1))
    assert link.split(RESPONSE, 1) == ([RESPONSE], [])


@pytest.mark.parametrize("closes", [True, False])
def test_a_lost_peer_is_not_probed_for_ever(closes):
    link = Link()
    assert link.split(RESPONSE, 1)[1] == [RESPONSE]
    if closes:
        link.raft.on_disconnected(link.peer.node)
    else:
        link.split(RESPONSE, link.raft.settings.transfer_silence_s)
    assert link.split(RESPONSE, 1) == ([RESPONSE], [])


def test_no_later_round_overtakes_a_catch_up_of_group_0():
    link = Link()
    append = AppendEntries(0, 1, 0, 0, 0, 900, (Entry(1, 1, 0, COMMANDS, bytes(CONTROL_BYTES)),))
    link.peer.sent(99, CONTROL_BYTES, append.round)
    assert not link.split(append, 1)[1]
    main, (copy,) = link.split(Heartbeat(0, 1, 0, 0, 901), 1)
    assert (main[0].round, copy.round) == (901, 900)
