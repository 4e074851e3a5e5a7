"""The Redis store of a chaos run: a primary, a replica and three sentinels, on one host.

The servers sync every write, so a restart loses nothing. The sentinels start no failover until a
fault lets them: on a slow machine they would otherwise cause losses that the checker cannot know.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from ....nodes.local import watcher
from ....nodes.ports import find_free
from .cluster import Sandbox
from .log import now
from .namespaces import inside

REDIS_HOST = "redis"
SERVICE = "chaos"
NEVER_MS = 3_600_000
"""The sentinels' `down-after-milliseconds`, except during a failover."""

SERVER = """
save ""
appendonly yes
appendfsync always
repl-diskless-sync-delay 0
"""
SENTINEL = f"""
sentinel monitor {SERVICE} {{address}} {{port}} 2
sentinel down-after-milliseconds {SERVICE} {NEVER_MS}
sentinel failover-timeout {SERVICE} 5000
"""


class Server:
    """A redis-server process. It keeps its role across restarts, in its configuration file."""

    def __init__(self, owner: RedisServers, name: str, port: int, settings: str) -> None:
        self.name = name
        self.port = port
        self.directory = owner.directory / name
        # It retries, because a sentinel closes all connections of a server that it reconfigures.
        self.client: Any = redis.Redis(
            owner.address, port, socket_timeout=30.0, retry=Retry(NoBackoff(), 2), protocol=2
        )
        self._owner = owner
        self.directory.mkdir()
        common = f"bind {owner.address}\nport {port}\nprotected-mode no\n"
        (self.directory / "redis.conf").write_text(common + settings)
        self.start()

    def start(self) -> None:
        self.process = self._owner.spawn(self)

    def stop(self, number: signal.Signals = signal.SIGKILL) -> None:
        self.process.send_signal(number)
        self.process.wait()
        self.client.connection_pool.disconnect()


class RedisServers:
    """Starts the processes at once. None outlives this process, however it exits."""

    def __init__(self, sandbox: Sandbox) -> None:
        self._host = sandbox.host(REDIS_HOST)
        self.address = "127.0.0.1" if self._host is None else self._host.address
        self.directory = Path(tempfile.mkdtemp(prefix="coterie-redis-", dir=sandbox.directory))
        owner, self._owner_held = os.pipe()
        alive, self._alive_held = os.pipe()
        watch = [watcher.__file__, str(owner), str(alive), "0.5", str(self.directory)]
        self._watcher = subprocess.Popen(
            [sys.executable, "-I", "-S", *watch], pass_fds=(owner, alive), process_group=0
        )
        os.close(owner)
        os.close(alive)
        first, second, *ports = find_free(5)
        self.primary = Server(self, "redis1", first, SERVER)
        self.replica = Server(self, "redis2", second, f"{SERVER}replicaof {self.address} {first}\n")
        settings = SENTINEL.format(address=self.address, port=first)
        self.sentinels = [
            Server(self, f"sentinel{number}", port, settings)
            for number, port in enumerate(ports, 1)
        ]

    @property
    def url(self) -> str:
        addresses = ",".join(f"{self.address}:{one.port}" for one in self.sentinels)
        return f"redis+sentinel://{addresses}/{SERVICE}/0"

    def spawn(self, server: Server) -> subprocess.Popen[bytes]:
        mode = ["--sentinel"] if server.name.startswith("sentinel") else []

        def run() -> subprocess.Popen[bytes]:
            with open(self.directory / f"{server.name}.log", "ab") as log:
                return subprocess.Popen(
                    ["redis-server", "./redis.conf", *mode],
                    cwd=server.directory,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    pass_fds=(self._alive_held,),
                    process_group=self._watcher.pid,
                )

        return run() if self._host is None else inside(self._host.namespace, run)

    def close(self) -> None:
        for server in (self.primary, self.replica, *self.sentinels):
            server.stop()
        os.close(self._alive_held)
        os.close(self._owner_held)
        self._watcher.wait()

    def has(self, key: str, value: bytes) -> bool:
        """Whether the primary holds this value under a cache key."""
        client = self.primary.client
        found = client.keys(f"coterie:*:v:*\0{key}")
        return any((client.get(name) or b"").endswith(value) for name in found)

    def fail_over_after(self, silence_ms: int) -> None:
        for sentinel in self.sentinels:
            sentinel.client.execute_command(
                "SENTINEL", "SET", SERVICE, "down-after-milliseconds", silence_ms
            )

    def promoted(self) -> bool:
        """Whether the replica has become a primary."""
        return bool(self.replica.client.info("replication")["role"] == "master")

    def flags(self, sentinel: Server) -> str:
        """What a sentinel says about the primary."""
        return _view(sentinel)["flags"]

    def unsettled(self) -> str:
        """Return "" if all agree on the primary, and the replica has all its earlier writes."""
        try:
            views = [_view(sentinel) for sentinel in self.sentinels]
            if len({view["port"] for view in views}) > 1:
                return "the sentinels name different primaries"
            if int(views[0]["port"]) != self.primary.port:
                self.primary, self.replica = self.replica, self.primary
            if any(view["flags"] != "master" for view in views):
                return "a sentinel is not connected to the primary, or is replacing it"
            if any(int(v["num-slaves"]) < 1 or int(v["num-other-sentinels"]) < 2 for v in views):
                return "a sentinel has not found the other servers"
            return self._unreplicated()
        except redis.RedisError as error:
            return repr(error)

    def _unreplicated(self) -> str:
        about = self.replica.client.info()
        if about.get("master_link_status") != "up":
            return f"{self.replica.name} does not follow {self.primary.name}"
        if about["aof_rewrite_in_progress"] or about["aof_rewrite_scheduled"]:
            return f"{self.replica.name} has not saved its copy"
        # WAIT covers the writes up to the last one of its own connection.
        commands = self.primary.client.pipeline(transaction=False).set("marker", now())
        return "" if commands.wait(1, 1000).execute()[1] else f"{self.replica.name} lags"


def _view(sentinel: Server) -> dict[str, str]:
    reply = [
        word.decode() for word in sentinel.client.execute_command("SENTINEL", "MASTER", SERVICE)
    ]
    return dict(zip(reply[::2], reply[1::2], strict=True))
