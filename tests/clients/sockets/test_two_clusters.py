"""Clients and commands whose endpoints lead to two clusters."""

import threading

import pytest

import coterie
from coterie.clients.core.locating.choice import Votes
from coterie.nodes.admin.administration import Administration

from support.clusters import new_cluster
from support.ports import find_free
from support.processes import DEADLINE_S, until


@pytest.fixture(scope="module")
def lone():
    with new_cluster(1, partitions=1) as lone:
        yield lone


@pytest.mark.slow
def test_clients_and_commands_follow_the_majority(cluster, lone, client, name):
    endpoints = [*lone.endpoints, *cluster.endpoints[1:]]
    client.cache(name)["key"] = b"ours"
    with client.lock(name):
        for _ in range(3):
            with coterie.Client(endpoints) as reader, coterie.Client(endpoints) as locker:
                assert reader.cache(name)["key"] == b"ours"
                assert not locker.lock(name).acquire(blocking=False)
            with Administration(endpoints) as admin:
                assert len(admin.members()) == 3
                assert len({report["cluster"] for report in admin.described().values()}) == 1


@pytest.mark.slow
def test_closed_ports_are_not_waited_for(lone, name, monkeypatch):
    results, is_final = [], Votes.is_final
    monkeypatch.setattr(Votes, "is_final", lambda *a: results.append(is_final(*a)) or results[-1])
    monkeypatch.setattr("coterie.clients.core.locating.choice.WAIT_S", DEADLINE_S)
    endpoints = [*lone.endpoints, *(f"tcp://127.0.0.1:{port}" for port in find_free(2))]
    with coterie.Client(endpoints) as client, client.lock(name):
        assert any(results)
    results.clear()
    with Administration(endpoints) as admin:
        assert admin.members() and any(results)


def test_a_tie_fails_even_a_call_without_a_timeout(cluster, lone, name):
    endpoints = [*lone.endpoints, cluster.endpoints[0]]
    with coterie.Client(endpoints) as client, Administration(endpoints) as admin:
        for call in (client.lock(name).acquire, lambda: client.queue(name).put(b""), admin.members):
            with pytest.raises(coterie.Unavailable, match="different clusters") as raised:
                call()
            assert all(endpoint in str(raised.value) for endpoint in endpoints)


@pytest.mark.slow
def test_a_client_leaves_a_minority_once_the_others_respond(whole, lone, name):
    lost = threading.Event()
    with coterie.Client([*lone.endpoints, *whole.endpoints[1:]]) as client:
        for index in (1, 2):
            whole.pause(index)
        client.lock(name).__enter__().on_lost(lost.set)
        for index in (1, 2):
            whole.resume(index)
        assert lost.wait(DEADLINE_S)
        client.queue(name).put(b"")
    with whole.client() as other:
        assert other.queue(name).stats()["ready"] == 1


@pytest.mark.slow
def test_a_worker_outlasts_a_tie(cluster, client, name, caplog):
    handled = []
    client.queue(name).put(b"")
    with new_cluster(1) as own, coterie.Client([*own.endpoints, cluster.endpoints[0]]) as worker:
        worker.queue(name).consume(handled.append)
        until(lambda: caplog.text.count("different clusters") >= 2, "it has tried again")
        own.kill(0)
        until(lambda: handled, "it uses the remaining cluster")
