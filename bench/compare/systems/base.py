"""What a compared system provides, and the processes of its servers."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from pathlib import Path

from ...harness.clusters import heap_bytes
from ..workloads import WAIT_S

HOST = "127.0.0.1"


class System(ABC):
    """For a row that no function measures it has a method, plain or async, that takes the
    seconds and returns the figure. For the cache rows it has the context managers `async_cache`
    and, with a blocking client, `cache`. They yield an object with `get`, `get_many` and `set`.

    Each method opens its own client, so that none runs in another system's turn. Closing `stack`
    stops the servers and deletes their data.
    """

    durability: str
    version = ""
    http = ""
    """The URL of its HTTP API."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self._servers: list[tuple[subprocess.Popen[bytes], Path]] = []

    @property
    def name(self) -> str:
        return type(self).__name__.lower()

    @abstractmethod
    async def start(self) -> None:
        """Start the servers and store the data that workloads read."""

    def spawn(
        self, command: str, files: Mapping[str, str] = {}, variables: Mapping[str, str] = {}
    ) -> None:
        """Run a server in a temporary directory with these files. In the values of its environment
        variables, "{directory}" stands for that directory."""
        directory = self.stack.enter_context(tempfile.TemporaryDirectory(prefix="coterie-compare-"))
        for name, text in files.items():
            Path(directory, name).write_text(text)
        environment = {"PATH": os.environ.get("PATH", os.defpath)}  # servers read settings from it
        for name, value in variables.items():
            environment[name] = value.replace("{directory}", directory)
        log = Path(directory, "server.log")
        with log.open("wb") as output:
            process = subprocess.Popen(
                command.split(),
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        self.stack.callback(process.wait)
        self.stack.callback(process.kill)
        self._servers.append((process, log))

    def urls(self) -> list[str]:
        """The addresses for a client in another process."""
        return []

    def without_log(self) -> AbstractContextManager[None]:
        """Keep writes only in memory meanwhile, if that is a setting of the server."""
        return nullcontext()

    def pids(self) -> list[int]:
        return [process.pid for process, _ in self._servers]

    def heap_bytes(self) -> int:
        """That of the largest server."""
        return max(map(heap_bytes, self.pids()))

    async def wait_until_ready(
        self, attempt: Callable[[], Awaitable[object]], wait_s: float = WAIT_S
    ) -> None:
        """Repeat `attempt` until it does not raise. Raises RuntimeError if a server exits."""
        deadline = time.monotonic() + wait_s
        while True:
            try:
                await attempt()
                return
            except Exception as error:
                for process, log in self._servers:
                    if process.poll() is not None:
                        output = log.read_text(errors="replace")[-1000:].strip()
                        raise RuntimeError(f"the server exited: {output}") from error
                if time.monotonic() > deadline:
                    raise RuntimeError(f"not ready after {wait_s:g} s: {error!r}") from error
            await asyncio.sleep(0.05)


def version_of(program: str) -> str:
    run = subprocess.run([program, "--version"], capture_output=True, text=True, timeout=WAIT_S)
    found = re.search(r"\d+\.\d+\.\d+", run.stdout)
    return found[0] if found else "unknown"
