"""The runner's side of the client processes."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec

from ..stepwise.operator import ClientProcess, Operator
from ..testbed import Broken, wait_until
from . import process
from .messages import Assignment, Orders, Status, Violation

PREPARE_S = 600.0
"""Before they follow their first orders, the workers fill their queues and near caches."""


class Clients:
    """One thread reads each process's messages."""

    def __init__(self, operator: Operator, violated: Callable[[Violation], None]) -> None:
        self._operator = operator
        self._violated = violated
        self._orders = Orders()
        self._statuses: dict[str, Status] = {}
        self._readers: dict[str, threading.Thread] = {}

    def start(self, assignment: Assignment) -> None:
        argument = msgspec.json.encode(assignment).decode()
        one = self._operator.start_client(assignment.name, process, argument)
        self._statuses[one.name] = Status({"start": 0}, {})
        self._readers[one.name] = threading.Thread(target=self._read, args=(one,), daemon=True)
        self._readers[one.name].start()

    def order(self, **changes: Any) -> None:
        """Change the orders, and wait until every step under earlier ones has ended."""
        number, clients = self._orders.number + 1, self._operator.clients
        self._orders = msgspec.structs.replace(self._orders, number=number, **changes)
        for one in clients:
            one.send(msgspec.json.encode(self._orders))
        with self._operator.awaiting_clients():
            wait_until(
                "no progress",
                lambda: ", ".join(name for one in clients for name in self._behind(one)),
                timeout_s=PREPARE_S if number == 1 else None,
            )

    def counts(self) -> dict[str, int]:
        total = sum((Counter(one.counts) for one in self._statuses.values()), Counter[str]())
        return dict(sorted(total.items()))

    def close(self) -> None:
        for one in self._operator.clients:
            one.kill()
        for reader in self._readers.values():
            reader.join()

    def _read(self, one: ClientProcess) -> None:
        decoder = msgspec.json.Decoder(Status | Violation)
        for line in one.process.stdout or ():
            if line.endswith(b"\n"):
                message = decoder.decode(line)
                if isinstance(message, Status):
                    self._statuses[one.name] = message
                else:
                    self._violated(message)

    def _behind(self, one: ClientProcess) -> list[str]:
        """The activities that do not follow the orders yet. Raises `Broken`."""
        code = one.process.poll()
        if code is None:
            seen = self._statuses[one.name].seen
            return [f"{one.name} ({name})" for name in seen if seen[name] < self._orders.number]
        self._readers[one.name].join()
        if code or not self._orders.end:
            raise Broken(one.exit_text())
        return []
