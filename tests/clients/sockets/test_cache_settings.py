"""Declaring a cache's settings on real nodes, with a write that races with the declaration."""

import asyncio

import pytest
from click.testing import CliRunner

import coterie
from coterie.__main__ import cli
from coterie.clients.cache import settings
from coterie.clients.core.core import Call
from coterie.protocols.mesi.messages import Configure, Set, Size

from support.clusters import new_cluster
from support.processes import until
from support.releases import Installation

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


def version_2(tmp_path):
    installation = Installation(tmp_path / "version-2")
    installation.customize("import coterie.protocols.records as r; r.CLUSTER_VERSION = 2")
    return new_cluster(1, data_dir=tmp_path / "data", env=installation.env)


async def declare_in_partition_1(cluster):
    """As a client does that is interrupted."""
    async with cluster.async_client(timeout=30) as c:
        await c.cache("c").ask(Call("mesi", Configure("c", False, 0, 12), group=1))


def test_a_refused_cache_stays_durable(racing_write):
    with new_cluster(1) as cluster, cluster.client(timeout=30) as c:
        for _ in range(2):
            with pytest.raises(coterie.SettingsDiffer, match="durable keys"):
                c.cache("c", durable=False).get("k")
        c.cache("c").set_many(KEYS)
        cluster.restart(0)
        assert c.cache("c", durable=True).get_many(KEYS) == KEYS


def test_at_version_2_a_racing_write_is_kept_and_the_split_reported(tmp_path, racing_write):
    with version_2(tmp_path) as cluster, cluster.client(timeout=30) as c:
        with pytest.raises(coterie.SettingsDiffer, match="different partitions"):
            c.cache("c", durable=False).get("k")
        cluster.restart(0)
        assert list(c.cache("c")) == ["late"]


def test_at_version_2_keys_from_a_faster_declaration_are_no_split(tmp_path, monkeypatch):
    broadcast = settings.broadcast

    async def after_the_other_client(channel, operation):
        if type(operation) is Size:
            await broadcast(channel, Configure("c", False, 0, 12))
            await channel.request(Call("mesi", Set("c", "k", b"v"), group=5), True)
        return await broadcast(channel, operation)

    with version_2(tmp_path) as cluster, cluster.client(timeout=30) as c:
        asyncio.run(declare_in_partition_1(cluster))
        monkeypatch.setattr(settings, "broadcast", after_the_other_client)
        assert c.cache("c", durable=False).get("absent") is None
        assert list(c.cache("c")) == ["k"]


def test_a_split_cache_is_reported_at_version_2_and_repaired_by_the_upgrade(tmp_path):
    with version_2(tmp_path) as cluster, cluster.client(timeout=30) as c:
        asyncio.run(declare_in_partition_1(cluster))
        c.cache("c").set_many(KEYS)
        with pytest.raises(coterie.SettingsDiffer, match="different partitions"):
            c.cache("c", durable=False).get("k")
        with pytest.raises(coterie.SettingsDiffer, match="durable=False"):
            c.cache("c", durable=True).get("k")
    env = Installation(tmp_path / "version-3").env
    upgraded = new_cluster(1, data_dir=tmp_path / "data", env=env)
    with upgraded as cluster, cluster.client(timeout=30) as c:
        until(lambda: c.caches()[0].durable, "the repair")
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
