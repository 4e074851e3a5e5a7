"""A real Redis for tests, alone or as a cluster of three masters, on free ports, in a directory
that goes with it. It dies with the test, even if that is killed."""

from __future__ import annotations

import contextlib
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

from support.ports import find_free, free_pair
from support.processes import until

NEEDED = pytest.mark.skipif(
    shutil.which("redis-server") is None,
    reason="no redis-server here: apt-get install redis-server",
)


BUS_OFFSET = 10_000
"""A node of a Redis Cluster also listens this far above its port."""


class RedisServer:
    """One server. `append`: it keeps all it acknowledged over `kill` and `start`."""

    def __init__(
        self, *, append: bool = False, clustered: bool = False, password: str = ""
    ) -> None:
        self.port = free_pair(BUS_OFFSET) if clustered else find_free(1)[0]
        self.directory = Path(tempfile.mkdtemp(prefix="coterie-redis-"))
        secret = f":{password}@" if password else ""
        self.url = f"redis://{secret}127.0.0.1:{self.port}/0"
        self.client = redis.Redis.from_url(self.url, socket_timeout=10)
        self._process: subprocess.Popen[bytes] | None = None
        self._options = ["--appendonly", "yes", "--appendfsync", "always"] if append else []
        self._options += ["--repl-diskless-sync-delay", "0"]
        self.arguments: list[str] = []
        if clustered:
            self._options += ["--cluster-enabled", "yes"]
        if password:
            self._options += ["--requirepass", password]

    def start(self) -> None:
        command = [
            "redis-server",
            *self.arguments,
            "--port",
            str(self.port),
            "--bind",
            "127.0.0.1",
            "--save",
            "",
        ]
        death = ["setpriv", "--pdeathsig", "KILL"] if shutil.which("setpriv") else []
        self._process = subprocess.Popen(
            [*death, *command, "--dir", str(self.directory), *self._options],
            stdout=subprocess.DEVNULL,
        )
        until(self._responses, f"an answer of redis-server at {self.port}")

    def kill(self) -> None:
        """SIGKILL. What it did not append is gone."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def restart(self) -> None:
        self.kill()
        self.start()

    def pause(self) -> None:
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        assert self._process is not None
        self._process.send_signal(signal.SIGCONT)

    def flush(self) -> None:
        self.client.flushall()

    def close(self) -> None:
        self.kill()
        self.client.close()
        shutil.rmtree(self.directory, ignore_errors=True)

    def _responses(self) -> bool:
        try:
            return bool(self.client.ping())
        except redis.ConnectionError:
            return False


@contextlib.contextmanager
def redis_server(*, append: bool = False, password: str = "") -> Iterator[RedisServer]:
    server = RedisServer(append=append, password=password)
    try:
        server.start()
        yield server
    finally:
        server.close()


@contextlib.contextmanager
def redis_cluster() -> Iterator[list[RedisServer]]:
    """Three masters, a third of the slots each."""
    servers = [RedisServer(clustered=True) for _ in range(3)]
    try:
        for server in servers:
            server.start()
            # Distinct epochs, as redis-cli sets them: a failover can lose to a pending collision.
            server.client.execute_command("CLUSTER", "SET-CONFIG-EPOCH", servers.index(server) + 1)
        bounds = (0, 5461, 10923, 16384)
        for server, low, high in zip(servers, bounds, bounds[1:], strict=False):
            server.client.execute_command("CLUSTER ADDSLOTSRANGE", low, high - 1)
            servers[0].client.execute_command("CLUSTER MEET", "127.0.0.1", server.port)
        for server in servers:
            until(lambda server=server: whole(server), "a whole cluster")  # type: ignore[misc]
        yield servers
    finally:
        for server in servers:
            server.close()


@contextlib.contextmanager
def redis_sentinel(primary: RedisServer, epoch: int = 0) -> Iterator[RedisServer]:
    """Monitors the service "main". Its password is "watch"."""
    with contextlib.closing(RedisServer(password="watch")) as server:
        file = server.directory / "sentinel.conf"
        file.write_text(
            f"sentinel monitor main 127.0.0.1 {primary.port} 1\n"
            f"sentinel config-epoch main {epoch}\n"
        )
        server.arguments = [str(file), "--sentinel"]
        server.start()
        yield server


@contextlib.contextmanager
def redis_replica(primary: RedisServer) -> Iterator[RedisServer]:
    with redis_server() as server:
        server.client.replicaof("127.0.0.1", primary.port)
        until(lambda: server.client.info()["master_link_status"] == "up", "replication")
        yield server


def whole(server: RedisServer) -> bool:
    about = server.client.execute_command("CLUSTER INFO")
    text = about if isinstance(about, dict) else {}
    return text.get("cluster_state") == "ok" and text.get("cluster_known_nodes") == "3"
