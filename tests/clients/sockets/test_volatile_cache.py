"""Volatile caches, settings and memory limits on real nodes."""

import pytest

import coterie
from coterie.protocols.mesi.home.volatile import LOST_WITH_HOME
from coterie.protocols.placement.ring import partition_of

from support.clusters import new_cluster

LIMIT = 16 << 20


@pytest.fixture(scope="module")
def node():
    with new_cluster(1, env={"COTERIE_CACHE_MEMORY_BYTES": str(LIMIT)}) as cluster:
        yield cluster


@pytest.fixture
def c(node):
    with node.client(timeout=30) as client:
        yield client
        for info in client.caches():
            client.cache(info.name).clear()


@pytest.mark.slow
def test_a_lost_set_never_returns_version_0(c, monkeypatch):
    async def lose_once(*_):
        monkeypatch.undo()
        return LOST_WITH_HOME

    monkeypatch.setattr(c._channel, "request", lose_once)
    with pytest.raises(coterie.Indeterminate, match="became durable"):
        c.cache("was-volatile").set("k", b"v")


@pytest.mark.slow
def test_a_new_home_has_no_values_and_higher_versions():
    with new_cluster(3) as cluster, cluster.client(timeout=30) as c:
        cache = c.cache("v", durable=False)
        a, b = [k for k in map(str, range(200)) if partition_of(f"v/{k}", 12) == 1][:2]
        cache[a] = b"old"
        version = max(cache.set(b, b"old") for _ in range(50))
        home = cluster.leader(1)
        cluster.pause(home)  # it may or may not have applied the next write
        lost = cache.set(b, b"new")
        assert lost > version
        assert cache.get_many([a, b]) == {}
        cluster.resume(home)
        cache[a] = b"old"
        cluster.kill(cluster.leader(1))
        cluster.leader(1)  # by now the client has seen the connection close
        assert cache.set(b, b"new") > lost
        assert cache.get_many([a, b]) == {b: b"new"}
