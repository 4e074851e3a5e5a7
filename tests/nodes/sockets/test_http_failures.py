"""Nodes killed and paused under callers that have only HTTP."""

from __future__ import annotations

import asyncio
import socket
import threading

import pytest

import coterie
from coterie.clients.settings import Settings, settings
from coterie.nodes.gateway import cluster as gateway_cluster

from support.clusters import new_cluster
from support.http_client import Reply, get_lock, http_request, take
from support.own_gateway import at_own_gateway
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


def test_the_first_count_waits_for_slow_names_and_asks_unlisted_members(whole, monkeypatch):
    def slowly(host, *arguments, **options):
        resolved.wait()
        return resolve("127.0.0.1", *arguments, **options)

    async def first_count(*endpoints):
        resolved.clear()
        asyncio.get_running_loop().call_later(3 * gateway_cluster.PROBE_S, resolved.set)
        cluster = gateway_cluster.Cluster(endpoints, "test")
        try:
            return await cluster.responding()
        finally:
            resolved.set()
            await cluster.close()

    resolved = threading.Event()
    assert asyncio.run(first_count(whole.endpoints[0])) == 3
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", slowly)
    assert asyncio.run(first_count(whole.endpoints[0].replace("127.0.0.1", "slow.test"))) == 3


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
        found = get_lock(whole.http[0], "nobody")  # this gateway has the usual timeout
        assert found["holders"] == found["waiters"] == []

    healthy(whole)
    monkeypatch.setattr(gateway_cluster, "settings", impatient)
    for index in (1, 2):
        whole.pause(index)
    until(lambda: health(whole.http[0]).status == 503, "the lost quorum is told")
    at_own_gateway(whole.endpoints, test)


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
    with new_cluster(1, env=node.env) as cluster:
        assert http_request(cluster.http[0], "GET", "/cache/a/k").status == 404
    assert threads.read_text().split() == ["False"]
