"""Writes the fixtures of a new release with its own code: `write_fixtures.py COMMIT`.

Needs git history, redis-server, and root for a tmpfs. The fixtures stand for users' data, so a
failing test is never a reason to write them again.
"""

import contextlib
import json
import lzma
import os
import random
import sys
import tarfile
import tempfile
import zlib
from datetime import UTC, datetime
from pathlib import Path

import msgspec
from msgspec import inspect
from redis import Redis

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from support import full_disks, mixed_backlog
from support.keyed_requests import keyed_incr
from support.mixed_nodes import Nodes
from support.processes import until
from support.releases import FIXTURES, PROGRAMS, Installation, export_release

RELEASE = sys.argv[1]
OUT = FIXTURES / RELEASE


def save(name, value):
    (OUT / f"{name}.msgpack.xz").write_bytes(lzma.compress(msgspec.msgpack.encode(value)))


def archive(name, directory):
    def anonymous(member):
        skipped = member.name.endswith((".log", "lock", "reserve", "boot", ".pid"))
        member.uid = member.gid = member.mtime = 0
        member.uname = member.gname = ""
        return None if skipped else member

    with tarfile.open(OUT / f"{name}.tar.xz", "w:xz") as tar:
        tar.add(directory, ".", filter=anonymous)


def wait_for_body_files(node):
    def compacted():
        files = [path.read_bytes() for path in node.glob("bodies/*.bodies")]
        return any(b"<sparse 19>" in file and b"<sparse 0>" not in file for file in files)

    mixed_backlog.wait_until_on_disk(node)
    until(compacted, "a compacted body file")


def write_stored(work, url):
    import coterie

    old = Installation(work / "nodes", work / "source")
    old.configure_raft(snapshot_operations=30)
    old.env |= mixed_backlog.SMALL_MEMORY
    with coterie.LocalCluster(1, data_dir=work / "embedded", env=old.env) as cluster:
        surface = old.run(PROGRAMS / "surface.py", cluster.http[0])
        (OUT / "surface.txt").write_text(surface)
        old.application("write", cluster.endpoints, RELEASE)
        wait_for_body_files(work / "embedded" / "node1")
        command = ["snapshot", "save", OUT / "backup", "--endpoints", cluster.endpoints[0]]
        old.run("-m", "coterie", *command)
        cluster.kill(0)
    archive("embedded", work / "embedded")
    with coterie.LocalCluster(1, data_dir=work / "r", store=url, env=old.env) as cluster:
        old.application("write", cluster.endpoints, RELEASE)
    archive("redis", work / "r")
    redis = Redis.from_url(url)
    save("redis", [(key, redis_value(redis, key), redis.pttl(key)) for key in sorted(redis.keys())])


def redis_value(redis, key):
    """A sorted set as a dict, a hash as a list of pairs, and a string as bytes."""
    match redis.type(key):
        case b"zset":
            return dict(redis.zrange(key, 0, -1, withscores=True))
        case b"hash":
            return sorted(redis.hgetall(key).items())
    return redis.get(key)


def write_users(work):
    """A cluster with keys, its users' credentials and its backup. The keys protect nothing else."""
    import coterie

    old, data = Installation(work / "secure", work / "source"), work / "users"
    old.configure_raft(snapshot_operations=3)
    with coterie.LocalCluster(1, data_dir=data, env=old.env, keys=True) as cluster:

        def command(*arguments):
            access = ("--endpoints", cluster.endpoints[0], "--keys", cluster.keys)
            return old.run("-m", "coterie", *arguments, *access)

        for name in ("web", "removed"):
            rule = "cache:pages:write"
            command("user", "add", name, "--allow", rule, "--out", data / f"{name}.key")
        command("user", "add", "ops", "--admin", "--out", data / "ops.key")
        shop = command("user", "add", "shop", "--allow", "cache:p*:read", "--token", "--json")
        (data / "shop.token").write_text(json.loads(shop)["token"])
        command("user", "grant", "web", "--allow", "queue:jobs*:write")
        command("user", "remove", "removed")
        command("user", "add", "backup", "--allow=backup:*:read", "--out", data / "backup.key")
        command("user", "grant", "web", "--allow", "queue:mail:write")
        command("user", "revoke", "web", "queue:mail:write")
        (data / "web.key").rename(data / "replaced.key")
        command("user", "rotate", "web", "--out", data / "web.key")
        (data / "shop.token").rename(data / "replaced.token")
        shop = command("user", "rotate", "shop", "--token", "--json")
        (data / "shop.token").write_text(json.loads(shop)["token"])
        with cluster.client(keys=data / "web.key") as web:
            web.cache("pages")["home"] = b"<html>"
            web.queue("jobs").put(b"job")
        (data / "users.json").write_text(command("user", "ls", "--json"))
        command("snapshot", "save", data / "backup")
        (data / "scheduled").mkdir(0o700)
        command("snapshot", "rotate", data / "scheduled", "--keep", 1)
        peers = "node1=127.0.0.1:7001,node2=127.0.0.1:7002,node3=127.0.0.1:7003"
        old.run("-m", "coterie", "init", "--peers", peers, "--out", data / "init")
        cluster.kill(0)
    archive("users", data)


def write_node_keys(work):
    """Three nodes with a key each. node2 has been removed, so its key is revoked."""
    old, data = Installation(work / "keyed", work / "source"), work / "node_keys"
    old.env["COTERIE_PARTITIONS"] = "3"
    data.mkdir()
    with contextlib.closing(Nodes(data, 3)) as nodes:

        def command(*arguments):
            return old.run("-m", "coterie", *arguments, "--keys", nodes.keys)

        nodes.create_keys(old)
        for n in (2, 1, 0):
            nodes.start(n, old)
        until(nodes.are_healthy, "bootstrap", 60)
        until(lambda: "still opens" not in command("status"), "all keys are listed", 60)
        command("cache", "set", "pages", "home", "<html>")
        command("member", "remove", "node2")
        until(lambda: "not revoked yet" not in command("status"), "the revocation", 60)
    archive("node_keys", data)


def write_zones(work):
    """Three nodes in three zones, after node3 has left by joint consensus."""
    old, data = Installation(work / "zoned", work / "source"), work / "zones"
    old.env["COTERIE_PARTITIONS"] = "3"
    data.mkdir()
    with contextlib.closing(Nodes(data, 4)) as nodes:
        for n, zone in enumerate("abca"):
            old.env["COTERIE_ZONE"] = zone
            nodes.start(n, old)
        access = ("--endpoints", nodes.endpoints[0])
        until(nodes.are_healthy, "bootstrap", 60)
        until(lambda: "zone c" in old.run("-m", "coterie", "status", *access), "the zones", 60)
        old.run("-m", "coterie", "member", "remove", "node3", *access)
        nodes.wipe(3)
        assert keyed_incr(nodes.http_ports[0], "visit-1") == 1
    archive("zones", data)


def write_plugins(work):
    """`ratelimit` is removed. `tallies` lost two counts by a removal, and has got one since."""
    from coterie_tallies import Count

    import coterie

    old, data = Installation(work / "plugged", work / "source"), work / "plugins"
    with coterie.LocalCluster(1, data_dir=data, env=old.env, partitions=3) as cluster:

        def command(*arguments):
            old.run("-m", "coterie", *arguments, "--endpoints", cluster.endpoints[0])

        with cluster.client(timeout=30) as client:
            for _ in range(2):
                client.call("tallies", Count("home"), key="home")
            for name in ("ratelimit", "tallies"):
                command("plugin", "remove", name, "--yes")
            command("plugin", "enable", "tallies")
            client.call("tallies", Count("home"), key="home")
        command("snapshot", "save", data / "backup")
        cluster.kill(0)
    archive("plugins", data)


def write_full_disk(work):
    """One of three nodes is stopped while its disk is full. It has missed puts and acks."""
    import coterie

    old, data = Installation(work / "full", work / "source"), work / "full_disk"
    old.env |= full_disks.SETTINGS | {"COTERIE_PARTITIONS": "3"}
    with full_disks.SmallDisk(data / "node0") as disk, contextlib.closing(Nodes(data, 3)) as nodes:
        for n in (2, 1, 0):
            nodes.start(n, old)
        until(nodes.are_healthy, "bootstrap", 60)
        with coterie.Client(nodes.endpoints, timeout=10) as client:
            full_disks.put_backlogs(client, data)
            until(lambda: disk.keep_full(nodes, 0), "a full disk")
            full_disks.put_late(client)
            full_disks.consume(client, full_disks.BACKLOG, full_disks.CONSUMED)
            until(lambda: disk.keep_full(nodes, 0), "a full disk")
            for n in range(3):
                nodes.stop(n)
        disk.remove_filler()
        archive("full_disk", data)


def sample(kind, draw, numbers):
    """A random value of a type, from domains so small that operations collide."""

    def of(inner):
        return sample(inner, draw, numbers)

    match kind:
        case inspect.StructType() | inspect.NamedTupleType():
            fields = [field for field in kind.fields if field.required or draw.random() < 0.5]
            return kind.cls(**{field.name: of(field.type) for field in fields})
        case inspect.UnionType():
            return of(draw.choice(kind.types))
        case inspect.TupleType():
            return tuple(map(of, kind.item_types))
        case inspect.VarTupleType() | inspect.ListType():
            return tuple(of(kind.item_type) for _ in range(draw.randint(1, 2)))
        case inspect.DictType():
            return {of(kind.key_type): of(kind.value_type)}
        case inspect.EnumType():
            return draw.choice(list(kind.cls))
        case inspect.LiteralType():
            return draw.choice(kind.values)
    domains = {
        inspect.IntType: numbers,
        inspect.FloatType: [0.5, 2.0],
        inspect.StrType: "ab",
        inspect.BytesType: [b"", b"7", b"text"],
        inspect.BoolType: [False, True],
        inspect.NoneType: [None],
    }
    return draw.choice(domains[type(kind)])


def write_frames():
    """One frame for every message type, and a bundle."""
    from coterie.bus.bundle import bundle
    from coterie.nodes.engine.assembly import bus_codec
    from coterie.protocols.raft.messages import MESSAGES
    from coterie.protocols.registry import Registry, builtin
    from coterie.protocols.traits import label_of

    codec, draw, rows = bus_codec(builtin()), random.Random(1), []
    encoders = {
        "peer": lambda plugin, m: [
            *codec.encode_peer(plugin, 7, "node1", 1, 2, m),
            codec.encode_publish(plugin, 7, "node1", 1, 2, m),
        ],
        "requests": lambda plugin, m: codec.encode_request(plugin, 7, 1, 2, 3, 4, 5, [6], m),
        "responses": lambda plugin, m: codec.encode_response(plugin, 7, 3, [6], m),
        "notifications": lambda plugin, m: codec.encode_notification(plugin, 7, m),
    }
    types_by_plugin = Registry(builtin()).types_by_plugin() | {"raft": {"peer": MESSAGES}}
    for plugin, roles in types_by_plugin.items():
        for role, kinds in roles.items():
            for kind in kinds:
                message = sample(inspect.type_info(kind), draw, range(1, 100))
                for frame in encoders[role](plugin, [message]):
                    rows.append((plugin, label_of(kind), kind.__struct_fields__, frame))
    save("frames", {"frames": rows, "bundle": bundle([row[-1] for row in rows[:3]])})


def random_log(plugin, seed, external):
    """Entries of random operations, each with its results and a checksum of the state after it."""
    from coterie.nodes.engine.assembly import replicas_of
    from coterie.protocols.mesi.messages import TALLIED, Counted, Resolve
    from coterie.protocols.mesi.validation import validate
    from coterie.protocols.placement.messages import CreatePartitions, Place
    from coterie.protocols.plugin import Cancel, Command, Failure, Internal, Operation
    from coterie.protocols.queue.admission import estimate_bytes
    from coterie.protocols.queue.messages import Put
    from coterie.protocols.records import COMMANDS, Entry, Member
    from coterie.protocols.registry import builtin
    from coterie.protocols.session.messages import OpenSession

    group, draw, rows = int(plugin.placement != "control"), random.Random(seed), []
    replica = replicas_of(builtin(external=external)).make(group)

    def apply(command):
        payload, index = replica.codec.encode([command]), len(rows) + 1
        results = replica.apply(Entry(index, 1, index, COMMANDS, payload))
        rows.append((payload, results, zlib.crc32(b"".join(replica.snapshot(1, 0, b"")))))

    if not group:
        for client in (1, 2, 3):
            apply(Command("session", client, 0, 0, 0, [-1], [OpenSession(1, 10**8)]))
    kinds = [kind for kind in plugin.messages if issubclass(kind, Operation | Internal)]
    kinds = [kind for kind in kinds if kind.__name__ != "WriteBack"]  # logged as a Set
    kinds = [kind for kind in kinds if kind.__name__ != "GiveUpBodies"]  # logged as a Compact
    kinds = [
        kind
        for kind in kinds
        if kind.__name__ not in ("FinishUpgrade", "ReportBackup", "SetPlugin")
    ]
    kinds = [inspect.type_info(kind) for kind in kinds + [Cancel] * (not group)]
    while len(rows) < 100:
        recent = range(max(0, replica.number - 5), replica.number + 1)
        operation = sample(draw.choice(kinds), draw, [0, 0, 0, 1, 1, 1, 2, 3, 10**6, *recent])
        if isinstance(operation, CreatePartitions):  # a leader proposes only consistent placements
            operation = CreatePartitions(1, (Member("a", 1, True),), (("a",),) * 3)
        if isinstance(operation, Resolve) and operation.kind == TALLIED:  # it carries a result
            counted = sample(inspect.type_info(Counted), draw, range(3))
            operation = msgspec.structs.replace(operation, returned=msgspec.msgpack.encode(counted))
        if isinstance(operation, Place) and len(set(operation.nodes)) < len(operation.nodes):
            continue
        check = (getattr(plugin, "checks", {}) | {Put: estimate_bytes}).get(type(operation))
        if check and isinstance(check(operation), Failure):
            continue
        if plugin.name == "mesi" and isinstance(operation, Operation) and validate(operation):
            continue
        client = 0 if isinstance(operation, Internal) else draw.randint(1, 3)
        session = 0 if group else client
        apply(Command(plugin.name, client, session, 0, 10**8, [len(rows)], [operation]))
    return group, rows


def write_logs():
    from coterie.protocols.plugin import Internal, Operation
    from coterie.protocols.registry import builtin

    logged = [p for p in builtin() if any(issubclass(m, Operation | Internal) for m in p.messages)]
    logs = {p.name: [random_log(p, seed, False) for seed in range(16)] for p in logged}
    (mesi,) = (plugin for plugin in builtin(external=True) if plugin.name == "mesi")
    save("logs", logs | {"mesi external": [random_log(mesi, seed, True) for seed in range(16)]})


if __name__ == "__main__":
    if len(sys.argv) > 2:  # the second stage, which imports the released coterie
        write_frames()
        write_logs()
        write_stored(Path(sys.argv[2]), sys.argv[3])
        write_users(Path(sys.argv[2]))
        write_plugins(Path(sys.argv[2]))
        write_full_disk(Path(sys.argv[2]))
        write_node_keys(Path(sys.argv[2]))
        write_zones(Path(sys.argv[2]))  # last, because its key lasts only five minutes
        (OUT / "written.txt").write_text(f"{datetime.now(UTC).isoformat(timespec='seconds')}\n")
    else:
        from support.redis_server import redis_server

        with tempfile.TemporaryDirectory() as name, redis_server() as server:
            source = Path(name) / "source"
            source.mkdir()
            assert export_release(source, RELEASE), "that commit is not in the git history"
            OUT.mkdir()
            # No timeout: a writer that is killed would leave its nodes and mounts behind.
            writer = Installation(Path(name) / "writer", source).start(
                os.path.abspath(__file__), RELEASE, name, server.url, stdout=None, stderr=None
            )
            writer.communicate()
            sys.exit(writer.returncode)
