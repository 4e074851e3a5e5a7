"""Clusters with keys, set up and changed as docs/security.md describes."""

import asyncio
import contextlib
import json
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import zmq
from click.testing import CliRunner

import coterie
from coterie.__main__ import cli
from coterie.bus.security.keys import Keys
from coterie.clients.config import key_files as keys
from coterie.clients.runtime import driver
from coterie.clients.runtime.context import SharedContext

from support.clusters import new_cluster
from support.ports import find_free
from support.processes import running, until

ADMIN = "cluster/admin.key"


def run(*arguments, code=0, **env):
    result = CliRunner().invoke(cli, list(map(str, arguments)), env=env, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def address():
    return ":".join(["127.0.0.1", *map(str, find_free(3))])


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Starts nodes in the current directory, which is a new one."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("COTERIE_ENDPOINTS", raising=False)
    with contextlib.ExitStack() as stack:
        yield lambda *flags: stack.enter_context(
            running("node", *flags, "--http-port", 0, "--log-level", "debug", cwd=tmp_path)
        )


def wait(*flags):
    run("member", "wait", "--timeout", 60, *(flags or ("--keys", ADMIN)))


def add_member(name):
    """Returns the flags with which the new node joins."""
    where, key = address(), run("keys", "add", name, "cluster").split()[-1]
    run("member", "add", name, where, "--public-key", key, "--keys", ADMIN)
    return "--name", name, "--join", keys.load(ADMIN).endpoints[0], "--bind", where


@pytest.fixture(scope="module")
def secure():
    with new_cluster(1, keys=True) as cluster:
        keys.save(cluster.data_dir / "unknown", keys.load(cluster.keys).issue("web"))
        keys.save(cluster.data_dir / "foreign", keys.new_cluster()[1])
        yield cluster


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "text"),
    [("", "requires a key"), ("unknown", "does not accept"), ("foreign", "another cluster key")],
)
def test_a_wrong_or_missing_key_is_denied(secure, file, text):
    file = file and secure.data_dir / file
    with secure.client(keys=file) as client:
        for call in (
            lambda: client.lock("a").acquire(),
            lambda: client.queue("q").put(b"x"),
            lambda: client.queue("q").get(),
            lambda: client.cache("c").get("k"),
            lambda: client.cache("c", near=10).get("k"),
            lambda: client.cache("c").clear(),
        ):
            with pytest.raises(coterie.PermissionDenied, match=text):
                call()
    for command in "status", "member ls", "queue ls":
        flags = "--endpoints", secure.endpoints[0], "--keys", file
        assert text in run(*command.split(), *flags, code=77)


@pytest.mark.slow
def test_a_denied_client_recovers_once_its_file_is_corrected(secure, tmp_path):
    file = shutil.copy(secure.data_dir / "foreign", tmp_path)

    async def main():
        async with secure.async_client(keys=file) as client:
            cache = client.cache("recovers")
            with pytest.raises(coterie.PermissionDenied):
                await cache.incr("n")
            shutil.copy(secure.keys, file)
            assert await cache.incr("n") == 1

    asyncio.run(main())


@pytest.mark.slow
def test_every_socket_of_a_client_is_encrypted(secure, monkeypatch):
    """Other clients in this process are told apart by their contexts."""
    monkeypatch.setattr(driver, "shared", SharedContext())
    connect, connected = zmq.Socket.connect, []

    def record(raw, address):
        if address.startswith("tcp:"):
            connected.append((raw.context, raw.mechanism, raw.routing_id))
        return connect(raw, address)

    monkeypatch.setattr(zmq.Socket, "connect", record)
    with secure.client() as client:
        client.cache("c", near=10).get("k")
        contexts = [client._driver.context]

        def has_direct_socket():
            client.cache("d").incr("n")
            return any(route for context, _, route in connected if context in contexts)

        until(has_direct_socket, "a direct socket")

    async def leave_open():
        client = secure.async_client(session_ttl=600)
        return client, await client.lock("left").acquire()

    client, _grant = asyncio.run(leave_open())
    contexts.append(client._driver.context)
    client._driver.closer.close_without_loop()
    asyncio.run(client.close())
    assert {mechanism for context, mechanism, _ in connected if context in contexts} == {zmq.CURVE}


@pytest.mark.slow
def test_a_local_cluster_ignores_the_keys_of_the_environment(secure, monkeypatch):
    monkeypatch.setenv("COTERIE_KEYS", secure.keys)
    with new_cluster(1) as plain, plain.client() as client:
        assert client.cache("c").incr("n") == 1
        assert "runs without keys" in run("status", "--endpoints", plain.endpoints[0], code=77)


def test_init_writes_private_folders_and_overwrites_nothing(start):
    assert "--peers" in run("init", "--peers", "node1", code=64)
    assert not list(Path().iterdir())
    run("init", "--peers", "a=one.invalid:7001,b=[::1]:7001", "--out", "cluster")
    before = {path: path.read_text() for path in Path().rglob("*.key")}
    assert [path.stat().st_mode & 0o777 for path in before] == [0o600] * 3
    assert "not empty" in run("init", "--peers", "a=one.invalid:7001", code=1)
    assert before == {path: path.read_text() for path in before}
    shutil.move("cluster/b", "moved")
    assert "moved/node.key" in run("config", "check", "moved/coterie.toml")


@pytest.mark.slow
def test_a_node_joins_and_keys_rotate_while_a_client_works(start):
    run("init", "--peers", f"node1={address()},node2={address()}", "--out", "cluster")
    shutil.copytree("cluster", "hosts")
    for name in "node1", "node2":
        start("--config", f"hosts/{name}/coterie.toml")
    wait()
    rules = "--allow", "cache:*:write", "--allow", "lock:*:write"
    run("user", "add", "web", *rules, "--out", "web.key", COTERIE_KEYS=ADMIN)
    old_node, old_admin = keys.load("cluster/node1/node.key"), keys.load(ADMIN)
    done, log = threading.Event(), Path("output")

    def work():
        with coterie.Client(keys="web.key", timeout=20) as client, client.lock("held") as grant:
            count = 0
            while not done.wait(0.02):
                count += 1
                assert client.cache("c").incr("n") == count
            assert count and not grant.lost

    def deploy(name):
        reloads = log.read_text().count("keys reloaded")
        shutil.copy(f"cluster/{name}/node.key", f"hosts/{name}")
        until(lambda: log.read_text().count("keys reloaded") > reloads, "the reload")

    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
        stack.callback(done.set)
        working = pool.submit(work)
        joins = add_member("node3")
        shutil.copytree("cluster/node3", "hosts/node3")
        start(*joins, "--keys", "hosts/node3/node.key")
        wait()
        for step in "prepare", "switch", "finish":
            run("keys", "rotate", step, "cluster", "web.key")
            run("keys", "rotate", step, "cluster", "--admin")
            for name in "node1", "node2", "node3":
                deploy(name)
            wait()
    working.result()
    new = keys.load("cluster/node1/node.key")
    for old in old_node, old_admin:
        keys.save(old.name, Keys("old", old.secret, new.cluster, endpoints=old.endpoints))
        assert "does not accept" in run("status", "--keys", old.name, code=77)
    assert "connection denied" in log.read_text()
    shown = log.read_text() + run("status", "--json", "--keys", ADMIN)
    assert not any(k.secret in shown for k in (old_node, old_admin, new, keys.load("web.key")))
    assert new.own_secret == old_node.own_secret and new.own_secret not in shown


def key_problems():
    problems = json.loads(run("status", "--json", "--keys", ADMIN))["problems"]
    return " ".join(problem["message"] for problem in problems if problem["code"] == "keys")


@pytest.mark.slow
def test_members_change_while_a_node_is_down_and_a_removed_key_opens_nothing(start):
    peers = ",".join(f"node{n}={address()}" for n in (1, 2, 3))
    run("init", "--peers", peers, "--out", "cluster")

    def start_first(name):
        return start("--config", f"cluster/{name}/coterie.toml")

    nodes = {name: start_first(name) for name in ("node1", "node2", "node3")}
    wait()

    nodes["node2"].kill()
    start(*add_member("node4"), "--keys", "cluster/node4/node.key")
    transfer = "leader", "transfer", "node4", "--keys", ADMIN
    until(lambda: not CliRunner().invoke(cli, transfer).exit_code, "node4 leads")
    nodes["node2"] = start_first("node2")
    wait()

    removed = "cluster/node3/node.key"
    with coterie.Client(keys=removed) as client:
        client.cache("c").set("k", b"kept")
        run("member", "remove", "node3", "--wait", "--timeout", 60, "--keys", ADMIN)
        assert nodes["node3"].wait(60) == 76
        with pytest.raises(coterie.PermissionDenied):
            client.cache("c").get("k")
    assert start_first("node3").wait(60) == 76
    assert "delete that folder" in run("keys", "add", "node3", "cluster", code=1)

    nodes["node1"].kill()
    nodes["node1"].wait()
    shutil.rmtree("cluster/node1/data")
    start_first("node1")
    wait()
    assert "no member's" in run("user", "ls", "--keys", removed, code=77)
    assert not key_problems()
    Path("cluster/node2/node.key").unlink()
    until(lambda: "node2 runs on the keys" in key_problems(), "the warning")
    log = Path("output").read_text().splitlines()
    assert not [line for line in log if "refused by a peer" in line and "node=node3" not in line]


@pytest.mark.slow
def test_data_moves_to_keys_and_survives_restore_and_recover(start):
    peers = f"node1={address()}"
    run("init", "--peers", peers, "--out", "cluster")
    (endpoint,) = keys.load(ADMIN).endpoints
    node = start("--peers", peers, "--data", "old")
    wait("--endpoints", endpoint)
    with coterie.Client(endpoint) as client:
        client.cache("c").set("k", b"kept")
    for data, command in (
        ("old", ()),
        ("restored/node1", ("snapshot", "restore", "backup", "--data", "restored")),
        ("recovered/node1", ("recover", "old", "--data", "recovered")),
    ):
        node.terminate()
        node.wait()
        if command:
            run(*command, "--peers", peers)
        node = start("--config", "cluster/node1/coterie.toml", "--data", data)
        wait()
        if not command:
            rule = "--allow", "cache:c:read"
            run("user", "add", "web", *rule, "--out", "web.key", "--keys", ADMIN)
            run("snapshot", "save", "backup", "--keys", ADMIN)
        with coterie.Client(keys="web.key") as client:
            assert client.cache("c").get("k") == b"kept"
        run("status", "--endpoints", endpoint, code=77)
        until(lambda: not key_problems(), "the node's key is listed")


@pytest.mark.slow
def test_a_script_that_gives_every_node_the_same_file_still_works(start):
    peers = f"node1={address()},node2={address()}"
    run("init", "--peers", peers, "--out", "cluster")
    same = "--keys", "cluster/node1/node.key"
    for name in "node1", "node2":
        start("--name", name, "--peers", peers, *same)
    wait()
    start("--name", "node3", "--join", keys.load(ADMIN).endpoints[0], "--bind", address(), *same)
    until(lambda: "node3 has a copy of node1's" in key_problems(), "the warning")
    wait()
    assert "still opens" not in key_problems()


@pytest.mark.slow
def test_the_first_node_of_a_grown_cluster_creates_no_second_one_on_a_new_disk(start):
    run("init", "--peers", (own := f"node1={address()}"), "--out", "cluster")
    flags = "--config", "cluster/node1/coterie.toml", "--data", "disk"
    node1 = start(*flags)
    wait()
    for name in "node2", "node3":
        joining = add_member(name)
        start(*joining, "--keys", f"cluster/{name}/node.key")
        wait()
    with coterie.Client(keys=ADMIN) as client:
        client.queue("jobs").put(b"before")
    node1.kill()
    node1.wait()
    shutil.rmtree("disk")

    node1 = start(*flags)
    until(lambda: "as its --peers" in Path("output").read_text(), "the advice")
    node1.kill()
    node1.wait()
    start(*flags, "--peers", f"{own},node3={joining[-1]}")
    wait()
    with coterie.Client(keys=ADMIN) as client:
        assert client.queue("jobs").get(timeout=10).body == b"before"


@pytest.mark.slow
def test_a_script_that_adds_a_node_without_a_key_still_works(start):
    peers = f"node1={address()}"
    run("init", "--peers", peers, "--out", "cluster")
    start("--config", "cluster/node1/coterie.toml")
    wait()
    node1, copy = keys.load("cluster/node1/node.key"), ("--keys", "cluster/node1/node.key")
    keys.save("shared.key", Keys("old", node1.secret, node1.cluster, endpoints=node1.endpoints))

    where = address()  # As on Kubernetes, it starts first and has no --join.
    node2 = start("--name", "node2", "--peers", f"{peers},node2={where}", *copy)
    run("member", "add", "node2", where, "--wait", "--timeout", 60, *copy)

    where = address()
    run("member", "add", "node3", where, "--keys", ADMIN)
    run("user", "ls", "--keys", "shared.key", code=77)
    start("--name", "node3", "--join", node1.endpoints[0], "--bind", where, *copy)
    wait()

    where, key = address(), run("keys", "add", "node4", "cluster").split()[-1]
    run("member", "add", "node4", where, "--keys", ADMIN)  # The key was forgotten.
    start(
        "--name", "node4", "--peers", f"{peers},node4={where}", "--keys", "cluster/node4/node.key"
    )
    until(lambda: f"--public-key '{key}'" in Path("output").read_text(), "the advice")
    run("member", "add", "node4", where, "--public-key", key, "--keys", ADMIN)
    wait()

    run("member", "remove", "node2", "--wait", "--timeout", 60, "--keys", ADMIN)
    assert node2.wait(60) == 76
