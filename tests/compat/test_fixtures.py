"""Today's code opens what the released version wrote and keeps its public surface."""

import json
import lzma
import subprocess
import zlib

import msgspec
import pytest

import coterie
from coterie.bus.bundle import bundle, unbundle
from coterie.bus.frame import HEADER_BYTES, Kind
from coterie.nodes.engine.assembly import bus_codec, replicas_of
from coterie.nodes.ports import find_free
from coterie.protocols.records import COMMANDS, Entry
from coterie.protocols.registry import builtin

from support.processes import free_base
from support.redis_server import NEEDED, redis_server
from support.releases import FIXTURES, PROGRAMS, Installation


def load(name):
    return msgspec.msgpack.decode(lzma.decompress((FIXTURES / f"{name}.msgpack.xz").read_bytes()))


def extract(name, directory):
    """Unpack a cluster's directory and move its node to free ports."""
    directory.mkdir()
    subprocess.run(["tar", "-xmf", FIXTURES / f"{name}.tar.xz", "-C", directory], check=True)
    plan = json.loads((directory / "cluster.json").read_text())
    plan["nodes"][0][1:] = find_free(4)
    (directory / "cluster.json").write_text(json.dumps(plan))
    return directory


@pytest.fixture
def today(tmp_path):
    return Installation(tmp_path / "today")


def test_data_directory_opens_with_all_data(today, tmp_path):
    data = extract("embedded", tmp_path / "data")
    assert len(list(data.glob("node1/snapshots/*.snapshot"))) > 2
    with coterie.LocalCluster(1, data_dir=data, env=today.env) as cluster:
        today.application("check", cluster.endpoints)


@pytest.mark.slow
def test_data_directory_is_recovered_with_all_data(today, tmp_path):
    old, data = extract("embedded", tmp_path / "old"), tmp_path / "data"
    options = ["--data", data, "--nodes", 1, "--port", free_base()]
    today.run("-m", "coterie", "recover", old, *options)
    with coterie.LocalCluster(1, data_dir=data, env=today.env) as cluster:
        today.application("check", cluster.endpoints)


def test_recover_names_the_values_left_in_redis(today, tmp_path):
    old = extract("redis", tmp_path / "old")
    cluster = json.loads((old / "node1/node.json").read_text())["cluster"]
    output = today.run("-m", "coterie", "recover", old, "--data", tmp_path / "data")
    assert f"coterie:{cluster}:*" in output and "--store URL" in output


def test_backup_restores_with_all_data(today, tmp_path):
    data, port = tmp_path / "data", free_base()
    options = ["--data", data, "--nodes", 1, "--port", port]
    today.run("-m", "coterie", "snapshot", "restore", FIXTURES / "backup", *options)
    with coterie.LocalCluster(1, data_dir=data, env=today.env) as cluster:
        today.application("check", cluster.endpoints)


@NEEDED
def test_redis_layout_opens_with_all_data(today, tmp_path):
    data = extract("redis", tmp_path / "data")
    with redis_server() as server:
        for key, value, ttl_ms in load("redis"):
            if isinstance(value, dict):
                server.ask.zadd(key, value)
            else:
                server.ask.set(key, value, px=ttl_ms if ttl_ms > 0 else None)
        with coterie.LocalCluster(1, data_dir=data, store=server.url, env=today.env) as cluster:
            today.application("check", cluster.endpoints)


def extends(new, old):
    """True if `new` equals `old` apart from items appended to its arrays."""
    if isinstance(old, list):
        return len(new) >= len(old) and all(map(extends, new, old))
    return new == old


def test_every_message_type_keeps_its_encoding():
    codec = bus_codec(builtin())
    for plugin, name, fields, frame in load("frames")["frames"]:
        found, cluster, envelope = codec.decode(frame, 7, list(Kind))
        values = msgspec.structs.astuple(envelope)
        (message,) = envelope.operations if frame[3] == Kind.ASK else values[-1]
        assert (found, type(message).__name__) == (plugin, name)
        assert extends(message.__struct_fields__, fields), name
        if frame[3] == Kind.ASK:  # released nodes reject requests with unknown fields
            assert codec.encode_ask(plugin, cluster, *values) == [frame], name
        else:
            encoded = msgspec.msgpack.decode(msgspec.msgpack.encode(envelope))
            assert extends(encoded, msgspec.msgpack.decode(frame[HEADER_BYTES:])), name


def test_bundles_keep_their_encoding():
    fixture = load("frames")
    frames = [row[-1] for row in fixture["frames"][:3]]
    assert unbundle(fixture["bundle"]) == frames
    assert bundle(frames) == fixture["bundle"]


@pytest.mark.parametrize(
    "plugin", ["session", "lock", "coordination", "placement", "queue", "mesi"]
)
def test_released_log_entries_give_the_same_state(plugin):
    """Replicas compare digests, so one differing byte stops a node during a rolling upgrade."""
    for group, rows in load("logs")[plugin]:
        replica = replicas_of(builtin()).make(group)
        replica.set_versions(())  # cluster version 1
        for index, (payload, expected, checksum) in enumerate(rows, 1):
            commands = replica.codec.decode(payload)
            assert replica.codec.encode(commands) == payload
            results = replica.apply(Entry(index, 1, index, COMMANDS, payload))
            state = zlib.crc32(b"".join(replica.snapshot(1, 0, b"")))
            assert state == checksum, f"{commands} gave {results}; the release gave {expected}"


def test_released_names_signatures_flags_routes_and_metrics_remain(today):
    with coterie.LocalCluster(1) as cluster:
        present = set(today.run(PROGRAMS / "surface.py", cluster.http[0]).splitlines())
    released = (FIXTURES / "surface.txt").read_text().splitlines()
    missing = [fact for fact in released if fact not in present]
    assert not missing, "\n".join(missing)


def test_documented_module_commands_remain(today):
    assert "Usage" in today.run("-m", "coterie.bench.fuzz", "--help")
