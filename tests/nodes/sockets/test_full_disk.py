"""Real nodes outlast a disk that takes no more writes."""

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
    with new_cluster(3) as cluster, cluster.client(timeout=30) as client:
        jobs = client.queue("jobs")
        jobs.put(bytes(200_000))
        await_health(cluster, "healthy")
        limit_files(cluster, 100_000)
        with cluster.client(timeout=2) as late:
            with pytest.raises(coterie.CoterieError, match="disk full on node"):
                late.cache("c")["key"] = b"value"
            await_health(cluster, "disk full")
            lock = late.lock("a", timeout=1)
            with pytest.raises(coterie.CoterieError, match="disk full on node"), lock:
                pass
            reply = http_request(cluster.http[0], "POST", "/lock/a", {"timeout": 1})
            assert "disk full on node" in reply.json["message"]
            limit_files(cluster, resource.RLIM_INFINITY)
            await_health(cluster, "healthy")
        jobs.put(b"after")
        assert [jobs.get(timeout=30).body for _ in range(2)] == [bytes(200_000), b"after"]
        assert len(list(cluster.data_dir.glob("*/log/reserve"))) == 3
