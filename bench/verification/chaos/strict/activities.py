"""Runs the paced activities of a client process, each on a thread, and reports to the runner."""

from __future__ import annotations

import contextlib
import logging
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from .checks import ERROR, Violated, kind_of
from .messages import EVERYTHING, Orders, Status, Violation

STATUS_S = 0.2

CATCH_UP_S = 10.0
"""An activity makes up for a delay of up to this long, at twice its rate."""


class Activity(NamedTuple):
    name: str
    per_s: float
    step: Callable[[], None]


class Activities(logging.Handler):
    """Orders arrive on standard input, and the process exits at its end. As a log handler, this
    reports the errors that the client only logs."""

    def __init__(self, process: str) -> None:
        super().__init__(logging.ERROR)
        self.orders = Orders()
        self._process = process
        self._mutex = threading.Lock()
        self._counts: Counter[str] = Counter()
        self._seen: dict[str, int] = {}

    def listen(self) -> None:
        """Wait for the first orders, and follow later ones in the background."""
        lines = open(0, "rb", closefd=False)  # noqa: SIM115  (a read of sys.stdin would block exit)
        self.orders = msgspec.json.decode(lines.readline(), type=Orders)

        def follow() -> None:
            for line in lines:
                self.orders = msgspec.json.decode(line, type=Orders)
            os._exit(1)

        threading.Thread(target=follow, daemon=True).start()

    def run(self, activities: Sequence[Activity]) -> None:
        """Return once the orders say so, and every step has ended."""
        self._seen = {activity.name: 0 for activity in activities}
        threads = [threading.Thread(target=self._repeat, args=(one,)) for one in activities]
        for thread in threads:
            thread.start()
        for thread in threads:
            while thread.is_alive():
                thread.join(STATUS_S)
                with self._mutex:
                    status = Status(dict(self._seen), dict(self._counts))
                self._send(status)

    def count(self, what: str, amount: int = 1) -> None:
        with self._mutex:
            self._counts[what] += amount

    @contextlib.contextmanager
    def checking(self, what: str) -> Iterator[None]:
        """Report any exception as a violation."""
        try:
            yield
        except Exception as error:
            text = str(error) if isinstance(error, Violated) else repr(error)
            self._violated(kind_of(error), f"{what}: {text}")

    def emit(self, record: logging.LogRecord) -> None:
        self._violated(ERROR, f"logged: {self.format(record)}")

    def _repeat(self, activity: Activity) -> None:
        interval_s = 1 / activity.per_s
        due = time.monotonic()
        while not (orders := self.orders).end:
            self._seen[activity.name] = orders.number
            began = time.monotonic()
            if activity.name not in orders.resting and EVERYTHING not in orders.resting:
                with self.checking(activity.name):
                    activity.step()
            due = max(due + interval_s, began - CATCH_UP_S)
            time.sleep(max(0.0, max(due, began + interval_s / 2) - time.monotonic()))

    def _violated(self, kind: str, text: str) -> None:
        self._send(Violation(time.monotonic(), self._process, kind, text))

    def _send(self, message: Status | Violation) -> None:
        with self._mutex:
            sys.stdout.buffer.write(msgspec.json.encode(message) + b"\n")
            sys.stdout.buffer.flush()
