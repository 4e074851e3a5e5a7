"""Times blocking calls through a relay against direct ones, in alternating runs on one cluster.

python docs/figures/relayed.py [--secure]
"""

from __future__ import annotations

import itertools
import json
import socket
import statistics
import sys
import time
from collections.abc import Callable
from unittest import mock

import coterie
from coterie.nodes.local import launcher
from coterie.nodes.local.layout import node_flags
from coterie.protocols.placement.ring import partition_of
from coterie.protocols.raft.settings import PARTITIONS

PAIRS, CALLS, KEYS = 15, 300, 500


def calls_of(
    client: coterie.Client, keys: list[str], queue: str
) -> dict[str, Callable[[], object]]:
    cache, lock, next_key = client.cache("c"), client.lock("l"), itertools.cycle(keys).__next__
    jobs = client.queue(queue)
    return {
        "`set`": lambda: cache.set(next_key(), b"value"),
        "`get`": lambda: cache.get(next_key()),
        "`put`": lambda: jobs.put(b"job"),
        "Lock and release": lambda: (lock.acquire(), lock.release()),
    }


def median_s(call: Callable[[], object]) -> float:
    times = []
    for _ in range(CALLS):
        began = time.perf_counter()
        call()
        times.append(time.perf_counter() - began)
    return statistics.median(times)


def compare(cluster: coterie.LocalCluster) -> dict[str, float]:
    """Return the median ratio of each call."""
    relay = (cluster.leader() + 1) % 3
    far = [group for group in range(1, PARTITIONS + 1) if cluster.leader(group) != relay]
    names = [f"name-{number}" for number in range(3 * KEYS)]
    keys = [name for name in names if partition_of(f"c/{name}", PARTITIONS) in far][:KEYS]
    queue = next(name for name in names if partition_of(name, PARTITIONS) in far)
    with (
        cluster.client() as direct,
        coterie.Client(cluster.endpoints[relay], keys=cluster.keys) as relayed,
    ):
        assert relayed.status()["relayed"] and not direct.status()["relayed"]
        ours, theirs = calls_of(relayed, keys, queue), calls_of(direct, keys, queue)
        ratios = {}
        for name in ours:
            pairs = [(median_s(ours[name]), median_s(theirs[name])) for _ in range(PAIRS)]
            ratios[name] = statistics.median(slow / fast for slow, fast in pairs)
        return ratios


def main() -> None:
    with socket.socket() as unreachable:
        unreachable.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unreachable.getsockname()[1]}"
        with (
            mock.patch.object(
                launcher, "node_flags", lambda *plan: node_flags(*plan) | {"advertise": address}
            ),
            coterie.LocalCluster(3, keys="--secure" in sys.argv) as cluster,
        ):
            print(json.dumps(compare(cluster)))


if __name__ == "__main__":
    main()
