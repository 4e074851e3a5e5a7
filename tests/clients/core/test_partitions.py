"""The client's core at partitions, against a real replica of each."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.bench.verification.simulation.counter import AddHere, GetHere, ValueHere
from coterie.bus.codec import RequestFrame
from coterie.bus.frame import plugin_code
from coterie.clients.core.core import CALLS_MAX, Call
from coterie.clients.core.partitions import retries
from coterie.clients.core.policy import RetryPolicy
from coterie.clients.errors import Busy, CoterieError, Indeterminate, Timeout, Unavailable
from coterie.protocols.errors import Code
from coterie.protocols.lock.messages import Inspect
from coterie.protocols.placement.ring import partition_of
from coterie.protocols.plugin import Failure
from coterie.protocols.session.messages import Locate, OpenSession

from support.client_harness import ENDPOINTS, CoreClient
from support.partition_harness import (
    PARTITIONS,
    Notice,
    PartitionedCluster,
    Ping,
    PingedTally,
    Pong,
    RecordingPlugin,
    TallyClient,
)


@pytest.fixture
def cluster() -> PartitionedCluster:
    return PartitionedCluster()


def requests_of(
    cluster: PartitionedCluster, kind: type[Any]
) -> list[tuple[str, RequestFrame[Any]]]:
    return [
        (e, request)
        for e, _, request in cluster.requests
        if isinstance(request.operations[0], kind)
    ]


def held(client: CoreClient) -> int:
    """How many calls the client still keeps at partitions."""
    return sum(group.pending() for group in client.core._routes.groups.values())


# --- where a call goes ----------------------------------------------------------------------------


def test_a_call_finds_its_partition_without_a_session(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    call = Call("tally", AddHere(3), key="orders")
    client.submit(call)
    client.exchange()
    assert call.result == ValueHere(3)
    group = partition_of("orders", PARTITIONS)
    assert call.group == group == client.core.group_of("orders")
    assert cluster.total(group) == 3
    assert [e for e, _ in requests_of(cluster, AddHere)] == [cluster.leaders[group]]
    assert requests_of(cluster, OpenSession) == []
    assert client.core.partitions == PARTITIONS


def test_the_count_of_partitions_is_unknown_at_first(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    assert client.core.group_of("orders") == client.core.partitions == 0
    assert client.core.log_time_us(1, client.now) is None
    cluster.partitions = 0
    call = Call("tally", AddHere(1), key="orders", waits=True)
    client.submit(call)
    client.exchange()
    client.pass_time(8.0)
    assert not call.completed
    assert len(requests_of(cluster, Locate)) <= 3 * 60, "the search goes on, but no storm"
    cluster.partitions = PARTITIONS
    client.pass_time(2.0)
    assert call.result == ValueHere(1)
    assert client.core.log_time_us(1, client.now) is not None


def test_a_missing_partition_map_is_named_in_the_error(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster, timeout=2.0)
    cluster.partitions = 0
    call = Call("tally", AddHere(1), key="orders")
    client.submit(call)
    client.exchange()
    client.pass_time(2.5)
    assert isinstance(call.result, Unavailable) and "partition map" in str(call.result)
    client.pass_time(1.0)
    assert client.core.deadline() is None


def test_there_is_no_partition_beyond_the_last(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    call = client.add(PARTITIONS + 1)
    assert isinstance(call.result, Failure) and call.result.code is Code.MALFORMED


def test_one_turns_calls_share_a_frame_per_partition(
    cluster: PartitionedCluster,
) -> None:
    client = TallyClient(cluster)
    client.get(1)
    del cluster.requests[:]
    calls = [Call("tally", AddHere(1), group=1 + i % 2) for i in range(1_000)]
    queries = [Call("tally", GetHere(), group=1) for _ in range(10)]
    client.submit(*calls, *queries)
    client.exchange()
    frames = [
        (request.group, len(request.operations)) for _, request in requests_of(cluster, AddHere)
    ]
    assert frames == [(1, 500), (2, 500)]
    assert len(requests_of(cluster, GetHere)) == 1
    assert cluster.total(1) == cluster.total(2) == 500
    assert held(client) == 0


def test_sequences_are_of_one_counter_and_done_below_of_each_partition(
    cluster: PartitionedCluster,
) -> None:
    client = TallyClient(cluster)
    first = client.add(1)
    cluster.stuck = [2]
    waiting = client.add(2, waits=True)
    third = client.add(1)
    assert first.sequence < waiting.sequence < third.sequence
    (_, one), (_, other), (_, last) = requests_of(cluster, AddHere)
    assert (one.done_below, other.done_below) == (first.sequence, waiting.sequence)
    assert last.done_below == third.sequence
    also = client.add(2)
    assert requests_of(cluster, AddHere)[-1][1].done_below == waiting.sequence < also.sequence
    assert list(cluster.replicas[1].windows[client.core.client].responses) == [third.sequence]


def test_a_time_bound_is_kept_by_a_retry(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.get(3)
    client.lose = lambda endpoint, frame: True
    call = client.add(3)
    bound = call.not_after_us
    assert 50_000_000 < bound - cluster.times_us[3] <= 60_000_000
    client.lose = lambda endpoint, frame: False
    client.pass_time(2.0)
    ((_, request),) = requests_of(cluster, AddHere)
    assert call.result == ValueHere(1)
    assert (request.sequences, request.not_after_us) == ([call.sequence], bound)


def test_log_time_too_old_is_asked_for_first(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    client.pass_time(3_600.0)
    assert client.core.log_time_us(1, client.now) is None
    assert client.core.deadline() is None
    assert client.add(1).result == ValueHere(2)


# --- leaders --------------------------------------------------------------------------------------


def test_a_moved_partition_is_found_by_redirect(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    cluster.lead(1, ENDPOINTS[0])
    call = client.add(1)
    client.pass_time(0.1)
    assert call.result == ValueHere(2)
    assert cluster.total(1) == 2
    assert client.core._routes.groups[1].term == cluster.terms[1]


def test_a_redirect_is_enough(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    session = plugin_code("session")
    client.lose = lambda endpoint, frame: frame[4:8] == session
    cluster.lead(1, ENDPOINTS[0])
    call = client.add(1)
    client.pass_time(0.1)
    assert call.result == ValueHere(2)


def test_a_search_goes_on_when_group_0_needs_it_no_more(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    cluster.lead(1, None)
    waiting = client.add(1, waits=True)
    lock = Call("lock", Inspect("a"))
    client.submit(lock)
    client.exchange()
    assert lock.completed
    client.pass_time(2.0)
    cluster.lead(1, ENDPOINTS[2])
    client.pass_time(1.0)
    assert waiting.completed


def test_a_node_without_a_copy_sends_the_client_searching(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    cluster.homeless = [ENDPOINTS[1]]
    cluster.lead(1, ENDPOINTS[2])
    call = client.add(1)
    client.pass_time(0.2)
    assert call.result == ValueHere(2)


def test_a_leader_that_steps_down_and_is_elected_again(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    cluster.lead(1, None)
    calls = [client.add(1, waits=True) for _ in range(5)]
    client.pass_time(1.0)
    assert not any(call.completed for call in calls)
    cluster.lead(1, ENDPOINTS[1])
    client.pass_time(0.5)
    assert [call.result for call in calls] == [ValueHere(2 + i) for i in range(5)]


def test_many_partitions_move_at_once_and_one_search_finds_all(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    for group in range(1, PARTITIONS + 1):
        client.add(group)
    gone = cluster.kill(ENDPOINTS[1])
    assert len(gone) == 2
    calls = [Call("tally", AddHere(1), group=group) for group in gone for _ in range(500)]
    client.submit(*calls)
    client.exchange()
    client.pass_time(0.8)
    assert not any(call.completed for call in calls)
    cluster.lead(gone[0], ENDPOINTS[0])
    cluster.lead(gone[1], ENDPOINTS[2])
    del cluster.requests[:]
    client.pass_time(0.5)
    assert all(type(call.result) is ValueHere for call in calls)
    assert [cluster.total(group) for group in gone] == [501, 501]
    assert len(requests_of(cluster, AddHere)) == 2, "everything open of a partition in one frame"
    assert len(requests_of(cluster, Locate)) <= 9


def test_a_late_rejection_causes_no_third_copy(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    late: list[tuple[str, bytes]] = []
    cluster.lead(1, ENDPOINTS[2])
    client.lose_response = lambda endpoint, frame: late.append((endpoint, frame)) is None
    calls = [Call("tally", AddHere(1), group=1, waits=True) for _ in range(10)]
    client.submit(*calls)
    client.exchange()
    cluster.stuck = [1]
    client.lose_response = lambda endpoint, frame: False
    client.core._on_leaders(ENDPOINTS[2], ((1, cluster.terms[1], 0),), 0, client.now)
    client.exchange()
    assert [e for e, _ in requests_of(cluster, AddHere)][-2:] == [ENDPOINTS[1], ENDPOINTS[2]]
    for endpoint, frame in late:
        client.core.receive(endpoint, frame, client.now)
    frames = len(requests_of(cluster, AddHere))
    client.pass_time(0.15)
    assert len(requests_of(cluster, AddHere)) == frames
    cluster.stuck = []
    client.pass_time(2.0)
    assert all(type(call.result) is ValueHere for call in calls) and cluster.total(1) == 11


def test_the_others_do_not_notice_one_leaders_death(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    for group in range(1, PARTITIONS + 1):
        client.add(group)
    gone = cluster.kill(ENDPOINTS[1])
    stalled = client.add(gone[0], waits=True)
    others = [g for g in range(1, PARTITIONS + 1) if g not in gone]
    assert [client.add(group).result for group in others] == [ValueHere(2)] * len(others)
    client.pass_time(5.0)
    assert not stalled.completed
    assert [client.add(group).result for group in others] == [ValueHere(3)] * len(others)


def test_the_search_for_a_partition_slows_down(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    cluster.lead(1, None)
    call = client.add(1, waits=True)
    client.pass_time(60.0)
    del cluster.requests[:]
    client.pass_time(10.0)
    assert 3 <= len(requests_of(cluster, Locate)) / 3 <= 20
    cluster.lead(1, ENDPOINTS[2])
    client.pass_time(2.0)
    assert call.result == ValueHere(2)
    del cluster.requests[:]
    client.pass_time(60.0)
    assert cluster.requests == [] and client.core.deadline() is None


def test_a_lower_term_does_not_win(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    client.core._on_leaders(ENDPOINTS[2], ((1, 5, 0),), 0, client.now)
    client.core._on_leaders(ENDPOINTS[0], ((1, 4, 0),), 0, client.now)
    assert (client.core._routes.groups[1].leader, client.core._routes.groups[1].term) == (
        ENDPOINTS[2],
        5,
    )


def test_a_leader_met_at_two_endpoints_is_one(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    cluster.stuck = [1]
    client.add(1, waits=True)
    del client.sent[:]
    client.core._on_leaders("tcp://elsewhere", ((1, 1, 0),), 0, client.now)
    client.exchange()
    assert client.sent == []
    assert client.core._routes.groups[1].leader == ENDPOINTS[1]


# --- exactly once ---------------------------------------------------------------------------------


def test_a_lost_response_does_not_apply_the_request_twice(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.get(1)
    client.lose_response = lambda endpoint, frame: True
    call = client.add(1, 5)
    assert cluster.total(1) == 5 and not call.completed
    client.lose_response = lambda endpoint, frame: False
    client.pass_time(2.0)
    assert call.result == ValueHere(5) and cluster.total(1) == 5


def test_responses_and_requests_that_come_twice_or_late_do_nothing(
    cluster: PartitionedCluster,
) -> None:
    client = TallyClient(cluster)
    responses: list[tuple[str, bytes]] = []
    client.lose_response = lambda endpoint, frame: bool(responses.append((endpoint, frame)))
    call = client.add(1)
    copy = client.sent[-1]
    done = len(client.done)
    for response in responses:
        client.core.receive(*response, client.now)
    client.exchange()
    client.add(1)
    client.arrive(*copy)
    client.pass_time(120.0)
    client.arrive(*copy)
    client.exchange()
    assert cluster.total(1) == 2 and call.result == ValueHere(1)
    assert len(client.done) == done + 1


@pytest.mark.parametrize("code", [Code.BUSY, Code.LEADER_LOST, Code.NOT_LEADER])
def test_a_refusal_that_may_pass_is_retried(cluster: PartitionedCluster, code: Code) -> None:
    client = TallyClient(cluster)
    client.add(1)
    refused: list[Any] = []

    def refuse(plugin: str, operation: Any) -> Failure | None:
        if isinstance(operation, AddHere) and len(refused) < 3:
            refused.append(operation)
            return Failure(code)
        return None

    cluster.refuse = refuse
    call = client.add(1)
    assert not call.completed
    client.pass_time(0.8)
    assert call.result == ValueHere(2)
    assert [request.sequences for _, request in requests_of(cluster, AddHere)][-4:] == [
        [call.sequence]
    ] * 4


def test_prolonged_busy_fails_a_nonblocking_call(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster, timeout=2.0)
    client.add(1)
    full = [True]
    cluster.refuse = lambda plugin, operation: (
        Failure(Code.BUSY, "full") if full and isinstance(operation, AddHere) else None
    )
    tried, waiting = client.add(1), client.add(1, waits=True)
    client.pass_time(3.0)
    assert isinstance(tried.result, Failure) and tried.result.code is Code.BUSY
    assert not waiting.completed
    client.pass_time(100.0)
    full.clear()
    client.pass_time(2.0)
    assert waiting.result == ValueHere(2)


def test_a_call_that_ended_during_its_backoff_does_not_stop_later_retries(
    cluster: PartitionedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retries, "PARTITION_BUSY", RetryPolicy(3.0, codes=(Code.BUSY,)))
    client = TallyClient(cluster, timeout=0.5)
    client.add(1)
    refusals = [Failure(Code.BUSY)] * 2
    cluster.refuse = lambda plugin, operation: (
        refusals.pop() if refusals and isinstance(operation, AddHere) else None
    )
    ended = client.add(1)
    for _ in range(40):  # another partition keeps the timers running
        client.pass_time(0.1)
        client.get(2)
    assert isinstance(ended.result, Unavailable)
    later = client.add(1, waits=True)
    client.pass_time(4.0)
    assert not refusals and later.result == ValueHere(2)


def test_repeated_rejections_back_off(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    cluster.refuse = lambda plugin, operation: (
        Failure(Code.BUSY) if isinstance(operation, AddHere) else None
    )
    calls = [Call("tally", AddHere(1), waits=True, group=1) for _ in range(500)]
    client.submit(*calls)
    client.exchange()
    client.pass_time(5.0)
    del cluster.requests[:]
    client.pass_time(10.0)
    frames = requests_of(cluster, AddHere)
    assert 10 <= len(frames) <= 60 and all(len(request.operations) == 500 for _, request in frames)
    assert len(requests_of(cluster, Locate)) <= 6, "a leader that refuses is not silent"
    cluster.refuse = lambda plugin, operation: None
    client.pass_time(1.0)
    assert cluster.total(1) == 501
    refused: list[Any] = []
    cluster.refuse = lambda plugin, operation: (
        None if refused or refused.append(operation) else Failure(Code.BUSY)
    )
    call = client.add(1, waits=True)
    client.pass_time(0.11)
    assert call.completed, "the pauses begin anew"


def test_retries_keep_their_order(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    cluster.refuse = lambda plugin, operation: Failure(Code.BUSY)
    late: list[tuple[str, bytes]] = []
    client.lose_response = lambda endpoint, frame: late.append((endpoint, frame)) is None
    calls = [client.add(1, waits=True) for _ in range(3)]
    for endpoint, frame in reversed(late):
        client.core.receive(endpoint, frame, client.now)
    client.lose_response = lambda endpoint, frame: False
    cluster.refuse = lambda plugin, operation: None
    client.pass_time(0.2)
    assert requests_of(cluster, AddHere)[-1][1].sequences == [call.sequence for call in calls]


def test_a_lost_query_is_resent_while_newer_writes_are_in_flight(
    cluster: PartitionedCluster,
) -> None:
    client = TallyClient(cluster)
    client.add(1)
    query = Call("tally", GetHere(), group=1, waits=True)
    client.submit(query)
    client.core.flush(client.now)  # the frame is lost
    for _ in range(30):
        client.submit(Call("tally", AddHere(1), group=1))
        in_transit = client.core.flush(client.now)
        client.pass_time(0.05)
        for endpoint, frame in in_transit:
            client.arrive(endpoint, frame)
    assert isinstance(query.result, ValueHere)


def test_calls_are_resent_as_soon_as_their_connection_is_replaced(cluster):
    client = TallyClient(cluster)
    client.add(1)
    client.acquire("a")
    client.lose_response = lambda endpoint, frame: True
    calls = [client.add(1), client.acquire("b")]
    client.lose_response = lambda endpoint, frame: False
    for endpoint in ENDPOINTS:
        client.core.on_disconnected(endpoint)
        client.core.on_connected(endpoint, client.now)
    client.exchange()
    assert all(call.completed for call in calls) and cluster.total(1) == 2


def test_a_single_lost_request_is_resent_after_a_second(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    client.lose = lambda endpoint, frame: True
    call = client.add(1, waits=True)
    client.lose = lambda endpoint, frame: False
    for _ in range(9):
        client.add(1)
        client.pass_time(0.1)
    assert not call.completed
    for _ in range(5):
        client.add(1)
        client.pass_time(0.1)
    assert call.completed


def test_an_expired_unapplied_call_is_resubmitted(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    cluster.times_us[1] += 70_000_000
    call = client.add(1)
    client.pass_time(0.1)
    assert call.result == ValueHere(2) and cluster.total(1) == 2
    late, done = requests_of(cluster, AddHere)[-2:]
    assert late[1].sequences < done[1].sequences == [call.sequence]
    assert late[1].not_after_us < done[1].not_after_us


def test_too_late_and_perhaps_done_is_indeterminate(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    client.lose_response = lambda endpoint, frame: True
    call = client.add(1)
    assert cluster.total(1) == 2
    client.lose_response = lambda endpoint, frame: False
    cluster.times_us[1] += 70_000_000
    client.pass_time(2.0)
    assert isinstance(call.result, Indeterminate)
    assert held(client) == 0


# --- time -----------------------------------------------------------------------------------------


def test_silence_is_unavailable_if_it_never_left(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster, timeout=2.0)
    cluster.leaders[1] = None
    call = client.add(1)
    client.pass_time(2.5)
    assert isinstance(call.result, Unavailable)
    assert "no leader of partition 1 for 2." in str(call.result)
    assert "3 of 3 nodes answer" in str(call.result)
    cluster.lead(1, ENDPOINTS[0])
    client.pass_time(2.0)
    assert requests_of(cluster, AddHere) == []


def test_silence_after_sending_is_indeterminate_and_goes_on(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster, timeout=2.0)
    client.add(1)
    cluster.kill(ENDPOINTS[1])
    call, waiting = client.add(1), client.add(1, waits=True)
    query = client.get(1)
    client.pass_time(2.6)
    assert isinstance(call.result, Indeterminate)
    assert "2 of 3 nodes answer" in str(call.result)
    assert isinstance(query.result, Unavailable)
    assert not waiting.completed
    cluster.lead(1, ENDPOINTS[2])
    client.pass_time(2.0)
    assert cluster.total(1) == 3, "who was told that it may be done can count on nothing else"
    assert waiting.result == ValueHere(3)


def test_silence_after_definite_refusals_is_unavailable(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster, timeout=2.0)
    client.add(1)
    cluster.lead(1, None)
    call = client.add(1)
    assert call.copies == 0
    client.pass_time(2.6)
    assert isinstance(call.result, Unavailable)
    cluster.lead(1, ENDPOINTS[1])
    client.pass_time(2.0)
    assert cluster.total(1) == 1


def test_silence_to_one_call_alone_ends_too(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster, timeout=2.0)
    client.add(1)
    client.lose = lambda endpoint, frame: b"\xcd\x03\xe7" in frame  # 999
    call = client.add(1, 999)
    for _ in range(39):
        client.add(1)
        client.pass_time(0.1)
    assert not call.completed
    for _ in range(7):
        client.add(1)
        client.pass_time(0.1)
    assert isinstance(call.result, Indeterminate) and "answers others" in str(call.result)


def test_a_leader_that_never_answers_such_calls_may_not_know_them(
    cluster: PartitionedCluster,
) -> None:
    client = TallyClient(cluster, timeout=2.0)
    cluster.stuck = [1]
    call = client.add(1)
    client.pass_time(2.5)
    assert isinstance(call.result, Indeterminate) and "check that it runs plugin 'tally'" in str(
        call.result
    )


def test_a_deadline_gives_indeterminate_only_for_a_sent_operation(
    cluster: PartitionedCluster,
) -> None:
    client = TallyClient(cluster)
    client.add(1)
    cluster.stuck = [1]
    cluster.leaders[2] = None
    sent = Call("tally", AddHere(1), waits=True, group=1, deadline=client.now + 1.0)
    unsent = Call("tally", AddHere(1), waits=True, group=2, deadline=client.now + 1.0)
    requesting = Call("tally", GetHere(), waits=True, group=1, deadline=client.now + 1.0)
    client.submit(sent, unsent, requesting)
    client.exchange()
    client.pass_time(0.95)
    assert not sent.completed and not unsent.completed
    client.pass_time(0.1)
    assert isinstance(sent.result, Indeterminate)
    assert isinstance(unsent.result, Timeout) and isinstance(requesting.result, Timeout)


def test_a_caller_who_goes_leaves_the_call_to_finish(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    cluster.stuck = [1]
    call = client.add(1)
    client.cancel(call)
    cluster.stuck = []
    client.pass_time(2.0)
    assert call.result == ValueHere(2)
    never = Call("tally", AddHere(1), group=1)
    client.submit(never)
    client.cancel(never)
    assert not never.completed and cluster.total(1) == 2


def test_a_call_with_done_is_answered_by_it_within_the_turn(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    seen: list[Any] = []

    def done(call: Call) -> None:
        seen.append(call.result)
        if len(seen) < 3:
            client.submit(Call("tally", AddHere(1), group=1, done=done))

    client.submit(Call("tally", AddHere(1), group=1, done=done))
    client.exchange()
    assert seen == [ValueHere(1), ValueHere(2), ValueHere(3)]
    assert client.done == []


def test_pending_calls_are_bounded(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    client.add(1)
    cluster.stuck = [1]
    for _ in range(2):
        client.submit(*[Call("tally", AddHere(1), group=1) for _ in range(CALLS_MAX // 2)])
        client.core.flush(client.now)
    with pytest.raises(Busy):
        client.submit(Call("tally", AddHere(1), group=2))


def test_a_session_and_partitions_live_side_by_side(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster, session_ttl=3.0)
    lock = client.acquire("a")
    session = client.core.session
    assert client.add(1).result == ValueHere(1)
    gone = cluster.kill(ENDPOINTS[1])
    stalled = client.add(gone[0], waits=True)
    client.pass_time(10.0)
    assert session is client.core.session and session is not None and not session.lost
    client.release(lock)
    cluster.lead(gone[0], ENDPOINTS[0])
    client.pass_time(2.0)
    assert stalled.completed


# --- client plugins -------------------------------------------------------------------------------


def with_keepalives(
    cluster: PartitionedCluster, *groups: int
) -> tuple[TallyClient, RecordingPlugin]:
    client = TallyClient(cluster)
    watching = RecordingPlugin(client, groups)
    client.core.add_plugin(watching, client.now)
    client.exchange()
    return client, watching


def test_a_plugin_sends_keepalives_to_its_partitions(cluster: PartitionedCluster) -> None:
    client, watching = with_keepalives(cluster, 1, 2)
    client.pass_time(3.0)
    beats = [(endpoint, group) for endpoint, group, _ in cluster.notified]
    for group in (1, 2):
        assert 7 <= beats.count((cluster.leaders[group], group)) <= 11
    assert {group for _, group in beats} == {1, 2}
    assert watching.leaders.count((1, 1)) == 1
    group, term, sent_at, result = watching.received[-1]
    assert term == 1 and result == Pong(0) and client.now - 0.4 <= sent_at <= client.now
    watching.wanted = []
    client.pass_time(1.0)
    del cluster.requests[:]
    client.pass_time(60.0)
    assert cluster.requests == [] and client.core.deadline() is None
    with pytest.raises(ValueError, match="client plugin"):
        client.core.add_plugin(watching, client.now)


def test_a_late_plugin_learns_the_known_leaders(cluster: PartitionedCluster) -> None:
    client = TallyClient(cluster)
    cluster.lead(2, None)
    client.get(1)
    client.get(2)
    watching = RecordingPlugin(client)
    client.core.add_plugin(watching, client.now)
    client.pass_time(1.0)
    assert sorted(watching.leaders) == [(group, 1) for group in cluster.leaders if group != 2]
    cluster.lead(2, ENDPOINTS[0])
    client.pass_time(1.0)
    assert watching.leaders[len(cluster.leaders) - 1 :] == [(2, 2)]


def test_a_keepalive_wanted_soon_leaves_with_the_turn(cluster: PartitionedCluster) -> None:
    client, watching = with_keepalives(cluster, 1)
    client.pass_time(1.0)
    watching.number = 5
    del cluster.notified[:]
    client.core.keepalive_soon(1)
    client.exchange()
    assert cluster.notified == [(cluster.leaders[1], 1, Ping(5))]


def test_a_new_leader_gets_a_keepalive_at_once(cluster: PartitionedCluster) -> None:
    client, watching = with_keepalives(cluster, 1)
    client.pass_time(1.0)
    cluster.kill(ENDPOINTS[1])
    client.pass_time(1.0)
    cluster.lead(1, ENDPOINTS[2])
    del cluster.notified[:]
    client.pass_time(0.4)
    assert cluster.notified[0][:2] == (ENDPOINTS[2], 1)
    assert watching.leaders[-1] == (1, cluster.terms[1])
    assert watching.received[-1][1] == cluster.terms[1]


def test_a_discovered_leader_gets_a_keepalive_in_that_turn(cluster: PartitionedCluster) -> None:
    client, _ = with_keepalives(cluster, 1)
    client.pass_time(1.0)
    cluster.lead(1, ENDPOINTS[2])
    del cluster.notified[:]
    client.core._on_leaders(ENDPOINTS[2], ((1, cluster.terms[1], 0),), 0, client.now)
    client.exchange()
    assert cluster.notified == [(ENDPOINTS[2], 1, Ping(0))]


def test_a_reelected_leader_gets_a_keepalive_at_once(cluster: PartitionedCluster) -> None:
    """A leader's soft state ends with its term."""
    client, watching = with_keepalives(cluster, 1)
    client.pass_time(1.0)
    cluster.lead(1, None)
    client.pass_time(0.4)
    cluster.lead(1, ENDPOINTS[1])
    client.pass_time(0.5)
    assert watching.leaders[-1] == (1, cluster.terms[1])


def test_a_plugins_batch_is_sent_in_that_turn(cluster: PartitionedCluster) -> None:
    client, watching = with_keepalives(cluster)
    client.get(1)
    call = Call("tally", AddHere(1), group=1)
    watching.gathered.append(call)
    client.exchange()
    assert call.result == ValueHere(1)
    caller = Call("tally", AddHere(1))
    client.core.complete(caller, ValueHere(8))
    client.exchange()
    assert client.done[-1] is caller and caller.result == ValueHere(8)


def test_notifications_and_deadlines_reach_the_plugin(cluster: PartitionedCluster) -> None:
    client, watching = with_keepalives(cluster)
    client.core.choice.assume(77)
    for frame in cluster.codec.encode_notification("tally", 77, [Notice(3)]):
        client.core.receive(ENDPOINTS[0], frame, client.now)
    assert watching.notifications == [Notice(3)]
    watching.due_at = client.now + 1.0
    client.exchange()
    client.pass_time(2.0)
    assert watching.rang == [pytest.approx(client.now - 1.0)]


# --- the end --------------------------------------------------------------------------------------


def test_close_without_anything_open_is_over_at_once(cluster: PartitionedCluster) -> None:
    client, _ = with_keepalives(cluster, 1)
    client.pass_time(1.0)
    client.core.close(client.now, 2.0)
    client.exchange()
    assert client.core.closed
    with pytest.raises(CoterieError, match="closed"):
        client.submit(Call("tally", AddHere(1), group=1))


def test_a_final_request_may_be_followed_by_another(cluster: PartitionedCluster) -> None:
    client, watching = with_keepalives(cluster)
    client.add(1)

    def reported(call: Call) -> None:
        client.submit(Call("tally", AddHere(10), group=2, done=lambda call: None))

    watching.last_words = [Call("tally", AddHere(1), group=1, done=reported)]
    client.core.close(client.now, 5.0)
    client.exchange()
    assert client.core.closed and (cluster.total(1), cluster.total(2)) == (2, 10)


def test_close_waits_for_final_requests(cluster: PartitionedCluster) -> None:
    client, watching = with_keepalives(cluster)
    client.add(1)
    cluster.stuck = [2]
    caller = client.add(2, waits=True)
    own: list[Any] = []
    client.submit(Call("tally", AddHere(1), group=2, done=lambda call: own.append(call.result)))
    client.exchange()
    watching.last_words = [Call("tally", AddHere(10), group=1, waits=True)]
    client.lose = lambda endpoint, frame: True
    client.core.close(client.now, 5.0)
    client.exchange()
    assert isinstance(caller.result, CoterieError) and own == []
    client.pass_time(1.0)
    assert not client.core.closed
    client.lose = lambda endpoint, frame: False
    client.pass_time(1.5)
    assert cluster.total(1) == 11 and not client.core.closed
    cluster.stuck = []
    client.pass_time(2.0)
    assert client.core.closed and own == [ValueHere(1)]
    assert client.core.deadline() is None or client.core._close_by < float("inf")


def test_a_client_whose_cluster_is_gone_closes_in_time(cluster: PartitionedCluster) -> None:
    client, watching = with_keepalives(cluster, 1)
    client.add(1)
    ended: list[Any] = []
    cluster.dead = list(ENDPOINTS)

    def done(call: Call) -> None:
        ended.append(call.result)
        with pytest.raises(CoterieError, match="closed"):
            client.submit(Call("tally", AddHere(1), group=1, done=done))

    client.submit(Call("tally", AddHere(1), group=1, done=done))
    watching.last_words = [Call("tally", AddHere(1), key="unknown", waits=True)]
    client.core.close(client.now, 2.0)
    client.exchange()
    client.pass_time(1.9)
    assert not client.core.closed
    client.pass_time(0.2)
    assert client.core.closed and client.core.deadline() is None
    assert [type(result) for result in ended] == [CoterieError]
    assert PingedTally.name == "tally"


def test_a_partition_that_was_never_used_has_had_no_contact():
    assert TallyClient(PartitionedCluster()).core.last_contact_at(1) < 0
