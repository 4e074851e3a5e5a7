"""Real nodes outlast a limit that `df` does not show, such as a quota.

test_small_disks.py fills real file systems.
"""

import resource

import pytest

import coterie

from support.clusters import new_cluster
from support.http_client import http_request
from support.processes import until


def await_health(cluster, status):
    def reached():
        return all(
            http_request(url, "GET", "/health").json["status"] == status for url in cluster.http
        )

    until(reached, f"every node reports {status}")


def limit_files(cluster, size):
    for node in range(3):
        resource.prlimit(cluster.pid(node), resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(resource, "prlimit"), reason="needs prlimit (Linux)")
def test_callers_get_disk_full_and_the_nodes_resume():
    text = "disk full on node1, node2, node3; free some space there"
    with new_cluster(3) as cluster, cluster.client() as client:
        jobs = client.queue("jobs")
        jobs.put(bytes(200_000))
        await_health(cluster, "healthy")
        limit_files(cluster, 100_000)
        with pytest.raises(coterie.CoterieError, match="disk full on node"):
            client.cache("c")["key"] = b"value"
        await_health(cluster, "disk full")
        with pytest.raises(coterie.CoterieError, match=text), client.lock("a", timeout=1):
            pass
        reply = http_request(cluster.http[0], "POST", "/lock/a", {"timeout": 1})
        assert text in reply.json["message"]
        limit_files(cluster, resource.RLIM_INFINITY)
        await_health(cluster, "healthy")
        jobs.put(b"after")
        assert [jobs.get(timeout=5).body for _ in range(2)] == [bytes(200_000), b"after"]
        assert len(list(cluster.data_dir.glob("*/log/reserve"))) == 3
