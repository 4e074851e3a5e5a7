"""A cluster on loopback whose every connection goes through a delaying relay."""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
import threading
from pathlib import Path

from support.ports import find_free
from support.processes import coterie, running

TOKEN = "a-token-for-this-test"
TIMING = ("--heartbeat", "200", "--election-timeout", "1000-2000")
"""As docs/configuration.md recommends."""


class Relays:
    """Each relay delays bytes by half of `round_trip_s`, and a new connection by all of it.
    All share `bytes_per_s`, and count the bytes that they have `carried`."""

    def __init__(self, round_trip_s: float) -> None:
        self.bytes_per_s, self.carried, self._free_at = math.inf, 0, 0.0
        self._delay_s = round_trip_s / 2
        self._listeners: list[socket.socket] = []
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()

    def open(self, port: int) -> int:
        """Return the port of a new relay to `port`."""
        listener = socket.create_server(("127.0.0.1", 0))
        listener.setblocking(False)
        self._listeners.append(listener)
        asyncio.run_coroutine_threadsafe(self._accept(listener, port), self._loop)
        return listener.getsockname()[1]

    def close(self) -> None:
        asyncio.run_coroutine_threadsafe(self._cancel_all(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()
        for listener in self._listeners:
            listener.close()

    async def _cancel_all(self) -> None:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _accept(self, listener: socket.socket, port: int) -> None:
        async with asyncio.TaskGroup() as tasks:
            while True:
                near, _ = await self._loop.sock_accept(listener)
                tasks.create_task(self._serve(near, port))

    async def _serve(self, near: socket.socket, port: int) -> None:
        with near, socket.socket() as far, contextlib.suppress(OSError, ExceptionGroup):
            far.setblocking(False)
            await self._hold(self._loop.time() + 2 * self._delay_s)
            await self._loop.sock_connect(far, ("127.0.0.1", port))
            async with asyncio.TaskGroup() as tasks:
                for source, target in (near, far), (far, near):
                    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
                    tasks.create_task(self._read(source, chunks))
                    tasks.create_task(self._write(chunks, target))

    async def _hold(self, due: float) -> None:
        """The link's latency, up to a time of the loop's clock."""
        arrived = asyncio.Event()
        self._loop.call_at(due, arrived.set)
        await arrived.wait()

    async def _read(self, source: socket.socket, chunks: asyncio.Queue) -> None:
        while True:
            try:
                data = await self._loop.sock_recv(source, 1 << 14)
            except ConnectionError:
                data = b""
            self.carried += len(data)
            if self.bytes_per_s < math.inf:
                self._free_at = max(self._free_at, self._loop.time()) + len(data) / self.bytes_per_s
                await self._hold(self._free_at)
            chunks.put_nowait((self._loop.time() + self._delay_s, data))
            if not data:
                return

    async def _write(self, chunks: asyncio.Queue, target: socket.socket) -> None:
        while True:
            due, data = await chunks.get()
            await self._hold(due)
            if not data:
                target.shutdown(socket.SHUT_WR)
                return
            await self._loop.sock_sendall(target, data)


class SlowCluster:
    """Three nodes with keys, and the addresses of a fourth. Use it in a `with` block."""

    def __init__(self, directory: Path, round_trip_s: float) -> None:
        self.directory = directory
        self.keys = str(directory / "cluster" / "admin.key")
        self._round_trip_s = round_trip_s
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> SlowCluster:
        with contextlib.ExitStack() as stack:
            relays = stack.enter_context(contextlib.closing(Relays(self._round_trip_s)))
            ports = find_free(16)
            relayed = [relays.open(port) for port in ports]
            self._ports = [ports[n : n + 4] for n in range(0, 16, 4)]
            self.addresses = [_address(relayed[n : n + 3]) for n in range(0, 16, 4)]
            self.endpoints = [f"tcp://127.0.0.1:{port}" for port in relayed[:12:4]]
            self.http = [f"http://127.0.0.1:{port}" for port in relayed[3:12:4]]
            peers = ",".join(f"n{n}={self.addresses[n]}" for n in range(3))
            made = coterie("init", "--peers", peers, "--out", "cluster", cwd=self.directory)
            assert made.returncode == 0, made.stderr
            for n in range(3):
                stack.enter_context(self.node(n, "--peers", peers, "--bootstrap", "all"))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stack.close()

    def node(self, n: int, *options: str):
        *ports, http = self._ports[n]
        keys = self.directory / "cluster" / f"n{n % 3}" / "node.key"  # The fourth has a copy.
        return running(
            *("node", "--name", f"n{n}", "--bind", _address(ports), "--http-port", http),
            *("--keys", keys, "--http-token", TOKEN, *TIMING, *options),
            cwd=self.directory,
        )

    def run(self, *arguments: object) -> str:
        """Run a command that must succeed, and return its output."""
        environment = {"COTERIE_ENDPOINTS": ",".join(self.endpoints), "COTERIE_KEYS": self.keys}
        done = coterie(*arguments, cwd=self.directory, deadline_s=120, **environment)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


def _address(ports: list[int]) -> str:
    return ":".join(map(str, ["127.0.0.1", *ports]))
