"""A long-lived client that many threads share, as in an application server."""

from __future__ import annotations

import itertools
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from .....clients.queues.message import Message
from .....clients.sync import Client
from . import checks
from .activities import Activities, Activity
from .checks import DURABLE, SLOTS, VOLATILE, WRITE_BACK, Numbered, Violated
from .messages import Assignment
from .sizes import BACKLOG_BODY_BYTES, WORKERS

TURNS = "turns"
BATCH_LINES = 250
BATCH_MESSAGES = 64
FLUSH_EVERY = 20
JOB_S = 1.0


class Worker:
    def __init__(self, client: Client, assignment: Assignment, activities: Activities) -> None:
        sizes = assignment.sizes
        assert assignment.worker is not None
        self._client = client
        self._name = assignment.name
        self._activities = activities
        self._sizes = sizes
        self._random = random.Random(f"{assignment.seed}/{self._name}")
        self._caches = checks.open_caches(client, sizes.near_lines, sizes.volatile_lines)
        self._lines = {DURABLE: sizes.near_lines, VOLATILE: sizes.volatile_lines}
        self._queues = [
            Numbered(f"queue/{n}") for n in range(assignment.worker, sizes.queues, WORKERS)
        ]
        self._backlog = Numbered(f"backlog/{self._name}", BACKLOG_BODY_BYTES)
        self._jobs = Numbered(f"jobs/{self._name}")
        self._held = client.lock(f"held/{self._name}")
        self._writes = 0

    def run(self) -> None:
        self._prepare()
        count = self._activities.count
        sweeps = {name: itertools.cycle(self._batches(name)) for name in self._lines}
        queues = itertools.cycle(self._queues)

        def read(name: str) -> None:
            count(f"{name} lines read", self._read(name, next(sweeps[name])))

        def pass_message(what: str, numbered: Numbered) -> None:
            checks.pass_message(self._client, numbered)
            count(what)

        with self._client.queue(self._jobs.queue).consume(self._run_job):
            self._activities.run(
                [
                    Activity("held lock", 0.5, self._check_held),
                    Activity(TURNS, 0.7, self._take_turn),
                    Activity("durable lines", 4, partial(read, DURABLE)),
                    Activity("volatile lines", 0.7, partial(read, VOLATILE)),
                    Activity("write-backs", 4, self._write),
                    Activity("queues", 1.7, lambda: pass_message("messages", next(queues))),
                    Activity("backlog", 0.7, partial(pass_message, "from disk", self._backlog)),
                    Activity("jobs", 0.5, self._put_job),
                ]
            )
            self._await_jobs()
        self._held.release()

    def _prepare(self) -> None:
        self._held.acquire()
        backlog = self._client.queue(self._backlog.queue)
        while self._backlog.sent < self._sizes.backlog_messages:
            backlog.put_many([self._backlog.next_body() for _ in range(BATCH_MESSAGES)])
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(lambda q: self._client.queue(q.queue).put(q.next_body()), self._queues))
        for name in self._lines:
            for batch in self._batches(name):
                with self._activities.checking("first read"):
                    self._read(name, batch)

    def _batches(self, name: str) -> Iterator[range]:
        lines = range(self._lines[name])
        return (lines[first : first + BATCH_LINES] for first in lines[::BATCH_LINES])

    def _read(self, name: str, batch: range) -> int:
        checks.read_lines(name, self._caches[name], [checks.line_key(line) for line in batch])
        return len(batch)

    def _check_held(self) -> None:
        if self._held.lost:
            try:
                self._held.release()  # raises LockLost
            finally:
                self._held.acquire(timeout=checks.WAIT_S)
        rival = self._client.lock(f"held/{self._name}")
        if rival.acquire(blocking=False):
            rival.release()
            raise Violated(checks.LOST_LOCK, f"a rival got held/{self._name}")

    def _take_turn(self) -> None:
        checks.take_turn(self._client, self._caches, self._random.randrange(SLOTS))
        self._activities.count(TURNS)

    def _write(self) -> None:
        """Keep a line dirty, in one partition after the other."""
        cache = self._caches[WRITE_BACK]
        key = f"{self._name}/{self._writes // FLUSH_EVERY % SLOTS}"
        self._writes += 1
        value = b"%d" % self._writes
        local = cache.set(key, value) == 0
        self._activities.count("local writes", local)
        if self._writes % FLUSH_EVERY == 0:
            cache.flush()
            checks.expect_value(WRITE_BACK, key, cache.get_with_meta(key).value, value)

    def _put_job(self) -> None:
        self._await_jobs()
        with self._jobs.putting() as body:
            self._client.queue(self._jobs.queue).put(body)

    def _await_jobs(self) -> None:
        deadline = time.monotonic() + checks.WAIT_S
        while self._jobs.due() and time.monotonic() < deadline:
            time.sleep(0.05)
        if not self._jobs.due():
            return
        stats = self._client.queue(self._jobs.queue).stats()
        if stats["ready"] or stats["leased"] or not self._jobs.due():
            raise Violated(checks.ERROR, f"job {self._jobs.sent} waited for {checks.WAIT_S:g} s")
        self._jobs.received = self._jobs.sent
        raise Violated(checks.LOST_MESSAGE, f"job {self._jobs.sent} did not run")

    def _run_job(self, message: Message) -> None:
        with self._activities.checking("jobs"):
            self._jobs.check(message.body, message.deliveries)
            time.sleep(JOB_S)
            message.ack()
            self._activities.count("jobs")
