"""A worker process. Its arguments are a module, a function in it, and that function's load as JSON.

The worker prints `ready` when it is warm, waits for a signal, works, and prints `done` with its CPU
seconds. So all workers measure the same interval. Its last output is the function's result. Each
byte on standard input is a signal, and the worker exits when that input closes.
"""

from __future__ import annotations

import asyncio
import importlib
import os
import sys
import time
from threading import Semaphore, Thread
from typing import get_type_hints

import msgspec


class Parent:
    """The worker's connection to the benchmark. Call the methods that block with
    `asyncio.to_thread` if an event loop must keep running."""

    def __init__(self) -> None:
        self._signals = Semaphore(0)
        self._cpu_before_s = 0.0
        Thread(target=self._listen, daemon=True).start()

    def ready(self, *words: str) -> None:
        """Report that the worker is ready, and block until the measurement begins."""
        print("ready", *words, flush=True)
        self.wait()
        self._cpu_before_s = time.process_time()

    def wait(self) -> None:
        """Block until the next signal."""
        self._signals.acquire()

    def done(self) -> None:
        print(f"done {time.process_time() - self._cpu_before_s:.3f}", flush=True)

    def _listen(self) -> None:
        while os.read(sys.stdin.fileno(), 1):
            self._signals.release()
        os._exit(1)  # A clean shutdown could wait for a cluster that is gone.


def main(module: str, name: str, load: str) -> None:
    function = getattr(importlib.import_module(module), name)
    result = function(msgspec.json.decode(load, type=get_type_hints(function)["load"]), Parent())
    if asyncio.iscoroutine(result):
        result = asyncio.run(result)
    sys.stdout.buffer.write(msgspec.msgpack.encode(result))
    sys.stdout.flush()


if __name__ == "__main__":
    main(*sys.argv[1:])
