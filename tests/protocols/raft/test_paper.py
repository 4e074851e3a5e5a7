"""One test per sentence of the Raft paper (Ongaro & Ousterhout, 2014), §5 and §8.

Each docstring cites its section.
"""

from __future__ import annotations

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.raft.consensus.messages import (
    AppendAccepted,
    AppendEntries,
    AppendRejected,
    Heartbeat,
    HeartbeatResponse,
    PreVoteResponse,
    RequestPreVote,
    RequestVote,
    VoteResponse,
)
from coterie.protocols.raft.consensus.state.group import Role
from coterie.protocols.raft.consensus.state.progress import REPLICATE
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import COMMANDS, NOOP, Entry, EntryRecord, StateRecord

from support.raft_harness import RaftCluster


def entry(index: int, term: int, kind: int = NOOP) -> Entry:
    return Entry(index, term, index, kind)


def append(
    term: int, previous: tuple[int, int], *entries: Entry, commit: int = 0, round_number: int = 0
) -> AppendEntries:
    return AppendEntries(0, term, *previous, commit, round_number, entries)


# --- §5.1 terms -----------------------------------------------------------------------------------


def test_a_larger_term_is_adopted() -> None:
    """§5.1: if one server's current term is smaller than the other's, it updates it."""
    cluster = RaftCluster()
    cluster.hand("n1", "n2", Heartbeat(0, 9, 0, 0, 1))
    assert cluster.group("n2").term == 9
    assert cluster.nodes["n2"].leader(0) == ("n1", 9)
    cluster.restart("n2")
    assert cluster.group("n2").term == 9


def test_a_new_term_is_durable_before_it_is_answered_in() -> None:
    """Figure 2: currentTerm is updated on stable storage before responding."""
    cluster = RaftCluster()
    cluster.autosync = False
    cluster.hand("n1", "n2", Heartbeat(0, 9, 0, 0, 1))
    cluster.hand("n1", "n2", Heartbeat(0, 9, 0, 0, 2))
    assert not cluster.wire
    cluster.sync("n2")
    assert [packet.message.round for packet in cluster.wire] == [1, 2]
    cluster.hand("n1", "n2", Heartbeat(0, 9, 0, 0, 3))
    assert len(cluster.wire) == 3


def test_a_reelected_leader_is_reported_for_each_term() -> None:
    """§5.1: terms are what leaderships are told apart by."""
    cluster = RaftCluster()
    for term in (9, 9, 11):
        cluster.hand("n1", "n2", Heartbeat(0, term, 0, 0, 1))
    assert cluster.ports["n2"].leaders == [(0, "n1", 9), (0, "n1", 11)]


@pytest.mark.parametrize("role", [Role.CANDIDATE, Role.LEADER])
def test_a_candidate_or_leader_whose_term_is_out_of_date_becomes_a_follower(role: Role) -> None:
    """§5.1: if a candidate or leader discovers that its term is out of date, it reverts."""
    cluster = RaftCluster()
    if role is Role.LEADER:
        cluster.elect("n1")
    else:
        cluster.fire("n1")
        cluster.deliver(kind=RequestPreVote)
        cluster.deliver(kind=PreVoteResponse)
    assert cluster.group("n1").role is role
    cluster.hand("n2", "n1", HeartbeatResponse(0, 9, 0, 102))
    cluster.hand("n2", "n1", VoteResponse(0, 9, False, 102))
    assert (cluster.group("n1").role, cluster.group("n1").term) == (Role.FOLLOWER, 9)


def test_a_request_with_a_stale_term_is_rejected_and_told_the_term() -> None:
    """§5.1: a server rejects a request with a stale term number."""
    cluster = RaftCluster()
    term = cluster.elect("n1")
    cluster.wire.clear()
    cluster.hand("n3", "n2", append(term - 1, (0, 0), entry(1, 1), entry(2, 1), commit=2))
    assert cluster.group("n2").leader == "n1"
    [packet] = cluster.wire
    assert packet.message == HeartbeatResponse(0, term, 0, 102)


def test_terms_survive_a_restart_of_the_whole_cluster() -> None:
    """§5.1, figure 2 (persistent state): no term decreases, and no applied entry is lost."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.propose("n1", "a")
    cluster.settle()
    terms = {name: cluster.group(name).term for name in cluster.names}
    applied = cluster.group("n1").commit
    for name in cluster.names:
        cluster.restart(name)
    assert {name: cluster.group(name).term for name in cluster.names} == terms
    cluster.advance(2.0)
    [leader] = cluster.leaders()
    assert cluster.group(leader).term > terms["n1"]
    assert all(cluster.texts(name) == ["a"] for name in cluster.names)
    assert cluster.terms(leader)[:applied] == [1, *[2] * (applied - 1)]


# --- §5.2 elections -------------------------------------------------------------------------------


def test_servers_start_as_followers() -> None:
    """§5.2: when servers start up, they begin as followers."""
    cluster = RaftCluster()
    assert {cluster.group(name).role for name in cluster.names} == {Role.FOLLOWER}


def test_a_leader_sends_heartbeats_to_all_followers() -> None:
    """§5.2: leaders send periodic heartbeats to all followers."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.beat("n1")
    assert [packet.to for packet in cluster.on_wire(kind=Heartbeat)] == ["n2", "n3"]


def test_a_follower_that_hears_its_leader_stays_one() -> None:
    """§5.2: a server remains a follower as long as it hears from a leader."""
    cluster = RaftCluster()
    term = cluster.elect("n1")
    cluster.advance(5.0)
    assert cluster.leaders() == ["n1"] and cluster.group("n1").term == term


def test_a_follower_that_hears_nobody_begins_an_election() -> None:
    """§5.2: over an election timeout without communication it begins an election."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.crash("n1")
    cluster.advance(2.0)
    [leader] = cluster.leaders()
    assert leader != "n1" and cluster.ports[leader].leaders[-1] == (0, leader, 3)


def test_a_candidate_votes_for_itself_and_asks_the_others() -> None:
    """§5.2: it increments its term, votes for itself and sends RequestVote to all others."""
    cluster = RaftCluster()
    cluster.fire("n1")
    cluster.deliver(kind=RequestPreVote)
    cluster.deliver(kind=PreVoteResponse)
    group = cluster.group("n1")
    assert (group.role, group.term, group.vote) == (Role.CANDIDATE, 2, "n1")
    assert [packet.to for packet in cluster.on_wire(kind=RequestVote)] == ["n2", "n3"]


@pytest.mark.parametrize(
    ("nodes", "votes", "elected"),
    [(1, 0, True), (3, 0, False), (3, 1, True), (5, 1, False), (5, 2, True)],
)
def test_a_majority_elects(nodes: int, votes: int, elected: bool) -> None:
    """§5.2: a candidate wins if it receives votes from a majority for the same term."""
    cluster = RaftCluster(nodes)
    cluster.fire("n1")
    cluster.deliver(kind=RequestPreVote)
    cluster.deliver(kind=PreVoteResponse)
    cluster.deliver(kind=RequestVote)
    cluster.deliver(votes, kind=VoteResponse)
    assert (cluster.group("n1").role is Role.LEADER) is elected


def test_a_vote_counts_once() -> None:
    """§5.2: a majority of servers, not of messages."""
    cluster = RaftCluster(5)
    cluster.fire("n1")
    cluster.deliver(kind=RequestPreVote)
    cluster.deliver(kind=PreVoteResponse)
    for _ in range(4):
        cluster.hand("n2", "n1", VoteResponse(0, 2, True, 102))
    assert cluster.group("n1").role is Role.CANDIDATE


def test_each_server_votes_for_one_candidate_per_term_first_come_first_served() -> None:
    """§5.2: at most one vote in a given term."""
    cluster = RaftCluster()
    cluster.hand("n1", "n3", RequestVote(0, 2, 1, 1))
    cluster.hand("n2", "n3", RequestVote(0, 2, 1, 1))
    cluster.hand("n1", "n3", RequestVote(0, 2, 1, 1))
    voted = [(packet.to, packet.message) for packet in cluster.on_wire(kind=VoteResponse)]
    yes, no = VoteResponse(0, 2, True, 103), VoteResponse(0, 2, False, 103)
    assert voted == [("n1", yes), ("n2", no), ("n1", yes)]


def test_a_vote_survives_a_crash() -> None:
    """§5.2, figure 2: a node that crashes right after a vote refuses a second candidate."""
    cluster = RaftCluster()
    cluster.hand("n1", "n3", RequestVote(0, 2, 1, 1))
    cluster.restart("n3")
    cluster.wire.clear()
    cluster.hand("n2", "n3", RequestVote(0, 2, 1, 1))
    assert [packet.message for packet in cluster.wire] == [VoteResponse(0, 2, False, 103)]


def test_a_vote_leaves_only_when_it_is_durable() -> None:
    """Figure 2: persistent state is updated on stable storage before responding to RPCs."""
    cluster = RaftCluster()
    cluster.autosync = False
    cluster.hand("n1", "n3", RequestVote(0, 2, 1, 1))
    assert cluster.wire == []
    cluster.sync("n3")
    assert [packet.message for packet in cluster.wire] == [VoteResponse(0, 2, True, 103)]


def test_a_candidate_requests_votes_only_when_its_log_is_durable() -> None:
    """Figure 2: else, after a crash, votes for a log that is gone could elect a shorter one."""
    cluster = RaftCluster()
    cluster.autosync = False
    cluster.fire("n1")
    cluster.deliver(kind=RequestPreVote)
    cluster.deliver(kind=PreVoteResponse)
    assert cluster.group("n1").role is Role.CANDIDATE and not cluster.on_wire(kind=RequestVote)
    cluster.sync("n1")
    assert len(cluster.on_wire(kind=RequestVote)) == 2


def test_the_own_vote_counts_only_when_durable() -> None:
    """§5.2 and figure 2, for the candidate itself."""
    cluster = RaftCluster(1)
    cluster.autosync = False
    cluster.fire("n1")
    assert cluster.group("n1").role is Role.CANDIDATE
    cluster.sync("n1")
    assert cluster.group("n1").role is Role.LEADER


@pytest.mark.parametrize("term", [2, 3])
def test_a_candidate_recognizes_a_leader(term: int) -> None:
    """§5.2: AppendEntries of a leader whose term is at least its own: back to follower."""
    cluster = RaftCluster()
    cluster.fire("n1")
    cluster.deliver(kind=RequestPreVote)
    cluster.deliver(kind=PreVoteResponse)
    cluster.hand("n2", "n1", append(term, (1, 1), entry(2, term)))
    group = cluster.group("n1")
    assert (group.role, group.leader, group.term) == (Role.FOLLOWER, "n2", term)


def test_election_timeouts_are_random_within_their_range() -> None:
    """§5.2: election timeouts are chosen randomly from a fixed interval (150 to 300 ms)."""
    cluster = RaftCluster()
    group, drawn = cluster.group("n1"), set()
    for _ in range(200):
        group.reset_election_timer()
        drawn.add(group.timeout_s)
        assert 0.150 <= group.timeout_s < 0.300
    assert len(drawn) > 150


@pytest.mark.slow
@pytest.mark.parametrize("write_s", [0.2, 0.4, 1.0])
def test_disks_slower_than_the_election_timeout_elect_a_leader(write_s: float) -> None:
    """§5.6: a broadcast, which includes a write to disk, must take less than the election timeout.
    Where it does not, the timeout gives way, until there is a leader."""
    for seed in range(20):
        cluster = RaftCluster(seed=seed)
        cluster.autosync = False
        for _ in range(20):
            cluster.advance(write_s)
            for name in cluster.names:
                cluster.sync(name)
        [leader] = cluster.leaders()
        assert {cluster.nodes[name].leader(0)[0] for name in cluster.names} == {leader}
        for name in cluster.names:
            assert cluster.group(name).timeout_s < 0.300 or name == leader


def test_split_votes_are_resolved() -> None:
    """§5.2: randomized timeouts ensure that split votes are rare and resolved quickly."""
    for seed in range(20):
        cluster = RaftCluster(4, seed=seed)
        for name in ("n1", "n2"):
            cluster.fire(name)
        cluster.advance(3.0)
        assert len(cluster.leaders()) == 1


# --- §5.3 replication -----------------------------------------------------------------------------


def test_the_leader_appends_and_sends_in_parallel() -> None:
    """§5.3: it appends the command to its log, then issues AppendEntries in parallel."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.propose("n1", "a")
    sent = [packet.message for packet in cluster.on_wire(kind=AppendEntries)]
    assert [packet.to for packet in cluster.on_wire(kind=AppendEntries)] == ["n2", "n3"]
    assert all(message.entries[-1].kind == COMMANDS for message in sent)


def test_all_commands_of_a_turn_share_an_entry_and_a_write() -> None:
    """§5.3, and batching as in thesis §10.2.2: one entry per group and turn, one write for all."""
    cluster = RaftCluster(groups=2)
    cluster.elect("n1", 0)
    cluster.elect("n1", 1)
    raft, port = cluster.nodes["n1"], cluster.ports["n1"]
    last, writes = cluster.group("n1").log.last_index, port.writes
    with cluster.one_turn("n1"):
        for number in range(5):
            for group in (0, 1):
                cluster.propose("n1", f"{group}/{number}", group=group)
    assert port.writes == writes + 1
    assert cluster.group("n1").log.last_index == last + 1
    cluster.settle()
    assert cluster.texts("n1", 0) == [f"0/{number}" for number in range(5)]
    assert len(port.applied_results) == 10
    assert raft.status()["groups"][0]["commit"] == last + 1


def test_a_committed_entry_is_applied_and_its_result_handed_out_once() -> None:
    """§5.3: when safely replicated, the leader applies it and returns the result."""
    cluster = RaftCluster()
    cluster.elect("n1")
    token = cluster.propose("n1", "a", "b")
    cluster.deliver(kind=AppendEntries)
    assert token not in cluster.ports["n1"].applied_results
    cluster.deliver(1, kind=AppendAccepted)
    assert len(cluster.ports["n1"].applied_results[token]) == 2
    cluster.settle()
    cluster.beat("n1")
    cluster.settle()
    assert cluster.texts("n2") == ["a", "b"]
    assert len(cluster.ports["n1"].notified) == 2 and cluster.ports["n2"].notified == []


def test_the_leaders_own_entry_counts_only_when_durable() -> None:
    """§5.3, thesis §10.2.1: writing to disk in parallel; it may commit before its own write."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.autosync = False
    cluster.propose("n1", "a")
    cluster.deliver(kind=AppendEntries)
    cluster.sync("n2")
    cluster.deliver(kind=AppendAccepted)
    assert "a" not in cluster.ports["n1"].applied_results
    cluster.sync("n1")
    assert "a" in cluster.ports["n1"].applied_results
    cluster.propose("n1", "b")
    cluster.deliver(kind=AppendEntries)
    cluster.sync("n2")
    cluster.sync("n3")
    cluster.deliver(kind=AppendAccepted)
    assert "b" in cluster.ports["n1"].applied_results


def test_an_acknowledgement_leaves_only_when_durable() -> None:
    """Figure 2: an acknowledged entry survives the loss of every unsynced byte."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.autosync = False
    cluster.propose("n1", "a")
    cluster.deliver(kind=AppendEntries)
    cluster.flush("n2")
    assert not cluster.on_wire(kind=AppendAccepted)
    last = cluster.group("n2").log.last_index
    cluster.restart("n2")
    assert cluster.group("n2").log.last_index == last - 1


def test_a_repeated_append_is_acknowledged_only_when_the_first_is_durable() -> None:
    """Figure 2: a duplicate of an entry that is only in memory is not acknowledged yet."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.autosync = False
    cluster.propose("n1", "a")
    [packet] = cluster.on_wire(to="n2", kind=AppendEntries)
    cluster.hand("n1", "n2", packet.message)
    cluster.hand("n1", "n2", packet.message)
    assert not cluster.on_wire(kind=AppendAccepted)
    cluster.sync("n2")
    assert len(cluster.on_wire(kind=AppendAccepted)) == 2


def test_followers_learn_the_commit_index() -> None:
    """§5.3: the leader includes the highest index it knows to be committed in future messages."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.propose("n1", "a")
    cluster.settle()
    assert cluster.texts("n2") == []
    cluster.beat("n1")
    cluster.settle()
    assert cluster.texts("n2") == cluster.texts("n3") == ["a"]


def test_an_append_is_refused_without_the_entry_before_it() -> None:
    """§5.3: if the follower finds no entry with the same index and term, it refuses."""
    cluster = RaftCluster()
    cluster.hand("n1", "n2", append(2, (5, 2), entry(6, 2), commit=6))
    assert [packet.message for packet in cluster.wire] == [AppendRejected(0, 2, 5, 2, 0, 0, 102)]
    cluster.wire.clear()
    cluster.hand("n1", "n2", append(2, (1, 2), entry(2, 2), commit=2))
    assert [packet.message for packet in cluster.wire] == [AppendRejected(0, 2, 1, 1, 1, 0, 102)]
    assert cluster.group("n2").commit == 0


def test_a_conflicting_entry_is_replaced_with_all_that_follow() -> None:
    """§5.3: if an existing entry conflicts with a new one, delete it and all that follow it."""
    cluster = RaftCluster()
    cluster.hand("n1", "n2", append(2, (1, 1), entry(2, 2), entry(3, 2), entry(4, 2)))
    cluster.hand("n3", "n2", append(3, (2, 2), entry(3, 3)))
    assert cluster.terms("n2") == [1, 2, 3]
    cluster.restart("n2")
    assert cluster.terms("n2") == [1, 2, 3]


def test_an_old_copy_of_an_append_truncates_nothing() -> None:
    """§5.3: only a conflict deletes entries; a duplicated or reordered append does not."""
    cluster = RaftCluster()
    first = append(2, (1, 1), entry(2, 2))
    cluster.hand("n1", "n2", first)
    cluster.hand("n1", "n2", append(2, (2, 2), entry(3, 2), entry(4, 2)))
    cluster.hand("n1", "n2", first)
    cluster.hand("n1", "n2", append(2, (1, 1)))
    assert cluster.terms("n2") == [1, 2, 2, 2]


def test_a_follower_commits_no_more_than_matched() -> None:
    """§5.3, figure 2: a follower commits up to min(leaderCommit, index of last new entry)."""
    cluster = RaftCluster()
    cluster.hand("n1", "n2", append(2, (1, 1), entry(2, 2), entry(3, 2), entry(4, 2)))
    cluster.hand("n3", "n2", append(3, (2, 2), commit=4))
    assert cluster.group("n2").commit == 2


@pytest.mark.parametrize(
    "terms",
    [
        [1, 1, 1, 4, 4, 5, 5, 6, 6],
        [1, 1, 1, 4],
        [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
        [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
        [1, 1, 1, 4, 4, 4, 4],
        [1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
    ],
    ids="abcdef",
)
def test_the_leader_brings_every_log_of_figure_7_to_its_own(terms: list[int]) -> None:
    """§5.3, figure 7: the leader finds where the logs agree and overwrites what follows."""
    cluster = RaftCluster()
    leader_terms = [1, 1, 1, 4, 4, 5, 5, 6, 6, 6]
    for name, log in (("n1", leader_terms), ("n2", leader_terms), ("n3", terms)):
        cluster.write_log(name, log, term=7)
    cluster.elect("n1")
    cluster.beat("n1")
    cluster.settle()
    assert cluster.terms("n3") == cluster.terms("n1") == [*leader_terms, cluster.group("n1").term]


def test_a_conflict_costs_one_round_per_term_not_per_entry() -> None:
    """§5.3, end: the follower tells the conflicting term and its first index."""
    cluster = RaftCluster()
    cluster.write_log("n1", [1, *[4] * 50])
    cluster.write_log("n2", [1, *[4] * 50])
    cluster.write_log("n3", [1, *[2] * 30, *[3] * 30])
    cluster.fire("n1")
    cluster.cut = lambda packet: packet.to == "n3" and isinstance(packet.message, RequestVote)
    cluster.deliver(kind=RequestPreVote)
    rejected = 0
    while cluster.wire:
        rejected += len(cluster.on_wire(kind=AppendRejected))
        cluster.deliver()
    assert cluster.terms("n3") == cluster.terms("n1")
    assert 1 <= rejected <= 3


def test_a_leader_never_overwrites_its_own_log() -> None:
    """§5.3: Leader Append-Only."""
    cluster = RaftCluster()
    term = cluster.elect("n1")
    with pytest.raises(AssertionError, match="two leaders"):
        cluster.hand("n2", "n1", append(term, (1, 1)))


# --- §5.4 safety ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("last_index", "last_term", "granted"),
    [(2, 2, True), (3, 2, True), (1, 3, True), (1, 2, False), (9, 1, False)],
)
def test_a_vote_is_denied_to_a_log_that_is_less_up_to_date(
    last_index: int, last_term: int, granted: bool
) -> None:
    """§5.4.1: the later last term, then the longer log, is more up-to-date."""
    cluster = RaftCluster()
    cluster.write_log("n2", [1, 2])
    cluster.hand("n1", "n2", RequestPreVote(0, 9, last_index, last_term))
    cluster.hand("n1", "n2", RequestVote(0, 9, last_index, last_term))
    assert [packet.message.granted for packet in cluster.wire] == [granted, granted]


def test_entries_of_earlier_terms_are_not_committed_by_counting() -> None:
    """§5.4.2, figure 8: only an entry of the current term commits those before it."""
    cluster = RaftCluster(5)
    for name in ("n1", "n2"):
        cluster.write_log(name, [1, 2], term=3)
    cluster.write_log("n5", [1, 3])
    for name in ("n3", "n4"):
        cluster.write_log(name, [1], term=3)
    cluster.cut = lambda packet: "n5" in (packet.sender, packet.to)
    cluster.fire("n1")
    cluster.deliver(kind=RequestPreVote)
    cluster.deliver(kind=PreVoteResponse)
    cluster.deliver(kind=RequestVote)
    cluster.deliver(kind=VoteResponse)
    group = cluster.group("n1")
    assert group.role is Role.LEADER and cluster.terms("n1") == [1, 2, group.term]
    cluster.drop(kind=AppendEntries)
    # The entry of term 2 is on a majority; the one of our own term is not.
    for name, incarnation in (("n2", 102), ("n3", 103), ("n4", 104)):
        cluster.hand(name, "n1", AppendAccepted(0, group.term, 2, 1, incarnation))
    assert group.commit == 0
    for name, incarnation in (("n2", 102), ("n3", 103)):
        cluster.hand(name, "n1", AppendAccepted(0, group.term, 3, 1, incarnation))
    assert group.commit == 3


def test_stale_acknowledgements_change_nothing() -> None:
    """§5.4: a late response, or one from an earlier term, does not move matchIndex."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.propose("n1", "a")
    cluster.settle()
    peer = cluster.group("n1").peers["n2"]
    match = peer.match
    cluster.hand("n2", "n1", AppendAccepted(0, 2, match - 1, 0, 102))
    assert peer.match == match
    cluster.crash("n3")
    cluster.restart("n1")
    cluster.elect("n1")
    peer = cluster.group("n1").peers["n2"]
    cluster.cut = lambda packet: packet.to == "n2"
    cluster.propose("n1", "b")
    match = peer.match
    cluster.hand("n2", "n1", AppendAccepted(0, 2, match + 1, 0, 102))
    assert peer.match == match and "b" not in cluster.ports["n1"].applied_results


def test_a_rejection_never_moves_back_what_matched() -> None:
    """§5.4: after a late rejection, matchIndex stays and matched entries are not sent again."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.propose("n1", "a")
    cluster.settle()
    peer = cluster.group("n1").peers["n2"]
    match = peer.match
    cluster.hand("n2", "n1", AppendRejected(0, 2, 1, 1, 1, 0, 102))
    cluster.hand("n2", "n1", AppendRejected(0, 2, match, 1, 1, 0, 102))
    assert (peer.match, peer.next, peer.state) == (match, match + 1, REPLICATE)
    cluster.hand("n2", "n1", AppendRejected(0, 2, match + 1, 1, 0, 0, 102))
    assert (peer.match, peer.next) == (match, match + 1)


# --- §5.5, §8 -------------------------------------------------------------------------------------


def test_a_leader_opens_its_term_with_a_noop() -> None:
    """§8: each leader commits a blank no-op entry at the start of its term."""
    cluster = RaftCluster()
    cluster.elect("n1")
    log = cluster.group("n1").log
    assert (log.entries[-1].kind, log.last_term) == (NOOP, 2)
    assert cluster.group("n1").commit == log.last_index


def test_lost_appends_are_sent_again() -> None:
    """§5.5: if a follower crashes or is slow or packets are lost, the leader retries."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.beat("n1")
    cluster.settle()
    cluster.propose("n1", "lost")
    cluster.drop(kind=AppendEntries)
    cluster.propose("n1", "next")
    cluster.settle()
    # The append after the lost one is refused, which brings both at once, without a heartbeat.
    assert "next" in cluster.ports["n1"].applied_results
    cluster.propose("n1", "last")
    cluster.drop(kind=AppendEntries)
    cluster.beat("n1")
    cluster.settle()
    assert "last" in cluster.ports["n1"].applied_results


def test_one_loss_is_answered_once() -> None:
    """§5.5: many pipelined appends are refused after one that was lost; one answer is enough."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.crash("n3")
    cluster.propose("n1", "lost")
    cluster.drop(kind=AppendEntries)
    for text in "abcde":
        cluster.propose("n1", text)
    cluster.drop(to="n3")
    cluster.deliver(kind=AppendEntries)
    assert len(cluster.on_wire(kind=AppendRejected)) == 5
    cluster.deliver(kind=AppendRejected)
    [packet] = cluster.on_wire(to="n2", kind=AppendEntries)
    assert len(packet.message.entries) == 6


def test_the_leader_uses_its_own_end_of_the_conflicting_term() -> None:
    """§5.3, end: of a term that both have nothing is sent again that both have."""
    cluster = RaftCluster()
    cluster.write_log("n1", [1, 4, 4, 4, 5, 5])
    cluster.write_log("n3", [1, 4, 4, 4, 4, 4, 4], term=5)
    cluster.crash("n2")
    cluster.elect("n1")
    peer = cluster.group("n1").peers["n3"]
    assert peer.match == 7 and cluster.terms("n3") == cluster.terms("n1")
    appends = [text for text in cluster.trace if text.startswith("n1 -> n3 AppendEntries")]
    assert "previous_index=4 previous_term=4" in appends[1]


def test_a_heartbeat_commits_only_what_the_follower_acknowledged() -> None:
    """§5.3, figure 2: the follower's unacknowledged tail may differ from the leader's."""
    cluster = RaftCluster()
    for name in ("n1", "n2"):
        cluster.write_log(name, [1, 2, 2, 2], term=3)
    cluster.write_log("n3", [1, 3, 3, 3], term=3)
    cluster.cut = lambda packet: packet.to == "n3" and isinstance(packet.message, AppendEntries)
    cluster.elect("n2")
    cluster.beat("n2")
    cluster.settle()
    cluster.advance(1.0)
    assert cluster.group("n2").commit == 5 and cluster.group("n3").commit == 0


def test_a_heartbeat_commits_nothing_before_an_append_of_its_term() -> None:
    """§5.3: n3 lost its disk, which the leader does not know yet, and has got another leader's
    late entries. What the leader believes to be there is not."""
    cluster = RaftCluster()
    late = [Entry(index, 1, 0, NOOP) for index in range(2, 5)]
    cluster.hand("n2", "n3", AppendEntries(0, 1, 1, 1, 0, 0, tuple(late)))
    cluster.hand("n1", "n3", Heartbeat(0, 2, 4, 0, 1))
    n3 = cluster.group("n3")
    assert n3.log.last_index == 4 and n3.commit == 0
    cluster.hand("n1", "n3", AppendEntries(0, 2, 1, 1, 0, 0, (Entry(2, 2, 0, NOOP),)))
    assert n3.log.last_index == 2 and n3.commit == 0
    cluster.hand("n1", "n3", Heartbeat(0, 2, 2, 0, 2))
    assert n3.commit == 2


def test_a_node_that_starts_again_learns_what_is_committed_from_a_heartbeat() -> None:
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.propose("n1", "a")
    cluster.settle()
    cluster.beat("n1")
    cluster.settle()
    cluster.restart("n3")
    cluster.drop(to="n3")
    assert cluster.group("n3").commit == 0
    cluster.beat("n1")
    cluster.deliver(to="n3", kind=Heartbeat)
    assert cluster.group("n3").commit == cluster.group("n1").commit and cluster.texts("n3") == ["a"]


def test_a_silent_peer_is_forgotten_until_it_responds() -> None:
    """§5.5: what was under way to a dead peer is no longer counted, nor sent any more."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.beat("n1")
    cluster.settle()
    cluster.crash("n3")
    for text in "abc":
        cluster.propose("n1", text)
    cluster.settle()
    peer = cluster.group("n1").peers["n3"]
    assert len(peer.inflight) == 3 and peer.node_inflight.bytes > 0
    cluster.advance(1.0)
    assert not peer.inflight and peer.node_inflight.bytes == 0 and peer.state is not REPLICATE
    for text in "def":
        cluster.propose("n1", text)
        assert len(cluster.on_wire(to="n3", kind=AppendEntries)) == 0
        cluster.settle()
    cluster.boot("n3")
    cluster.advance(0.2)
    assert cluster.texts("n3") == list("abcdef")


def test_a_lost_acknowledgement_is_asked_for() -> None:
    """§5.5: idempotent retries; the answer, not the append, was lost."""
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.propose("n1", "a")
    cluster.deliver(kind=AppendEntries)
    cluster.drop(kind=AppendAccepted)
    cluster.beat("n1")
    sent = cluster.on_wire(kind=AppendEntries)
    cluster.deliver()
    cluster.deliver(kind=HeartbeatResponse)
    assert sent == [] and all(not x.message.entries for x in cluster.on_wire(kind=AppendEntries))
    cluster.settle()
    assert "a" in cluster.ports["n1"].applied_results


def test_proposals_elsewhere_are_refused_with_the_leaders_name() -> None:
    """§8: a server that is not the leader rejects and tells the most recent leader it heard of."""
    cluster = RaftCluster()
    cluster.propose("n2", "nobody")
    cluster.elect("n1")
    cluster.propose("n2", "a")
    failures = cluster.ports["n2"].failures
    assert (failures["nobody"].code, failures["nobody"].detail) == (Code.NOT_LEADER, ())
    assert (failures["a"].code, failures["a"].detail) == (Code.NOT_LEADER, ("n1",))


def test_a_deposed_leader_fails_its_proposals() -> None:
    """§8: what was not committed may still be, or not: the outcome is open. What was committed
    is answered although the leadership is over."""
    cluster = RaftCluster(settings=Settings(apply_operations=1))
    term = cluster.elect("n1")
    cluster.propose("n1", "applied")
    cluster.propose("n1", "committed")
    cluster.deliver(kind=AppendEntries)
    raft, port = cluster.nodes["n1"], cluster.ports["n1"]
    for packet in cluster.on_wire(kind=AppendAccepted):
        raft.on_message(packet.sender, packet.message)
    cluster.wire.clear()
    with cluster.one_turn("n1"):
        cluster.propose("n1", "open")
        raft.flush()
        cluster.propose("n1", "refused")
        assert list(port.applied_results) == ["applied"]
        raft.on_message("n2", Heartbeat(0, term + 1, 0, 0, 1))
    assert list(port.applied_results) == ["applied", "committed"]
    assert port.failures["open"].code is Code.LEADER_LOST
    assert port.failures["refused"].code is Code.NOT_LEADER
    assert port.leaders[-1] == (0, "n2", term + 1)


def test_term_vote_and_log_are_persisted() -> None:
    """Figure 2: currentTerm, votedFor and log[]; a commit index is written only as a
    notification."""
    cluster = RaftCluster()
    cluster.hand("n1", "n2", RequestVote(0, 2, 1, 1))
    cluster.hand("n1", "n2", append(2, (1, 1), entry(2, 2)))
    assert cluster.disks["n2"].records[1:] == [
        [StateRecord(0, 2, "n1", 0)],
        [EntryRecord(0, entry(2, 2))],
    ]


# --- log time -------------------------------------------------------------------------------------


def test_log_time_moves_with_the_leader_and_never_back() -> None:
    """The group's time: at most 100 ms per turn, on from where the last leader's stood."""
    cluster = RaftCluster()
    cluster.elect("n1")
    raft = cluster.nodes["n1"]
    before = raft.log_time_us(0)
    cluster.time += 0.07
    assert raft.log_time_us(0) == before + 70_000
    cluster.time += 3600.0
    assert raft.log_time_us(0) == before + 170_000
    cluster.beat("n1")
    cluster.settle()
    reached = raft.log_time_us(0)
    assert cluster.nodes["n2"].log_time_us(0) == cluster.nodes["n3"].log_time_us(0) == reached
    cluster.crash("n1")
    cluster.time += 60.0
    assert cluster.nodes["n2"].log_time_us(0) == reached
    cluster.elect("n2")
    assert cluster.nodes["n2"].log_time_us(0) == reached
    assert cluster.group("n2").log.entries[-1].time_us == reached


def test_log_time_survives_a_restart_as_far_as_entries_tell() -> None:
    cluster = RaftCluster()
    cluster.elect("n1")
    cluster.time += 0.05
    cluster.propose("n1", "a")
    cluster.settle()
    time_us = cluster.group("n1").log.entries[-1].time_us
    assert time_us == cluster.notes_time("n1") > 0
    cluster.restart("n1")
    assert cluster.nodes["n1"].log_time_us(0) == time_us


def test_a_tick_is_written_only_while_a_deadline_is_pending() -> None:
    cluster = RaftCluster()
    cluster.elect("n1")
    last = cluster.group("n1").log.last_index
    cluster.advance(11.0)
    assert cluster.group("n1").log.last_index == last
    for name in cluster.names:
        cluster.remember_client(name)
    cluster.advance(11.0)
    assert [e.kind for e in cluster.group("n1").log.entries[last:]] == [NOOP, NOOP, NOOP]
