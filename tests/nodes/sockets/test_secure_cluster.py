"""Clusters with keys, set up and changed as docs/security.md describes."""

import asyncio
import contextlib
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
        shutil.copy("cluster/node1/node.key", f"hosts/{name}")
        until(lambda: log.read_text().count("keys reloaded") > reloads, "the reload")

    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
        stack.callback(done.set)
        working = pool.submit(work)
        shutil.copytree("cluster/node1", "hosts/node3")
        joins = "--join", old_admin.endpoints[0], "--bind", address()
        start("--name", "node3", *joins, "--keys", "hosts/node3/node.key")
        until(lambda: "node3" in run("member", "ls", "--keys", ADMIN), "the join")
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
