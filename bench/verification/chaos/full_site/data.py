"""Stores the data that the load and the faults need, and checks at the end that it is there."""

from __future__ import annotations

import contextlib
import http.client
import json
import random
from collections import Counter
from typing import Any

from .....clients.sync import Client
from .....protocols.placement.ring import partition_of
from ..mix import PARTITIONS
from ..observed import WAIT_S
from ..stepwise.cluster import MIB, SiteCluster
from ..testbed import Broken
from ..workloads.base import key_in

BATCH = 1_000

JOBS = "jobs"
JOBS_GROUP = partition_of(JOBS, PARTITIONS)
"""The partition of the long queues."""

JOB_BYTES = 200_000

LARGE = "large"
LARGE_KEYS = 8
"""Nothing overwrites the values of this cache."""

REWRITTEN = "rewritten"
"""The cache whose values the load overwrites, so that the stored amount stays the same."""

REWRITTEN_KEYS = 24
ROWS = {f"row{number}": bytes(1_500) for number in range(100)}


KEY_IN_JOBS_GROUP = key_in([JOBS_GROUP], REWRITTEN, "job")


def value_of(name: str, size: int) -> bytes:
    return random.Random(name).randbytes(size)


class Data:
    """`messages` counts those of each queue."""

    def __init__(self, cluster: SiteCluster, client: Client) -> None:
        self.messages: Counter[str] = Counter()
        self._cluster = cluster
        self._client = client

    def store(self) -> None:
        for _ in range(32):
            self._put("backlog", [bytes(16 << 10)] * 64)
        for _ in range(5):
            self._put(JOBS, [bytes(200)] * BATCH)
            self._put("delayed", [bytes(200)] * BATCH, delay=7 * 86_400)
            self._add_dead_letters()
        rewritten = self._client.cache(REWRITTEN)
        rewritten.set_many({**ROWS, KEY_IN_JOBS_GROUP: bytes(JOB_BYTES)})
        for number in range(REWRITTEN_KEYS):
            rewritten.set(str(number), bytes(MIB))
        for key in map(str, range(LARGE_KEYS)):
            self._client.cache(LARGE).set(key, value_of(key, MIB))

    def losses(self) -> list[str]:
        """Describe what is missing from the queues and from the large values."""
        losses = []
        for key in map(str, range(LARGE_KEYS)):
            if self._client.cache(LARGE).get(key) != value_of(key, MIB):
                losses.append(f"the value of {LARGE}/{key} is lost or wrong")
        for name, count in self.messages.items():
            stats = self._client.queue(name).stats()
            found = sum(stats[state] for state in ("ready", "leased", "delayed", "dead"))
            if found < count:
                losses.append(f"the queue {name} has {found} of its {count} messages")
        return losses

    def _put(self, queue: str, bodies: list[bytes], delay: float = 0) -> None:
        self.messages[queue] += len(self._client.queue(queue).put_many(bodies, delay=delay))

    def _add_dead_letters(self) -> None:
        self._put("rejected", [bytes(200)] * BATCH)
        letters = self._client.queue("rejected").get_many(BATCH, timeout=WAIT_S)
        rows = [{"id": one.id, "token": one.token, "reason": "spam"} for one in letters]
        self._post("/api/queue/settle?name=rejected", {"reject": rows})

    def _post(self, path: str, body: dict[str, Any]) -> None:
        """Send a batch over HTTP, where each row can have its own reason."""
        address = self._cluster.http[0].removeprefix("http://")
        connection = http.client.HTTPConnection(address, timeout=4 * WAIT_S)
        with contextlib.closing(connection):
            connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            text = f"POST {path}: {response.status} {response.read()!r:.300}"
        if response.status >= 300:
            raise Broken(text)
