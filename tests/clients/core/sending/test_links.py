"""What waits in a full link is neither repeated nor timed out."""

import pytest

from coterie.bench.verification.simulation.counter import AddHere, GetHere, ValueHere
from coterie.clients.core.core import Call
from coterie.clients.core.sending.links import Links
from coterie.clients.errors import Unavailable
from coterie.protocols.common.resends import BUDGET_COST_PER_S, Probes, ResendBudget

from support.partition_harness import PartitionedCluster, TallyClient
from support.queue_harness import Upgraded


def behind_a_queue(operation, moves_for_s):
    """Return a client, its call, and the responses that wait in its link."""
    client, waiting = TallyClient(PartitionedCluster()), []
    client.add(1)
    client.pass_time(0.1)
    client.cluster.requests.clear()
    client.lose_response = lambda *response: waiting.append(response) is None
    end = client.now + moves_for_s
    client.core.links.bytes_moved = lambda _: int(1e5 * min(client.now, end))
    client.submit(call := Call("tally", operation, group=1))
    client.exchange()
    return client, call, waiting


@pytest.mark.parametrize("operation", [AddHere(1), GetHere()])
def test_a_call_waits_for_a_response_that_is_arriving(operation):
    client, call, waiting = behind_a_queue(operation, moves_for_s=20)
    client.pass_time(20)
    for response in waiting:
        client.core.receive(*response, client.now)
    assert type(call.result) is ValueHere
    assert sum(one.group == 1 for _, _, one in client.cluster.requests) == 1


def test_the_timeout_counts_from_the_last_byte():
    client, call, _ = behind_a_queue(GetHere(), moves_for_s=4)
    client.pass_time(8)
    assert not call.completed
    client.pass_time(1.5)
    assert type(call.result) is Unavailable


@pytest.mark.parametrize("operation", [AddHere(1), GetHere()])
@pytest.mark.parametrize("pause_s", [0.02, 1.0])
@pytest.mark.parametrize("progress", ["none", "responses", "upload"])
def test_notifications_do_not_extend_the_timeout(operation, pause_s, progress):
    client, call, waiting = behind_a_queue(operation, moves_for_s=20)
    links, leader = client.core.links, waiting[0][0]
    if progress == "upload":
        links.bytes_uploaded = links.bytes_moved
    for _ in range(round(8 / pause_s)):
        client.pass_time(pause_s)
        links.on_notification(leader, client.now)
        if progress == "responses":
            links.on_response(leader)
    assert call.completed == (progress == "none")


def test_unusable_frames_do_not_extend_the_timeout():
    client, call, waiting = behind_a_queue(GetHere(), moves_for_s=20)
    for _ in range(30):
        client.pass_time(0.2)
        client.core.receive(waiting[0][0], b"of another wire version", client.now)
    assert type(call.result) is Unavailable


@pytest.mark.parametrize(
    ("bytes_per_s", "responds", "is_one_way"),
    [(200, False, True), (200, True, False), (20_000, False, False), (0, False, False)],
)
def test_only_a_trickle_without_responses_is_one_way(bytes_per_s, responds, is_one_way):
    links = Links(lambda _: None)
    links.on_probe("node", 1, 0.0)
    for now in range(1, 5):
        assert not links.one_way
        links.bytes_moved = lambda _, now=now: bytes_per_s * now
        links.on_notification("node", now)
        if responds:
            links.on_response("node")
    assert bool(links.one_way) == is_one_way


def test_a_slow_probe_counts_only_after_another_round_trip():
    probes = Probes()
    probes.on_response(sent_at=1.0, now=3.0)
    probes.on_response(sent_at=2.99, now=3.0)
    assert not probes.have_overtaken(0.0, flowed_at=0.0)
    probes.on_response(sent_at=3.2, now=5.0)
    assert probes.have_overtaken(0.0, flowed_at=0.0)
    assert not probes.have_overtaken(2.0, flowed_at=0.0)


def test_other_bulk_delays_the_repeat_of_a_lost_request_only_for_a_while():
    probes = Probes()
    probes.on_response(sent_at=1.0, now=1.0)
    assert not probes.have_overtaken(0.0, flowed_at=2.0)
    probes.on_response(sent_at=4.0, now=4.0)
    assert probes.have_overtaken(0.0, flowed_at=5.0)


def test_the_budget_bounds_the_rate_of_copies():
    budget = ResendBudget()
    taken = sum(8 * budget.take(8, tick / 100) for tick in range(1_000))
    assert 10 * BUDGET_COST_PER_S <= taken <= 11 * BUDGET_COST_PER_S


@pytest.mark.parametrize(("is_express", "moves_for_s"), [(True, 9), (True, 0), (False, 9)])
def test_an_express_call_behind_bulk_gets_one_copy(is_express, moves_for_s):
    client, call, _ = behind_a_queue(AddHere(1), moves_for_s)
    call.is_express = is_express
    client.core.nodes.supported = Upgraded()
    client.pass_time(4)
    assert call.copies == (2 if is_express and moves_for_s else 1)
