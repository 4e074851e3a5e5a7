"""Fills the site with each kind of data, and checks at the end that it is still there."""

from __future__ import annotations

import contextlib
import http.client
import json
import random
from collections import Counter
from collections.abc import Callable
from typing import Any

from .....clients.errors import Busy, Full
from .....clients.sync import Client
from ..observed import WAIT_S
from ..testbed import Broken, wait_until
from .cluster import MIB, CappedCluster

QUEUE_MEMORY = "queue_memory_bytes"
CACHE_MEMORY = "cache_memory_bytes"

FILL = 0.9
QUEUES_FILL = 0.33
"""Queues get this part of the empty pool, mostly for the grouped jobs. Caches get the rest."""

FILL_S = 900.0
SAMPLE_KEYS = 40
BATCH = 1_000
JOBS = "jobs"

VALUE_BYTES = {"small": 400, "medium": 64 << 10, "large": MIB}
VALUES_PER_STEP = {"small": 500, "medium": 8, "large": 2}
"""By durable cache. Nothing overwrites these values."""

REWRITTEN = "rewritten"
"""The cache whose values the load overwrites, so that the stored amount stays the same."""

REWRITTEN_KEYS = 24
ROWS = {f"row{number}": bytes(1_500) for number in range(100)}


def value_of(cache: str, key: str) -> bytes:
    return random.Random(f"{cache}/{key}").randbytes(VALUE_BYTES[cache])


class Data:
    """`keys` counts the values of each durable cache, and `messages` those of each queue."""

    def __init__(self, cluster: CappedCluster, client: Client, check: Callable[[], None]) -> None:
        self.keys: Counter[str] = Counter()
        self.messages: Counter[str] = Counter()
        self._cluster = cluster
        self._client = client
        self._check = check

    def fill(self) -> float:
        """Fill the fullest node to `FILL`, and return the ratio that it has reached."""
        client = self._client
        for _ in range(32):
            self._put("backlog", [bytes(16 << 10)] * 64)
        for _ in range(20):
            self._put("delayed", [bytes(200)] * BATCH, delay=7 * 86_400)
        for _ in range(5):
            self._add_dead_letters()
        self._repeat(self._add_jobs, QUEUES_FILL, QUEUE_MEMORY)
        client.cache(REWRITTEN).set_many(ROWS)
        for number in range(REWRITTEN_KEYS):
            client.cache(REWRITTEN).set(str(number), bytes(MIB))
        self._repeat(self._add_values, FILL, QUEUE_MEMORY, CACHE_MEMORY)
        return self.used_ratio()

    def used_ratio(self) -> float:
        return round(self._cluster.used_ratio(QUEUE_MEMORY, CACHE_MEMORY), 2)

    def losses(self) -> list[str]:
        """Describe what is missing from the queues, and from a sample of the durable values."""
        losses = []
        for name, count in self.keys.items():
            for key in map(str, random.Random(name).sample(range(count), min(count, SAMPLE_KEYS))):
                if self._client.cache(name).get(key) != value_of(name, key):
                    losses.append(f"the value of {name}/{key} is lost or wrong")
        for name, count in self.messages.items():
            stats = self._client.queue(name).stats()
            found = sum(stats[state] for state in ("ready", "leased", "delayed", "dead"))
            if found < count:
                losses.append(f"the queue {name} has {found} of its {count} messages")
        return losses

    def _repeat(self, step: Callable[[], None], target: float, *limits: str) -> None:
        def shortfall() -> str:
            self._check()
            ratio = self._cluster.used_ratio(*limits)
            if ratio >= target:
                return ""
            with contextlib.suppress(Busy, Full):
                step()
            return f"{' and '.join(limits)} reached only {ratio:.2f} of {target}"

        wait_until("no fill", shortfall, poll_s=0, timeout_s=FILL_S)

    def _put(self, queue: str, bodies: list[bytes], delay: float = 0) -> None:
        self.messages[queue] += len(self._client.queue(queue).put_many(bodies, delay=delay))

    def _add_dead_letters(self) -> None:
        self._put("rejected", [bytes(200)] * BATCH)
        letters = self._client.queue("rejected").get_many(BATCH, timeout=WAIT_S)
        rows = [{"id": one.id, "token": one.token, "reason": "spam"} for one in letters]
        self._post("/api/queue/settle?name=rejected", {"reject": rows})

    def _add_jobs(self) -> None:
        """Put a batch of jobs, each in its own group. Long names fill the memory sooner."""
        first = self.messages[JOBS]
        rows = [{"body": "job", "group": f"{first + number:0250}"} for number in range(BATCH)]
        self._post(f"/api/queue/put?name={JOBS}", {"messages": rows})
        self.messages[JOBS] += BATCH

    def _add_values(self) -> None:
        for name, count in VALUES_PER_STEP.items():
            keys = [str(self.keys[name] + number) for number in range(count)]
            self._client.cache(name).set_many({key: value_of(name, key) for key in keys})
            self.keys[name] += count
        volatile = self._client.cache("volatile", durable=False)
        volatile.set(str(self.keys["large"]), bytes(256 << 10))

    def _post(self, path: str, body: dict[str, Any]) -> None:
        """Send a batch over HTTP, where each row can have its own group or reason."""
        address = self._cluster.http[0].removeprefix("http://")
        connection = http.client.HTTPConnection(address, timeout=4 * WAIT_S)
        with contextlib.closing(connection):
            connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            text = f"POST {path}: {response.status} {response.read()!r:.300}"
        if response.status >= 300:
            raise Busy(text) if response.status == 429 else Broken(text)
