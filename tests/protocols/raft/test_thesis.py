"""One test per rule of Ongaro's thesis (2014) that is not in the paper: leadership transfer
(§3.10), membership (ch. 4), CheckQuorum (§6.2), reads (§6.4) and PreVote (§9.6).

Each docstring cites its section.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from coterie.protocols.errors import Code
from coterie.protocols.plugin import Command
from coterie.protocols.raft.consensus.election import campaign
from coterie.protocols.raft.consensus.membership import encode
from coterie.protocols.raft.consensus.messages import (
    AppendAccepted,
    AppendEntries,
    AppendRejected,
    Heartbeat,
    HeartbeatResponse,
    PreVoteResponse,
    RequestPreVote,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from coterie.protocols.raft.consensus.state.group import Role
from coterie.protocols.raft.consensus.state.progress import REPLICATE
from coterie.protocols.raft.consensus.transfer import successor
from coterie.protocols.records import CONFIGURATION, Configuration, Entry, Member

from support.raft_harness import Note, RaftCluster


def members(cluster: RaftCluster, *names: str, learners: tuple[str, ...] = ()) -> list[Member]:
    return [Member(name, cluster.incarnations[name], name not in learners) for name in names]


# --- §3.10 leadership transfer --------------------------------------------------------------------


def test_leadership_is_transferred_without_an_election_timeout() -> None:
    """§3.10: the target gets TimeoutNow once its log is complete, and stands at once."""
    cluster = RaftCluster()
    term = cluster.elect("n1")
    cluster.propose("n1", "a")
    assert cluster.nodes["n1"].transfer_leadership(0, "n3")
    before = cluster.time
    cluster.settle()
    assert (cluster.leaders(), cluster.time) == (["n3"], before)
    assert cluster.group("n3").term == term + 1
    assert "a" in cluster.ports["n1"].applied_results


def test_a_follower_told_to_campaign_is_voted_for_in_spite_of_the_leader() -> None:
    """§3.10 and §4.2.3: the leader's permission is in the request."""
    cluster = RaftCluster()
    term = cluster.elect("n1")
    cluster.hand("n3", "n2", RequestVote(0, term + 1, 9, 9))
    assert cluster.group("n2").term == term
    cluster.hand("n3", "n2", RequestVote(0, term + 1, 9, 9, transfer=True))
    assert cluster.group("n2").vote == "n3" and cluster.group("n2").term == term + 1


def test_a_node_that_transfers_leadership_tries_each_of_equal_voters() -> None:
    """§3.10 leaves open who is next. The first of two equals may have a full disk as well, and
    would hand the lead straight back."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.beat("n1")
    cluster.settle()
    assert {successor(cluster.group("n1")) for _ in range(32)} == {"n2", "n3"}


def test_proposals_are_refused_during_a_transfer() -> None:
    """§3.10: the prior leader stops accepting new client requests."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.nodes["n1"].transfer_leadership(0, "n3")
    cluster.propose("n1", "a")
    assert cluster.ports["n1"].failures["a"].code is Code.NOT_LEADER


def test_a_proposal_from_the_same_turn_reaches_the_target_first() -> None:
    """§3.10: without that entry, the target would lose the election."""
    cluster = RaftCluster()
    term = cluster.elect("n1")
    cluster.nodes["n1"].propose("note", 0, Command("note", 0, 0, 0, 0, [-1], [Note("a")]), "a")
    cluster.nodes["n1"].transfer_leadership(0, "n3")
    cluster.flush("n1")
    cluster.settle()
    assert (cluster.leaders(), cluster.group("n3").term) == (["n3"], term + 1)
    assert "a" in cluster.ports["n1"].applied_results


def test_a_transfer_to_a_dead_node_is_given_up() -> None:
    """§3.10: the leader resumes after about an election timeout, and is the only leader."""
    cluster = RaftCluster()
    term = cluster.elect("n1")
    cluster.crash("n3")
    cluster.propose("n1", "a")
    cluster.nodes["n1"].transfer_leadership(0, "n3")
    cluster.settle()
    cluster.advance(cluster.settings.election_timeout_max_s + cluster.settings.heartbeat_s)
    cluster.propose("n1", "b")
    cluster.settle()
    assert "b" in cluster.ports["n1"].applied_results
    assert (cluster.leaders(), cluster.group("n1").term) == (["n1"], term)


def test_a_transfer_waits_for_a_lagging_target() -> None:
    """§3.10: the leader first brings the target's log up to date."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.propose("n1", "a")
    cluster.drop(to="n3", kind=AppendEntries)
    cluster.settle()
    cluster.nodes["n1"].transfer_leadership(0, "n3")
    assert not cluster.on_wire(kind=TimeoutNow)
    cluster.beat("n1")
    cluster.settle()
    assert cluster.leaders() == ["n3"]


def test_an_old_order_to_campaign_is_ignored() -> None:
    """§3.10: only the leader of the present term may end it."""
    cluster = RaftCluster()
    term = cluster.elect("n1")
    cluster.hand("n1", "n2", TimeoutNow(0, term - 1))
    cluster.hand("n3", "n2", TimeoutNow(0, term))
    assert cluster.group("n2").role is Role.FOLLOWER


def test_all_leaderships_are_handed_over_at_the_end() -> None:
    """§3.10: a leader that is shut down; a cluster of one has nobody to hand over to."""
    cluster = RaftCluster(groups=3)
    for group in range(3):
        cluster.elect("n1", group)
    assert not cluster.nodes["n1"].transfer()
    cluster.flush("n1")
    cluster.settle()
    assert cluster.nodes["n1"].transfer()
    assert all("n1" not in cluster.leaders(group) for group in range(3))
    alone = RaftCluster(1)
    alone.elect("n1")
    assert alone.nodes["n1"].transfer()


# --- ch. 4 membership -----------------------------------------------------------------------------


def test_a_configuration_counts_from_the_moment_it_is_in_the_log() -> None:
    """§4.1: a server always uses the latest configuration in its log, committed or not."""
    cluster = RaftCluster(4)
    cluster.elect("n1")
    assert cluster.nodes["n1"].reconfigure(0, members(cluster, "n1", "n2", "n3")) is None
    cluster.flush("n1")
    assert (cluster.group("n1").voters, "n4" in cluster.group("n1").peers) == (3, False)
    cluster.deliver(kind=AppendEntries)
    assert cluster.group("n2").voters == 3 and cluster.group("n2").commit < 3


def test_a_truncated_configuration_no_longer_counts() -> None:
    """§4.1: the node falls back to the previous configuration in its log."""
    cluster = RaftCluster()
    payload = Configuration(77, tuple(members(cluster, "n1", "n2")), ())
    entry = Entry(2, 2, 0, CONFIGURATION, encode(payload))
    cluster.hand("n1", "n2", AppendEntries(0, 2, 1, 1, 0, 0, (entry,)))
    assert cluster.group("n2").voters == 2
    cluster.hand("n3", "n2", AppendEntries(0, 3, 1, 1, 0, 0, (Entry(2, 3, 0, 0),)))
    assert cluster.group("n2").voters == 3
    cluster.restart("n2")
    assert cluster.group("n2").voters == 3


def test_no_change_before_the_leader_committed_in_its_term() -> None:
    """§4.1 as corrected (Ongaro, raft-dev, 2015): a leader commits before it changes members."""
    cluster = RaftCluster(4)
    cluster.elect("n2")
    cluster.beat("n2")
    cluster.settle()
    cluster.time += 1.0
    cluster.fire("n1")
    cluster.deliver(kind=RequestPreVote)
    cluster.deliver(kind=PreVoteResponse)
    cluster.deliver(kind=RequestVote)
    cluster.deliver(kind=VoteResponse)
    raft = cluster.nodes["n1"]
    assert cluster.group("n1").role is Role.LEADER and cluster.group("n1").commit == 2
    refused = raft.reconfigure(0, members(cluster, "n1", "n2", "n3"))
    assert refused is not None and refused.code is Code.BUSY
    cluster.settle()
    assert raft.reconfigure(0, members(cluster, "n1", "n2", "n3")) is None


def test_one_change_at_a_time() -> None:
    """§4.1: a membership change starts only after the previous one is committed."""
    cluster = RaftCluster(5)
    cluster.elect("n1")
    raft = cluster.nodes["n1"]
    two = raft.reconfigure(0, members(cluster, "n1", "n2", "n3"))
    assert two is not None and two.code is Code.MALFORMED
    assert raft.reconfigure(0, members(cluster, "n1", "n2", "n3", "n4")) is None
    second = raft.reconfigure(0, members(cluster, "n1", "n2", "n3"))
    assert second is not None and second.code is Code.BUSY
    cluster.flush("n1")
    cluster.settle()
    assert raft.reconfigure(0, members(cluster, "n1", "n2", "n3")) is None


def test_a_leader_that_removes_itself_leads_until_that_is_committed() -> None:
    """§4.2.2: the leader replicates without counting itself, then steps down."""
    cluster = RaftCluster()
    cluster.elect("n1")
    assert cluster.nodes["n1"].reconfigure(0, members(cluster, "n2", "n3")) is None
    cluster.flush("n1")
    index = cluster.group("n1").log.last_index
    cluster.deliver(kind=AppendEntries)
    cluster.deliver(1, kind=AppendAccepted)
    assert cluster.group("n1").role is Role.LEADER and cluster.group("n1").commit < index
    cluster.deliver(kind=AppendAccepted)
    assert cluster.group("n1").role is Role.FOLLOWER and cluster.group("n1").commit == index
    cluster.advance(3.0)
    assert cluster.leaders() != ["n1"] and len(cluster.leaders()) == 1


def test_an_earlier_commit_does_not_end_a_leader_that_removes_itself() -> None:
    """§4.2.2: the leader steps down only when the configuration without it is committed."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.propose("n1", "before")
    appends = cluster.on_wire(kind=AppendEntries)
    assert cluster.nodes["n1"].reconfigure(0, members(cluster, "n2", "n3")) is None
    cluster.flush("n1")
    cluster.drop()
    for packet in appends:
        cluster.hand(packet.sender, packet.to, packet.message)
    cluster.deliver(kind=AppendAccepted)
    assert "before" in cluster.ports["n1"].applied_results
    assert cluster.group("n1").role is Role.LEADER


def lose_the_removal_of_the_leader(cluster):
    """Only n1 has stored its own removal, and it has restarted."""
    cluster.elect("n1")
    assert cluster.nodes["n1"].reconfigure(0, members(cluster, *cluster.names[1:])) is None
    cluster.flush("n1")
    cluster.drop()
    cluster.restart("n1")
    assert "n1" not in cluster.group("n1").members


@pytest.mark.parametrize(("size", "dead"), [(2, []), (4, ["n4"])])
def test_a_leader_campaigns_while_its_removal_is_uncommitted(size, dead):
    """§4.2.2, figure 4.6: the others need its vote, and their logs are shorter."""
    cluster = RaftCluster(size)
    lose_the_removal_of_the_leader(cluster)
    for name in dead:
        cluster.crash(name)
    cluster.advance(15.0)
    assert cluster.leaders()
    [leader] = cluster.leaders()
    assert list(cluster.group(leader).members) == list(cluster.names[1:])
    assert cluster.group("n1").deadline == float("inf")


def test_a_leaving_node_that_was_elected_again_wins_over_a_log_of_a_term_between():
    cluster = RaftCluster(4)
    lose_the_removal_of_the_leader(cluster)
    cluster.cut = lambda packet: isinstance(packet.message, AppendEntries)
    for name in ("n2", "n1"):
        cluster.time += cluster.settings.peer_grace_s
        for _ in range(2):  # The first attempt may only learn the term.
            if name not in cluster.leaders():
                cluster.fire(name)
                cluster.settle()
        assert cluster.leaders() == [name]
        cluster.crash(name)
    cluster.crash("n4")
    cluster.restart("n1")
    cluster.restart("n2")
    assert cluster.terms("n1")[-1] > cluster.terms("n2")[-1] > cluster.terms("n3")[-1]
    cluster.cut = lambda _: False
    cluster.advance(15.0)
    [leader] = cluster.leaders()
    assert list(cluster.group(leader).members) == ["n2", "n3", "n4"]


def test_a_leaving_candidate_does_not_count_its_own_vote():
    """§4.2.2: it needs a majority of the configuration without it."""
    cluster = RaftCluster()
    lose_the_removal_of_the_leader(cluster)
    cluster.crash("n3")
    term = cluster.group("n1").term
    cluster.advance(15.0)
    assert cluster.group("n1").role is Role.PRE_CANDIDATE
    assert cluster.group("n1").term == term
    cluster.fire("n1")
    campaign(cluster.group("n1"), transfer=True)
    cluster.flush("n1")
    cluster.settle()
    assert cluster.group("n1").votes == {"n2": True}
    assert not cluster.leaders()


@pytest.mark.parametrize(
    ("before", "after", "floor", "campaigns"),
    [
        ("voter", "absent", 0, True),
        ("voter", "absent", 3, False),  # A refilled replica replays its earlier removal.
        ("voter", "learner", 0, False),
        ("learner", "absent", 0, False),
        ("predecessor", "absent", 0, False),
    ],
)
def test_only_a_removed_voter_campaigns_without_a_vote(before, after, floor, campaigns):
    cluster = RaftCluster()
    group = cluster.group("n1")
    group.dropped_at = floor
    own_member = {
        "voter": [Member("n1", group.incarnation, True)],
        "learner": [Member("n1", group.incarnation, False)],
        "predecessor": [Member("n1", 999, True)],
        "absent": [],
    }
    entries = []
    for index, state in enumerate((before, after), start=2):
        changed = (*own_member[state], *members(cluster, "n2", "n3"))
        payload = encode(replace(group.configuration, members=changed))
        entries.append(Entry(index, 1, 0, CONFIGURATION, payload))
    cluster.hand("n2", "n1", AppendEntries(0, 1, 1, 1, commit=1, round=0, entries=tuple(entries)))
    assert group.log.last_index == 3
    cluster.drop()
    cluster.crash("n2")
    cluster.advance(3.0, deliver=False)
    assert bool(cluster.on_wire(sender="n1", kind=RequestPreVote)) is campaigns


@pytest.mark.parametrize("seed", range(4))
def test_a_leaving_node_that_cannot_win_does_not_hold_up_a_restarted_voter(seed):
    """Its log is the longest, and the vote guard would wait for that."""
    cluster = RaftCluster(guarded=True, seed=seed)
    cluster.advance(5.0)
    [leaving] = cluster.leaders()
    staying = [name for name in cluster.names if name != leaving]
    assert cluster.nodes[leaving].reconfigure(0, members(cluster, *staying)) is None
    cluster.flush(leaving)
    cluster.deliver(sender=leaving)
    cluster.propose(leaving, "only in its log")
    cluster.drop()
    cluster.restart(leaving)
    cluster.cut = lambda packet: packet.to == leaving
    cluster.crash(staying[0])
    cluster.advance(2.0)
    cluster.restart(staying[0])
    cluster.advance(3.0)
    [leader] = cluster.leaders()
    assert leader in staying


def test_a_leaving_node_lets_the_voters_campaign_first():
    cluster = RaftCluster()
    lose_the_removal_of_the_leader(cluster)
    assert cluster.group("n1").timeout_s > cluster.settings.election_timeout_max_s


def test_two_members_become_one() -> None:
    """§4.2: a cluster of two can remove a member."""
    cluster = RaftCluster(2)
    cluster.elect("n1")
    assert cluster.nodes["n1"].reconfigure(0, members(cluster, "n1")) is None
    cluster.flush("n1")
    cluster.crash("n2")
    cluster.propose("n1", "alone")
    assert "alone" in cluster.ports["n1"].applied_results


def test_a_learner_gets_the_log_and_does_not_count() -> None:
    """§4.2.1: a new member catches up without a vote, so a dead one never blocks a commit."""
    cluster = RaftCluster(4, learners=("n4",))
    cluster.turn_off_promotion()
    cluster.elect("n1")
    cluster.propose("n1", "a")
    cluster.drop(to="n2")
    cluster.drop(to="n3")
    cluster.settle()
    assert "a" not in cluster.ports["n1"].applied_results
    assert cluster.group("n4").log.last_index == cluster.group("n1").log.last_index
    cluster.crash("n4")
    cluster.beat("n1")
    cluster.settle()
    assert "a" in cluster.ports["n1"].applied_results
    assert cluster.group("n2").voters == 3


def test_a_learner_is_promoted_when_it_has_caught_up() -> None:
    """§4.2.1: a learner becomes a voter after a round close to the end of the log."""
    cluster = RaftCluster(4, learners=("n4",))
    cluster.elect("n1")
    cluster.cut = lambda packet: packet.to == "n4" and isinstance(packet.message, AppendEntries)
    for number in range(100):
        cluster.propose("n1", f"{number}")
        cluster.settle()
    cluster.advance(1.0)
    assert not cluster.group("n1").members["n4"].voter
    cluster.cut = lambda packet: False
    cluster.advance(1.0)
    assert cluster.group("n1").members["n4"].voter and cluster.group("n4").voting


def test_a_learner_does_not_campaign() -> None:
    """§4.2.1: non-voting; without a leader it waits."""
    cluster = RaftCluster(4, learners=("n4",))
    assert cluster.group("n4").deadline == float("inf")
    cluster.turn_off_promotion()
    cluster.elect("n1")
    for name in ("n1", "n2", "n3"):
        cluster.crash(name)
    cluster.advance(2.0)
    assert cluster.group("n4").role is Role.FOLLOWER and not cluster.wire


def test_a_node_that_heard_a_leader_does_not_vote() -> None:
    """§4.2.3: within the minimum election timeout, it grants no vote and keeps its term."""
    cluster = RaftCluster()
    term = cluster.elect("n1")
    cluster.beat("n1")
    cluster.settle()
    for request in (RequestVote(0, term + 5, 99, 99), RequestPreVote(0, term + 5, 99, 99)):
        cluster.hand("n3", "n2", request)
        cluster.hand("n3", "n1", request)
    assert not cluster.wire and cluster.group("n2").term == term and cluster.leaders() == ["n1"]
    cluster.time += cluster.settings.election_timeout_min_s
    cluster.hand("n3", "n2", RequestVote(0, term + 5, 99, 99))
    assert cluster.group("n2").vote == "n3"


def test_a_removed_server_cannot_disrupt() -> None:
    """§4.2.3: a server that missed its removal keeps timing out, but deposes no leader."""
    cluster = RaftCluster(4)
    cluster.elect("n1")
    assert cluster.nodes["n1"].reconfigure(0, members(cluster, "n1", "n2", "n3")) is None
    cluster.flush("n1")
    cluster.settle()
    term = cluster.group("n1").term
    assert "n4" in cluster.group("n4").members
    cluster.advance(5.0)
    assert (cluster.leaders(), cluster.group("n1").term) == (["n1"], term)


def test_a_vote_of_another_incarnation_does_not_count() -> None:
    """Members are (node, incarnation): a node that lost its disk never votes twice."""
    cluster = RaftCluster()
    cluster.fire("n1")
    cluster.deliver(kind=RequestPreVote)
    cluster.hand("n2", "n1", PreVoteResponse(0, 2, True, 999))
    assert cluster.group("n1").role is Role.PRE_CANDIDATE
    cluster.hand("n2", "n1", PreVoteResponse(0, 2, True, 102))
    cluster.hand("n2", "n1", VoteResponse(0, 2, True, 999))
    assert cluster.group("n1").role is Role.CANDIDATE
    cluster.hand("n2", "n1", VoteResponse(0, 2, True, 102))
    group = cluster.group("n1")
    last = group.log.last_index
    cluster.hand("n2", "n1", AppendAccepted(0, 2, last, 1, 999))
    assert group.commit < last
    cluster.hand("n2", "n1", AppendAccepted(0, 2, last, 1, 102))
    assert group.commit == last


def test_a_member_without_incarnation_counts_in_the_majority_and_never_towards_it() -> None:
    cluster = RaftCluster()
    outcome_unseen = (Member("n1", 101, True), Member("n2", 0, True), Member("n3", 0, True))
    cluster.found(outcome_unseen)
    for disk in cluster.disks.values():
        del disk.records[0]
    for name in cluster.names:
        cluster.restart(name)
    cluster.fire("n1")
    assert not cluster.on_wire(kind=RequestPreVote)
    cluster.hand("n2", "n1", PreVoteResponse(0, 2, True, 102))
    cluster.hand("n2", "n1", PreVoteResponse(0, 2, True, 0))
    assert cluster.group("n1").role is Role.PRE_CANDIDATE


# --- §6.2 CheckQuorum -----------------------------------------------------------------------------


def test_an_isolated_leader_steps_down() -> None:
    """§6.2: a leader steps down if an election timeout passes without a majority."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.cut = lambda packet: "n1" in (packet.sender, packet.to)
    cluster.propose("n1", "lost")
    cluster.read("n1", "read")
    cluster.advance(cluster.settings.election_timeout_max_s + 3 * cluster.settings.heartbeat_s)
    port = cluster.ports["n1"]
    assert "n1" not in cluster.leaders()
    assert port.failures["lost"].code is Code.LEADER_LOST
    assert port.failures["read"].code is Code.NOT_LEADER
    assert port.read_tokens == [] and port.applied_results == {}
    assert port.leaders[-1] == (0, None, 2)


def test_a_leader_with_a_majority_does_not_step_down() -> None:
    """§6.2: one of three silent is no reason."""
    cluster = RaftCluster()
    term = cluster.elect("n1")
    cluster.crash("n3")
    cluster.advance(3.0)
    assert (cluster.leaders(), cluster.group("n1").term) == (["n1"], term)


def test_a_leader_that_was_stopped_gives_everyone_the_time_it_slept() -> None:
    """A leader resumed after SIGSTOP stays leader until it learns of a later term. It serves no
    earlier read without a new round."""
    cluster = RaftCluster()
    term = cluster.elect("n1")
    cluster.read("n1", "before")
    cluster.drop()
    cluster.time += 60.0
    cluster.beat("n1")
    assert cluster.group("n1").role is Role.LEADER and cluster.ports["n1"].read_tokens == []
    cluster.hand("n2", "n1", HeartbeatResponse(0, term + 1, 0, 102))
    assert cluster.ports["n1"].failures["before"].code is Code.NOT_LEADER


def test_a_partly_cut_leader_stays_alone_or_goes() -> None:
    """§6.2, §9.6: a leader that reaches one of its four followers gives way to a stable leader."""
    cluster = RaftCluster(5)
    cluster.elect("n1")
    cluster.cut = lambda packet: (
        {packet.sender, packet.to} & {"n1"} != set() and ("n2" not in (packet.sender, packet.to))
    )
    cluster.advance(5 * cluster.settings.election_timeout_max_s)
    [leader] = cluster.leaders()
    term = cluster.group(leader).term
    cluster.advance(5.0)
    assert cluster.leaders() == [leader] and cluster.group(leader).term == term and leader != "n1"


# --- §6.4 reads -----------------------------------------------------------------------------------


def test_a_read_gets_a_response_after_a_round() -> None:
    """§6.4: a round of heartbeats acknowledged by a majority, sent at once."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.read("n1", "r")
    assert [packet.to for packet in cluster.on_wire(kind=Heartbeat)] == ["n2", "n3"]
    assert cluster.ports["n1"].read_tokens == []
    cluster.deliver(kind=Heartbeat)
    cluster.deliver(1, kind=HeartbeatResponse)
    assert cluster.ports["n1"].read_tokens == ["r"]


def test_a_new_leader_answers_reads_only_after_its_noop_is_committed() -> None:
    """§6.4, step 1: a new leader knows the commit index only once it commits in its own term."""
    cluster = RaftCluster()
    cluster.fire("n1")
    cluster.deliver(kind=RequestPreVote)
    cluster.deliver(kind=PreVoteResponse)
    cluster.deliver(kind=RequestVote)
    cluster.deliver(kind=VoteResponse)
    cluster.read("n1", "r")
    cluster.cut = lambda packet: isinstance(packet.message, AppendEntries)
    cluster.settle()
    cluster.beat("n1")
    cluster.settle()
    assert cluster.group("n1").role is Role.LEADER and cluster.ports["n1"].read_tokens == []
    cluster.cut = lambda packet: False
    cluster.beat("n1")
    cluster.settle()
    assert cluster.ports["n1"].read_tokens == ["r"]


def test_a_round_started_before_the_read_does_not_confirm_it() -> None:
    """§6.4, step 3: late and duplicate responses to earlier rounds confirm no read."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.beat("n1")
    cluster.deliver(kind=Heartbeat)
    early = cluster.on_wire(kind=HeartbeatResponse)
    cluster.drop()
    cluster.read("n1", "r")
    cluster.drop()
    for packet in early * 2:
        cluster.hand(packet.sender, packet.to, packet.message)
    assert cluster.ports["n1"].read_tokens == []
    cluster.beat("n1")
    cluster.settle()
    assert cluster.ports["n1"].read_tokens == ["r"]


def test_a_round_of_an_earlier_term_does_not_confirm() -> None:
    """§6.4: a leader that is elected again ignores responses to the rounds of its earlier term."""
    cluster = RaftCluster()
    cluster.elect("n1")
    term = cluster.group("n1").term
    cluster.elect("n2")
    cluster.beat("n2")
    cluster.settle()
    cluster.elect("n1")
    cluster.read("n1", "r")
    cluster.drop()
    round_number = cluster.group("n1").reads.round
    cluster.hand("n2", "n1", HeartbeatResponse(0, term, round_number, 102))
    assert cluster.ports["n1"].read_tokens == []
    cluster.hand("n2", "n1", HeartbeatResponse(0, cluster.group("n1").term, round_number, 102))
    assert cluster.ports["n1"].read_tokens == ["r"]


def test_an_append_carries_the_round() -> None:
    """§6.4: reads and writes of one turn share their messages."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.beat("n1")
    cluster.settle()
    with cluster.one_turn("n1"):
        cluster.read("n1", "r")
        cluster.propose("n1", "a")
    assert not cluster.on_wire(kind=Heartbeat) and len(cluster.on_wire(kind=AppendEntries)) == 2
    cluster.settle()
    assert cluster.ports["n1"].read_tokens == ["r"]


def test_a_learners_echo_does_not_confirm() -> None:
    """§6.4: a majority of the voters."""
    cluster = RaftCluster(4, learners=("n4",))
    cluster.turn_off_promotion()
    cluster.elect("n1")
    cluster.read("n1", "r")
    for name in ("n2", "n3"):
        cluster.drop(to=name)
    cluster.beat("n1")
    for name in ("n2", "n3"):
        cluster.drop(to=name)
    cluster.settle()
    assert cluster.ports["n1"].read_tokens == []


def test_reads_elsewhere_are_refused() -> None:
    """§6.4: only leaders answer reads here."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.read("n2", "r")
    assert cluster.ports["n2"].failures["r"].detail == ("n1",)


# --- §9.6 PreVote ---------------------------------------------------------------------------------


def test_a_pre_vote_changes_nothing_at_the_receiver() -> None:
    """§9.6: the term is not incremented until an election could be won."""
    cluster = RaftCluster()
    cluster.fire("n1")
    group = cluster.group("n1")
    assert (group.role, group.term) == (Role.PRE_CANDIDATE, 1)
    cluster.deliver(kind=RequestPreVote)
    assert all(cluster.group(name).term == 1 for name in cluster.names)
    assert all(cluster.group(name).vote == "" for name in cluster.names)


def test_a_partitioned_server_does_not_disturb_when_it_returns() -> None:
    """§9.6: PreVote keeps the term of a partitioned server from growing."""
    cluster = RaftCluster()
    term = cluster.elect("n1")
    cluster.cut = lambda packet: "n3" in (packet.sender, packet.to)
    cluster.advance(10.0)
    assert cluster.group("n3").term == term
    cluster.cut = lambda packet: False
    cluster.advance(2.0)
    assert (cluster.leaders(), cluster.group("n1").term) == (["n1"], term)
    assert cluster.group("n3").leader == "n1"


def test_pre_candidates_with_mixed_logs_and_terms_still_elect() -> None:
    """§9.6: nodes that all request pre-votes from each other do not livelock."""
    for seed in range(10):
        cluster = RaftCluster(5, seed=seed)
        for name, terms in zip(cluster.names, [[1, 2], [1], [1, 2, 3], [1], [1, 2]], strict=True):
            cluster.write_log(name, terms, term=5 if name == "n2" else None)
        cluster.advance(5.0)
        [leader] = cluster.leaders()
        assert cluster.terms(leader)[:2] == [1, 2]


def test_a_leader_learns_a_higher_term_from_a_follower() -> None:
    """§9.6: with PreVote a server can be stuck in a higher term; its answer frees it."""
    cluster = RaftCluster()
    term = cluster.elect("n1")
    cluster.write_log("n3", [1], term=term + 3)
    cluster.advance(3.0)
    [leader] = cluster.leaders()
    assert cluster.group(leader).term > term + 3 and cluster.group("n3").leader in ("n3", leader)


def test_a_refusal_of_a_pre_vote_teaches_the_term() -> None:
    cluster = RaftCluster()
    cluster.write_log("n2", [1, 4])
    cluster.fire("n1")
    cluster.settle()
    assert cluster.group("n1").term >= 4


def test_a_late_refusal_of_an_append_is_not_a_step_back() -> None:
    """§9.6 and §5.3: answers of a term gone by change no role and no progress."""
    cluster = RaftCluster()
    term = cluster.elect("n1")
    peer = cluster.group("n1").peers["n2"]
    cluster.hand("n2", "n1", AppendRejected(0, term - 1, peer.next + 5, 1, 0, 0, 102))
    assert peer.state is REPLICATE


@pytest.mark.parametrize("nodes", [1, 2, 3, 5, 7])
def test_every_size_elects_commits_and_reads(nodes: int) -> None:
    cluster = RaftCluster(nodes)
    cluster.advance(3.0)
    [leader] = cluster.leaders()
    cluster.propose(leader, "a")
    cluster.read(leader, "r")
    cluster.settle()
    port = cluster.ports[leader]
    assert "a" in port.applied_results and port.read_tokens == ["r"]
