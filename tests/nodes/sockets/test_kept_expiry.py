"""Writes that name a version, before an upgrade to cluster version 10 is finished."""

import pytest

import coterie

from support.clusters import new_cluster
from support.http_client import http_request
from support.releases import Installation


@pytest.mark.slow
def test_at_version_9_a_client_names_the_step_and_http_still_writes(tmp_path):
    installation = Installation(tmp_path / "version-9")
    installation.customize("import coterie.protocols.records as r; r.CLUSTER_VERSION = 9")
    with new_cluster(1, env=installation.env) as cluster, cluster.client(timeout=30) as client:
        cache = client.cache("c")
        version = cache.cas("k", b"1", 0)
        with pytest.raises(coterie.Unsupported, match="upgrade finish"):
            cache.cas("k", b"2", version)
        version = cache.cas("k", b"2", version, ttl=600)
        headers = {"If-Match": f'"{version}"'}
        reply = http_request(cluster.http[0], "PUT", "/cache/c/k", b"3", headers=headers)
        assert reply.status == 200 and cache["k"] == b"3"
