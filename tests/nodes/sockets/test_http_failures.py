"""Nodes killed and paused under callers that have only HTTP."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
from coterie.clients.settings import Settings, settings
from coterie.nodes.gateway import cluster as gateway_cluster

from support.http_client import (
    Reply,
    at_own_gateway,
    get_lock,
    http_request,
    open_session,
    release,
    take,
)
from support.processes import until
from support.releases import Installation

pytestmark = pytest.mark.slow


def health(url: str) -> Reply:
    return http_request(url, "GET", "/health")


def healthy(cluster: coterie.LocalCluster) -> None:
    def all_are() -> bool:
        reported = [health(url) for url in cluster.http]
        leaders = {reply.json["leader"] for reply in reported}
        return {reply.status for reply in reported} == {200} and len(leaders) == 1

    until(all_are, "all nodes are healthy")


def test_a_lock_survives_the_node_it_was_taken_at(whole: coterie.LocalCluster) -> None:
    healthy(whole)
    leader = whole.leader()
    second, third = (url for index, url in enumerate(whole.http) if index != leader)
    session = open_session(whole.http[leader])
    taken = take(whole.http[leader], "kept", session=session).json
    with ThreadPoolExecutor(2) as threads:
        requested = threads.submit(take, second, "kept", timeout=60)
        until(lambda: get_lock(third, "kept")["waiters"], "somebody waits")
        whole.kill(leader)
        until(lambda: health(second).status == 200, "there is a leader again")
        assert http_request(second, "PUT", f"/session/{session}").status == 200
        assert get_lock(third, "kept")["token"] == taken["token"]
        assert take(third, "kept", session=session).json == taken, "still its own"
        assert release(third, "kept", session, taken["token"]).status == 200
        assert requested.result().json["token"] > taken["token"]
    whole.restart(leader)
    healthy(whole)
    until(
        lambda: get_lock(whole.http[leader], "kept")["token"] > taken["token"], "it has caught up"
    )


def test_health_needs_a_quorum_and_liveness_does_not(whole: coterie.LocalCluster) -> None:
    healthy(whole)
    first = whole.http[0]
    until(lambda: health(first).json["answering"] == 3, "all answer within its 100 ms")
    reported = health(first).json
    assert reported["status"] == "healthy" and reported["quorum"] and reported["leader"]
    assert reported["members"] == 3 and reported["node_id"] == "node1"
    assert reported["role"] in ("leader", "follower") and reported["term"] > 0
    assert (
        reported["durability"] == "fsync" and reported["insecure"] is False and reported["version"]
    )
    for index in (1, 2):
        whole.pause(index)
    until(lambda: health(first).status == 503, "the lost quorum is told")
    reported = health(first).json
    assert reported["status"] == "no quorum" and not reported["quorum"]
    assert reported["reasons"][0]["code"] == "no_leader" and reported["reasons"][0]["next_step"]
    until(lambda: health(first).json["answering"] == 1, "it answers itself")
    assert http_request(first, "GET", "/live").status == 200
    assert http_request(first, "GET", "/metrics").status == 200
    refused = http_request(first, "GET", "/lock")
    assert refused.status == 503 and refused.headers["retry-after"] and refused.error
    for index in (1, 2):
        whole.resume(index)
    healthy(whole)
    assert take(first, "after").status == 200


def test_a_session_opened_without_a_quorum_is_not_there(
    whole: coterie.LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The gateway gives up after three time-outs of 5 s each; here they are shorter."""

    def impatient(endpoints: list[str], name: str, ttl: float, _: float, keys: None) -> Settings:
        return settings(endpoints, name, ttl, 1.0, keys)

    def test(url: str) -> None:
        refused = take(url, "nobody")
        assert refused.status == 503 and refused.error in ("Unavailable", "Indeterminate")
        for index in (1, 2):
            whole.resume(index)
        healthy(whole)
        assert get_lock(url, "nobody")["holders"] == get_lock(url, "nobody")["waiters"] == []

    healthy(whole)
    monkeypatch.setattr(gateway_cluster, "settings", impatient)
    for index in (1, 2):
        whole.pause(index)
    until(lambda: health(whole.http[0]).status == 503, "the lost quorum is told")
    at_own_gateway(whole.endpoints, test)


def test_a_node_that_was_paused_answers_for_what_others_did(whole: coterie.LocalCluster) -> None:
    healthy(whole)
    follower = next(index for index in range(3) if index != whole.leader())
    other = whole.http[whole.leader()]
    session = open_session(whole.http[follower], ttl=60)
    whole.pause(follower)
    taken = take(other, "meanwhile", session=session).json
    whole.resume(follower)
    until(lambda: health(whole.http[follower]).status == 200, "the node is back")
    assert take(whole.http[follower], "meanwhile", session=session).json == taken
    assert release(whole.http[follower], "meanwhile", session, taken["token"]).status == 200


def test_the_first_request_builds_no_codec_on_the_nodes_loop(tmp_path) -> None:
    """That takes long enough to cost a write-back lease on a busy machine."""
    node, threads = Installation(tmp_path / "node"), tmp_path / "threads"
    node.customize(
        "import threading\n"
        "from coterie.clients.runtime import wire_codec\n"
        "def build(plugins, build=wire_codec._build):\n"
        f"    with open({str(threads)!r}, 'a') as file:\n"
        "        print(threading.current_thread() is threading.main_thread(), file=file)\n"
        "    return build(plugins)\n"
        "wire_codec._build = build"
    )
    with coterie.LocalCluster(1, env=node.env) as cluster:
        assert http_request(cluster.http[0], "GET", "/cache/a/k").status == 404
    assert threads.read_text().split() == ["False"]
