"""Starts and controls worker processes. `worker.py` describes the protocol."""

from __future__ import annotations

import contextlib
import os
import selectors
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, TypeAlias, get_type_hints

import msgspec

from . import worker

WorkerFunction: TypeAlias = Callable[[Any, worker.Parent], Any]
"""Plain or async. The annotations of its `load` and its result say how they are decoded."""


class WorkerFailed(RuntimeError):
    """A worker process has exited or does not respond."""


class Worker:
    """Runs `function(load, parent)` in a process, until the `with` block ends. With `python`, that
    interpreter runs it, and `import coterie` gives the release installed there."""

    def __init__(self, function: WorkerFunction, load: msgspec.Struct, python: str = "") -> None:
        modules, environment = [worker.__name__, function.__module__], None
        if python:
            modules = [module.removeprefix("coterie.") for module in modules]
            environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])}
        arguments = [function.__name__, msgspec.json.encode(load).decode()]
        self._result_type = get_type_hints(function)["return"]
        self.process = subprocess.Popen(
            [python or sys.executable, "-P", "-m", *modules, *arguments],
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            process_group=0,  # The parent handles Ctrl-C.
        )
        assert self.process.stdin is not None and self.process.stdout is not None
        self._input, self._output = self.process.stdin, self.process.stdout

    def __enter__(self) -> Worker:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.communicate()

    def fileno(self) -> int:
        return self._output.fileno()

    def expect(self, word: str) -> str:
        """Read a line that must begin with `word` and return the rest."""
        line = self._output.readline().decode()
        if not line.startswith(word):
            raise WorkerFailed("a worker process exited early; see its message above")
        return line.removeprefix(word).strip()

    def signal(self) -> None:
        with contextlib.suppress(BrokenPipeError):  # The next read reports the exit.
            os.write(self._input.fileno(), b"\n")

    def finish(self) -> Any:
        """Signal the worker, which may be waiting to stop, and return its result."""
        self.signal()
        content = self._output.read()
        if self.process.wait():
            raise WorkerFailed("a worker process failed; see its message above")
        return msgspec.msgpack.decode(content, type=self._result_type)


def expect_all(workers: Sequence[Worker], word: str) -> Iterator[str]:
    """Read a line from each worker as it comes, so that the death of any is noticed at once."""
    with selectors.DefaultSelector() as selector:
        for each in workers:
            selector.register(each, selectors.EVENT_READ, each)
        while selector.get_map():
            for key, _ in selector.select():
                selector.unregister(key.fileobj)
                yield key.data.expect(word)
