"""Both ends of the line protocol that makes load processes measure the same interval.

A child prints `ready` when it is warm, waits for `go`, works, prints `done` with its CPU seconds
and then writes its output. It exits when its standard input closes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from pathlib import Path
from threading import Thread
from typing import Any, SupportsBytes, TypeVar

import msgspec

T = TypeVar("T")

# In the parent


class LoadProcess:
    """Runs `module` with `load` as its argument, until the `with` block ends. With `python`, that
    interpreter runs it, and `import coterie` gives the release installed there."""

    def __init__(self, module: str, load: msgspec.Struct, python: str = "") -> None:
        environment = None
        if python:
            module = module.removeprefix("coterie.")
            environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])}
        self._process = subprocess.Popen(
            [python or sys.executable, "-P", "-m", module, msgspec.json.encode(load).decode()],
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            process_group=0,  # The parent handles Ctrl-C.
        )

    def __enter__(self) -> LoadProcess:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.communicate()

    def expect(self, word: str) -> str:
        """Read a line that must begin with `word` and return the rest."""
        assert self._process.stdout is not None
        line = self._process.stdout.readline().decode()
        if not line.startswith(word):
            raise RuntimeError("a load process exited early; see its message above")
        return line.removeprefix(word).strip()

    def go(self) -> None:
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # The next read reports the exit.
            os.write(self._process.stdin.fileno(), b"go\n")

    def output(self) -> bytes:
        assert self._process.stdout is not None
        content = self._process.stdout.read()
        if self._process.wait():
            raise RuntimeError("a load process failed; see its message above")
        return content


@contextlib.contextmanager
def started(
    module: str, loads: Sequence[msgspec.Struct], *, in_order: bool = False, python: str = ""
) -> Iterator[list[LoadProcess]]:
    """Yield a ready process per load. With `in_order`, each is ready before the next starts."""
    with contextlib.ExitStack() as stack:
        processes = []
        for load in loads:
            processes.append(stack.enter_context(LoadProcess(module, load, python)))
            if in_order:
                processes[-1].expect("ready")
        if not in_order:
            for process in processes:
                process.expect("ready")
        yield processes


def run_together(processes: Sequence[LoadProcess]) -> float:
    """Run the measurement and return the CPU seconds that the processes used."""
    for process in processes:
        process.go()
    return sum(float(process.expect("done")) for process in processes)


# In the child


def go_signal() -> asyncio.Event:
    """Return an event that each `go` sets."""
    loop, go = asyncio.get_running_loop(), asyncio.Event()

    def listen() -> None:
        while os.read(sys.stdin.fileno(), 64):
            loop.call_soon_threadsafe(go.set)
        os._exit(1)  # A clean shutdown could wait for a cluster that is gone.

    Thread(target=listen, daemon=True).start()
    return go


async def report_ready(go: asyncio.Event) -> float:
    """Print `ready`, wait for `go` and return the CPU time so far."""
    print("ready", flush=True)
    await go.wait()
    return time.process_time()


def report_done(cpu_before_s: float) -> None:
    print(f"done {time.process_time() - cpu_before_s:.3f}", flush=True)


def child_main(run: Callable[[T], Coroutine[Any, Any, SupportsBytes]], kind: type[T]) -> None:
    output = asyncio.run(run(msgspec.json.decode(sys.argv[1], type=kind)))
    sys.stdout.buffer.write(bytes(output))
    sys.stdout.flush()
