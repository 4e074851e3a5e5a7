"""Nodes killed and paused under callers that have only HTTP."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie

from support.http_client import Reply, get_lock, http_request, open_session, release, take
from support.processes import until

pytestmark = pytest.mark.slow

KEY = "one request"
"""The Idempotency-Key with which a test repeats a lock request."""


def health(url: str) -> Reply:
    return http_request(url, "GET", "/health")


def health_with(url: str, **fields: object) -> Reply:
    """The first response with these fields. An election may change the very next one."""

    def matching() -> Reply | None:
        reply = health(url)
        return reply if fields.items() <= reply.json.items() else None

    return until(matching, f"/health reports {fields}")


def healthy(cluster: coterie.LocalCluster) -> None:
    def all_are() -> bool:
        reported = [health(url) for url in cluster.http]
        leaders = {reply.json["leader"] for reply in reported}
        return {reply.status for reply in reported} == {200} and len(leaders) == 1

    until(all_are, "all nodes are healthy")


def test_a_lock_survives_the_node_it_was_taken_at(whole: coterie.LocalCluster, name: str) -> None:
    healthy(whole)
    leader = whole.leader()
    second, third = (url for index, url in enumerate(whole.http) if index != leader)
    session = open_session(whole.http[leader])
    taken = take(whole.http[leader], name, KEY, session=session).json
    with ThreadPoolExecutor(2) as threads:
        requested = threads.submit(take, second, name, timeout=60)
        until(lambda: get_lock(third, name)["waiters"], "somebody waits")
        whole.kill(leader)
        until(lambda: health(second).status == 200, "there is a leader again")
        assert http_request(second, "PUT", f"/session/{session}").status == 200
        assert get_lock(third, name)["token"] == taken["token"]
        assert take(third, name, KEY, session=session).json == taken, "still its own"
        assert release(third, name, session, taken["token"]).status == 200
        assert requested.result().json["token"] > taken["token"]
    whole.restart(leader)
    healthy(whole)
    until(lambda: get_lock(whole.http[leader], name)["token"] > taken["token"], "it has caught up")


def test_health_needs_a_quorum_and_liveness_does_not(
    whole: coterie.LocalCluster, name: str
) -> None:
    healthy(whole)
    first = whole.http[0]
    reported = health_with(first, status="healthy", answering=3).json
    assert reported["quorum"] and reported["leader"]
    assert reported["members"] == 3 and reported["node_id"] == "node1"
    assert reported["role"] in ("leader", "follower") and reported["term"] > 0
    assert (
        reported["durability"] == "fsync" and reported["insecure"] is False and reported["version"]
    )
    for index in (1, 2):
        whole.pause(index)
    reply = health_with(first, status="no quorum", answering=1)
    reported = reply.json
    assert reply.status == 503 and not reported["quorum"]
    assert reported["reasons"][0]["code"] == "no_leader" and reported["reasons"][0]["next_step"]
    assert http_request(first, "GET", "/live").status == 200
    assert http_request(first, "GET", "/metrics").status == 200
    refused = http_request(first, "GET", "/lock")
    assert refused.status == 503 and refused.headers["retry-after"] and refused.error
    for index in (1, 2):
        whole.resume(index)
    healthy(whole)
    assert take(first, name).status == 200


def test_a_node_that_was_paused_answers_for_what_others_did(whole: coterie.LocalCluster) -> None:
    healthy(whole)
    leader = whole.leader()
    follower, other = (leader + 1) % 3, whole.http[leader]
    session = open_session(whole.http[follower], ttl=60)
    whole.pause(follower)
    taken = take(other, "meanwhile", KEY, session=session).json
    whole.resume(follower)
    until(lambda: health(whole.http[follower]).status == 200, "the node is back")
    assert take(whole.http[follower], "meanwhile", KEY, session=session).json == taken
    assert release(whole.http[follower], "meanwhile", session, taken["token"]).status == 200
