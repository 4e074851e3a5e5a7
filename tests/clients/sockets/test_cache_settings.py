"""Declaring a cache's settings on real nodes, with a write that races with the declaration."""

import pytest
from click.testing import CliRunner

import coterie
from coterie.__main__ import cli
from coterie.clients.cache import settings
from coterie.clients.core.core import Call
from coterie.protocols.mesi.messages import GetSettings, Set, Settings, Size

from support.clusters import new_cluster
from support.processes import until

pytestmark = pytest.mark.slow

KEYS = {f"k{n}": b"v" for n in range(100)}


@pytest.fixture
def racing_write(monkeypatch):
    """A key arrives in partition 5 just after the client has found the cache empty."""
    broadcast = settings.broadcast

    async def then_write(channel, operation):
        results = await broadcast(channel, operation)
        if type(operation) is Size:
            await channel.request(Call("mesi", Set(operation.cache, "late", b"v"), group=5), True)
        return results

    monkeypatch.setattr(settings, "broadcast", then_write)


def test_a_refused_cache_stays_durable(racing_write):
    with new_cluster(1) as cluster, cluster.client(timeout=30) as c:
        for _ in range(2):
            with pytest.raises(coterie.SettingsDiffer, match="durable keys"):
                c.cache("c", durable=False).get("k")
        c.cache("c").set_many(KEYS)
        cluster.restart(0)
        assert c.cache("c", durable=True).get_many(KEYS) == KEYS


def test_settings_that_a_reader_could_not_store_are_not_remembered(tmp_path):
    with new_cluster(1, keys=True) as cluster, cluster.client(timeout=30) as admin:

        def user(*arguments):
            env = {"COTERIE_KEYS": cluster.keys, "COTERIE_ENDPOINTS": cluster.endpoints[0]}
            done = CliRunner().invoke(cli, ["user", *arguments], env=env)
            assert done.exit_code == 0, done.output

        def differs():
            try:
                return c.cache("other", durable=True).get("k")
            except coterie.SettingsDiffer:
                return True

        user("add", "web", "--allow", "cache:*:read", "--out", str(tmp_path / "web.key"))
        with cluster.client(timeout=30, keys=tmp_path / "web.key") as c:
            assert not differs()
            admin.cache("other", durable=False).get("k")
            until(differs, "the reader compares the settings again")
            assert c.cache("pages", durable=False).get("k") is None
            user("grant", "web", "--allow", "cache:pages:write")
            c.cache("pages", durable=False)["k"] = b"v"
        assert [(one.name, one.durable) for one in admin.caches(after="other")] == [
            ("pages", False)
        ]


def test_a_declaration_waits_until_every_partition_has_the_settings(monkeypatch):
    broadcast, lagging = settings.broadcast, iter(range(3))

    async def with_a_lagging_partition(channel, operation):
        results = await broadcast(channel, operation)
        if type(operation) is GetSettings and next(lagging, None) is not None:
            results[-1] = Settings()
        return results

    monkeypatch.setattr(settings, "broadcast", with_a_lagging_partition)
    with new_cluster(1) as cluster, cluster.client(timeout=30) as c:
        assert c.cache("c", durable=True).set("k", b"v")
