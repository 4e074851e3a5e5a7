"""Runaway writers against a node with the default limits, under a cap on its memory."""

import itertools
import json
import os
import resource
import subprocess
import urllib.error
import urllib.request

import pytest

import coterie
from coterie.nodes.admin.status import collect

from support.clusters import new_cluster
from support.processes import until

pytestmark = pytest.mark.slow

MIB = 1 << 20
QUEUES = [f"jobs-{number}" for number in range(24)]

_open = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
_queues = itertools.cycle(QUEUES)


def write_keys(cluster, client):
    """Return whether the batch was stored."""
    try:
        client.cache("runaway").set_many({os.urandom(8).hex(): bytes(20_000) for _ in range(100)})
    except coterie.Full:
        return False
    return True


def write_jobs(cluster, client):
    """Groups and dedup ids stay in memory. Only HTTP gives each job of a batch its own."""
    names = (os.urandom(127).hex() for _ in range(1_000))
    rows = [{"body": "x" * 100, "group": name, "dedup_id": name} for name in names]
    url = f"{cluster.http[0]}/api/queue/put?name={next(_queues)}"
    body, headers = json.dumps({"messages": rows}).encode(), {"Content-Type": "application/json"}
    try:
        _open(urllib.request.Request(url, body, headers), timeout=60).close()
    except urllib.error.HTTPError as error:
        with error:
            assert b'"Full"' in error.read()
        return False
    return True


def stored_bytes(cluster):
    report = collect(cluster.endpoints).nodes[0][2]
    return report.mesi.memory.durable_bytes + report.queue.memory_bytes


def fill(cluster, writers, cap):
    with cluster.client() as client:
        while sum(write(cluster, client) for write in writers):
            pass
        assert stored_bytes(cluster) > cap // 3, "refused far from the cap"
        client.cache("logins")["k"] = b"v"
        client.queue("mail").put(b"hello", block=False)


@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("kind", ["keys", "jobs", "both"])
@pytest.mark.parametrize("cap_mib", [384, 512, 1024])
def test_runaway_writers_get_full_and_the_node_restarts_and_refills(monkeypatch, cap_mib, kind):
    cap = cap_mib * MIB
    writers = {"keys": [write_keys], "jobs": [write_jobs], "both": [write_jobs, write_keys]}[kind]

    class Capped(subprocess.Popen):
        def __init__(self, *args, **options):
            super().__init__(*args, **options)
            resource.prlimit(self.pid, resource.RLIMIT_DATA, (cap, cap))

    monkeypatch.setattr(subprocess, "Popen", Capped)
    with new_cluster(1) as cluster:
        fill(cluster, writers, cap)
        cluster.kill(0)
        cluster.restart(0)
        until(lambda: collect(cluster.endpoints).available, "the node has loaded its data", 300)
        with cluster.client() as client:
            assert client.cache("logins")["k"] == b"v"
        fill(cluster, writers, cap)
        with cluster.client() as client:
            client.cache("runaway").clear()
            for name in QUEUES:
                client.queue(name).delete()
        until(lambda: stored_bytes(cluster) < 8 * MIB, "the data is freed", 60)
        fill(cluster, writers, cap)
