"""The runner's side of the client processes."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from .....nodes.local.launcher import environment
from ..testbed import Broken, wait_until
from . import process
from .messages import Assignment, Orders, Status, Violation

PREPARE_S = 600.0
"""Before they follow their first orders, the workers fill their queues and near caches."""


class ClientProcess:
    def __init__(
        self, assignment: Assignment, directory: Path, violated: Callable[[Violation], None]
    ) -> None:
        self.name = assignment.name
        self.status = Status({"start": 0}, {})
        self._log = directory / f"{self.name}.log"
        argument = msgspec.json.encode(assignment).decode()
        with open(self._log, "wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-P", "-m", process.__name__, argument],
                env=environment(None),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                process_group=0,  # The runner handles Ctrl-C.
            )
        self._reader = threading.Thread(target=self._read, args=(violated,), daemon=True)
        self._reader.start()

    def _read(self, violated: Callable[[Violation], None]) -> None:
        decoder = msgspec.json.Decoder(Status | Violation)
        for line in self.process.stdout or ():
            if line.endswith(b"\n"):
                message = decoder.decode(line)
                if isinstance(message, Status):
                    self.status = message
                else:
                    violated(message)

    def send(self, orders: Orders) -> None:
        assert self.process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # `behind` reports the exit.
            self.process.stdin.write(msgspec.json.encode(orders) + b"\n")
            self.process.stdin.flush()

    def behind(self, orders: Orders) -> list[str]:
        """The activities that do not follow these orders yet. Raises `Broken`."""
        code = self.process.poll()
        if code is None:
            seen = self.status.seen
            return [f"{self.name} ({name})" for name in seen if seen[name] < orders.number]
        self._reader.join()
        if code or not orders.end:
            tail = self._log.read_text(errors="replace")[-2000:]
            raise Broken(f"client {self.name} ended with {code}:\n{tail}")
        return []

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self._reader.join()
        with contextlib.suppress(BrokenPipeError), self.process:
            pass  # closes the pipes


class Clients:
    def __init__(self) -> None:
        self.processes: list[ClientProcess] = []
        self._orders = Orders()

    def order(self, **changes: Any) -> None:
        """Change the orders, and wait until every step under earlier ones has ended."""
        orders = msgspec.structs.replace(self._orders, number=self._orders.number + 1, **changes)
        self._orders = orders
        for one in self.processes:
            one.send(orders)
        wait_until(
            "no progress",
            lambda: ", ".join(name for one in self.processes for name in one.behind(orders)),
            timeout_s=PREPARE_S if orders.number == 1 else None,
        )

    def counts(self) -> dict[str, int]:
        total = sum((Counter(one.status.counts) for one in self.processes), Counter[str]())
        return dict(sorted(total.items()))

    def close(self) -> None:
        for one in self.processes:
            one.close()
