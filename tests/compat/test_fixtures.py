"""Today's code opens what each release wrote."""

import contextlib
import json
import lzma
import subprocess
import urllib.error
import urllib.request
import zlib

import msgspec
import pytest

import coterie
from coterie.nodes.admin.status import collect, to_json
from coterie.nodes.engine.assembly import replicas_of
from coterie.protocols.records import COMMANDS, Entry
from coterie.protocols.registry import builtin
from coterie.protocols.versions import CLUSTER, CLUSTER_VERSION

from support.clusters import new_cluster
from support.http_client import http_request
from support.keyed_requests import keyed_incr
from support.mixed_nodes import Nodes
from support.ports import find_free, free_base
from support.processes import until
from support.redis_server import NEEDED, redis_server
from support.releases import (
    BODY_FILES_SINCE,
    FIXTURES,
    NODE_KEYS_SINCE,
    PREVIOUS,
    RELEASES,
    USER_UPDATES_SINCE,
    Installation,
)


def releases_since(version):
    """For tests that start processes. Only the previous release can be a quick test."""
    releases = [
        pytest.param(one, marks=pytest.mark.slow if one != PREVIOUS else ())
        for one in RELEASES
        if RELEASES[one] >= version
    ]
    return pytest.mark.parametrize("release", releases)


WITH_USERS = releases_since(2)


def load(release, name):
    packed = (FIXTURES / release / f"{name}.msgpack.xz").read_bytes()
    return msgspec.msgpack.decode(lzma.decompress(packed))


def extract(release, name, directory):
    """Unpack a cluster's directory and move its node to free ports."""
    directory.mkdir()
    archive = FIXTURES / release / f"{name}.tar.xz"
    subprocess.run(["tar", "-xmf", archive, "-C", directory], check=True)
    plan = json.loads((directory / "cluster.json").read_text())
    plan["nodes"][0][1:] = find_free(4)
    (directory / "cluster.json").write_text(json.dumps(plan))
    return directory


@pytest.fixture(params=RELEASES)
def release(request):
    return request.param


@pytest.fixture
def today(release, tmp_path):
    installation = Installation(tmp_path / "today")
    installation.rewind_clock(release)
    installation.env["COTERIE_FINISH_UPGRADE"] = "yes"
    return installation


@pytest.mark.slow
@releases_since(1)
def test_data_directory_opens_with_all_data(today, release, tmp_path):
    data = extract(release, "embedded", tmp_path / "data")
    assert len(list(data.glob("node1/snapshots/*.snapshot"))) > 2
    assert any(data.glob("node1/bodies/*.bodies")) == (RELEASES[release] >= BODY_FILES_SINCE)
    with new_cluster(1, data_dir=data, env=today.env) as cluster:
        today.application("check", cluster.endpoints, release)
        assert to_json(collect(cluster.endpoints))["cluster_version"] == CLUSTER_VERSION


@pytest.mark.slow
def test_data_directory_is_recovered_with_all_data(today, release, tmp_path):
    old, data = extract(release, "embedded", tmp_path / "old"), tmp_path / "data"
    options = ["--data", data, "--nodes", 1, "--port", free_base()]
    today.run("-m", "coterie", "recover", old, *options)
    with new_cluster(1, data_dir=data, env=today.env) as cluster:
        today.application("check", cluster.endpoints, release)


@pytest.mark.slow
@releases_since(1)
def test_recover_names_the_values_left_in_redis(today, release, tmp_path):
    old = extract(release, "redis", tmp_path / "old")
    cluster = json.loads((old / "node1/node.json").read_text())["cluster"]
    output = today.run("-m", "coterie", "recover", old, "--data", tmp_path / "data")
    assert f"coterie:{cluster}:*" in output and "--store URL" in output


@pytest.mark.slow
def test_backup_restores_with_all_data(today, release, tmp_path):
    data, port = tmp_path / "data", free_base()
    options = ["--data", data, "--nodes", 1, "--port", port]
    today.run("-m", "coterie", "snapshot", "restore", FIXTURES / release / "backup", *options)
    with new_cluster(1, data_dir=data, env=today.env) as cluster:
        today.application("check", cluster.endpoints, release)


@pytest.mark.slow
@NEEDED
def test_redis_layout_opens_with_all_data(today, release, tmp_path):
    data = extract(release, "redis", tmp_path / "data")
    with redis_server() as server:
        dump = load(release, "redis")
        ttls_ms = {key: ttl_ms for key, _, ttl_ms in dump}
        for key, value, ttl_ms in dump:
            if b"}:x:" in key:
                # The values' TTLs start again, so their index of deadlines must too.
                now_ms = server.client.time()[0] * 1000
                values = key.replace(b"}:x:", b"}:v:") + b"\0"
                server.client.zadd(key, {name: now_ms + ttls_ms[values + name] for name in value})
            elif isinstance(value, dict):
                server.client.zadd(key, value)
            elif isinstance(value, list):
                server.client.hset(key, mapping=dict(value))
            else:
                server.client.set(key, value, px=ttl_ms if ttl_ms > 0 else None)
        with new_cluster(1, data_dir=data, store=server.url, env=today.env) as cluster:
            today.application("check", cluster.endpoints, release)


@pytest.mark.slow
@WITH_USERS
@pytest.mark.parametrize("source", ["directory", pytest.param("backup", marks=pytest.mark.slow)])
def test_users_keep_their_keys_tokens_and_rules(today, release, source, tmp_path):
    old = data = extract(release, "users", tmp_path / "old")
    if source == "backup":
        data = tmp_path / "data"
        options = ["--data", data, "--nodes", 1, "--port", free_base()]
        today.run("-m", "coterie", "snapshot", "restore", old / "backup", *options)
        for name in ("node.key", "admin.key"):
            (old / name).rename(data / name)
    with new_cluster(1, data_dir=data, env=today.env, keys=True) as cluster:
        access = ("--endpoints", cluster.endpoints[0], "--keys", old / "ops.key")
        users = today.run("-m", "coterie", "user", "ls", "--json", *access)
        assert json.loads(users) == json.loads((old / "users.json").read_text())
        with cluster.client(keys=old / "web.key", timeout=30) as web:
            assert web.cache("pages")["home"] == b"<html>"
            assert web.queue("jobs").get(timeout=30).body == b"job"
            with pytest.raises(coterie.PermissionDenied):
                web.queue("mail").put(b"")
        removed = cluster.client(keys=old / "removed.key", timeout=30)
        with removed, pytest.raises(coterie.PermissionDenied):
            removed.cache("pages").get("home")
        token = {"Authorization": f"Bearer {(old / 'shop.token').read_text()}"}
        request = urllib.request.Request(f"{cluster.http[0]}/cache/pages/home", headers=token)
        with urllib.request.urlopen(request, timeout=30) as response:
            assert response.read() == b"<html>"
        request.method = "DELETE"
        with pytest.raises(urllib.error.HTTPError, match="403"):
            urllib.request.urlopen(request, timeout=30)
        if RELEASES[release] >= USER_UPDATES_SINCE:
            assert_replaced_credentials_are_refused(cluster, old)


def assert_replaced_credentials_are_refused(cluster, files):
    replaced = cluster.client(keys=files / "replaced.key", timeout=30)
    with replaced, pytest.raises(coterie.PermissionDenied):
        replaced.cache("pages").get("home")
    token = {"Authorization": f"Bearer {(files / 'replaced.token').read_text()}"}
    assert http_request(cluster.http[0], "GET", "/cache/pages/home", headers=token).status == 401


@pytest.mark.slow
@releases_since(5)
def test_scheduled_backups_go_on_in_a_released_directory(release, tmp_path):
    data = extract(release, "users", tmp_path / "old")
    (released,) = data.glob("scheduled/*.backup")
    today = Installation(tmp_path / "today")  # with the real clock, which names the backups
    with new_cluster(1, data_dir=data, env=today.env, keys=True) as cluster:
        access = ("--endpoints", cluster.endpoints[0], "--keys", data / "backup.key")
        rotate = ("snapshot", "rotate", data / "scheduled", "--keep", 1)
        today.run("-m", "coterie", *rotate, *access)
        ((_, _, report),) = collect(cluster.endpoints, cluster.keys).nodes
    (kept,) = data.glob("scheduled/*.backup")
    assert kept != released
    assert report.json["placement"]["backup_timestamp_seconds"] > 0


@pytest.mark.slow
@releases_since(NODE_KEYS_SINCE)
def test_members_keep_their_keys_and_a_removed_one_stays_revoked(today, release, tmp_path):
    archive = FIXTURES / release / "node_keys.tar.xz"
    subprocess.run(["tar", "-xmf", archive, "-C", tmp_path], check=True)
    with contextlib.closing(Nodes(tmp_path, 2)) as nodes:

        def read_as(node):
            keys = tmp_path / "cluster" / node / "node.key"
            with coterie.Client(nodes.endpoints, keys=keys, timeout=30) as client:
                return client.cache("pages")["home"]

        nodes.keys = tmp_path / "cluster" / "admin.key"
        for n in range(2):
            nodes.start(n, today)
        until(nodes.are_healthy, "the members accept each other", 60)
        assert read_as("node0") == read_as("node1") == b"<html>"
        with pytest.raises(coterie.PermissionDenied):
            read_as("node2")


@pytest.mark.slow
@releases_since(7)
def test_zones_and_idempotency_keys_stay_in_force(today, release, tmp_path):
    subprocess.run(["tar", "-xmf", FIXTURES / release / "zones.tar.xz", "-C", tmp_path], check=True)
    with contextlib.closing(Nodes(tmp_path, 3)) as nodes:
        for n, zone in enumerate("abc"):
            today.env["COTERIE_ZONE"] = zone
            nodes.start(n, today)
        until(nodes.are_healthy, "the members", 60)
        assert [keyed_incr(nodes.http_ports[1], f"visit-{n}") for n in (1, 2)] == [1, 2]
        status = today.run("-m", "coterie", "status", "--endpoints", nodes.endpoints[0])
        assert "zone a (node0): its loss is tolerated" in status


CALL_PLUGINS = """
import coterie, pytest, sys
from coterie_ratelimit import Take
from coterie_tallies import Look

with coterie.Client(sys.argv[1], timeout=30) as c:
    assert c.call("tallies", Look("home"), key="home").total == 1
    with pytest.raises(coterie.CoterieError, match="plugin enable"):
        c.call("ratelimit", Take("a", 1, 1.0, 1))
"""


@pytest.mark.slow
@releases_since(6)
@pytest.mark.parametrize("source", ["directory", "backup"])
def test_a_plugins_removal_stays_in_force(today, release, source, tmp_path):
    old = data = extract(release, "plugins", tmp_path / "old")
    if source == "backup":
        data = tmp_path / "data"
        options = ["--data", data, "--nodes", 1, "--port", free_base()]
        today.run("-m", "coterie", "snapshot", "restore", old / "backup", *options)
    with new_cluster(1, data_dir=data, env=today.env) as cluster:
        today.run("-c", CALL_PLUGINS, *cluster.endpoints)


@pytest.mark.slow
@WITH_USERS
def test_released_config_and_key_files_are_accepted(today, release, tmp_path):
    files = extract(release, "users", tmp_path / "old") / "init"
    today.run("-m", "coterie", "config", "check", files / "node1/coterie.toml")
    before = (files / "node1/node.key").read_text()
    today.run("-m", "coterie", "keys", "rotate", "prepare", files)
    (secret,) = (line for line in before.splitlines() if line.startswith("secret"))
    after = (files / "node1/node.key").read_text()
    assert secret in after and "next_secret" in after


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "plugin"), [(one, plugin) for one in RELEASES for plugin in load(one, "logs")]
)
def test_released_log_entries_give_the_same_state(release, plugin):
    """Replicas compare digests, so one differing byte stops a node during a rolling upgrade."""
    for group, rows in load(release, "logs")[plugin]:
        replica = replicas_of(builtin(external=plugin == "mesi external")).make(group)
        replica.set_versions(((CLUSTER, RELEASES[release]),))
        for index, (payload, expected, checksum) in enumerate(rows, 1):
            commands = replica.codec.decode(payload)
            assert replica.codec.encode(commands) == payload
            results = replica.apply(Entry(index, 1, index, COMMANDS, payload))
            state = zlib.crc32(b"".join(replica.snapshot(1, 0, b"")))
            assert state == checksum, f"{commands} gave {results}; the release gave {expected}"
