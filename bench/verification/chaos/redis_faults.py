"""The faults of the Redis store, as generators like those in `faults.py`.

Each leaves Redis settled and every partition serving. Those that may lose data record when.
"""

from __future__ import annotations

import contextlib
import random
import shutil
import signal
import time
from collections.abc import Iterator
from typing import Literal

import redis

from ..histories.store_losses import Loss
from .log import now
from .redis_servers import NEVER_MS, SERVICE, RedisServers
from .testbed import Testbed, wait_until

DOWN_AFTER_MS = 1000
AFTER_LOSS_S = 4.0
"""A pause, so that much of the history lies between losses, where it is checked most strictly."""


def restart(testbed: Testbed, source: random.Random) -> Iterator[float]:
    """Restart the primary with all its data, sometimes after the clients' timeout."""
    with _fault(testbed, "restart the Redis primary") as servers:
        servers.primary.stop(source.choice((signal.SIGKILL, signal.SIGTERM)))
        yield source.choice((0.0, source.uniform(0.1, 3.0), testbed.cluster.mix.timeout_s + 2.0))
        servers.primary.start()


def pause(testbed: Testbed, source: random.Random) -> Iterator[float]:
    """Commands that the nodes have given up on run when the primary resumes."""
    with _fault(testbed, "pause the Redis primary") as servers:
        servers.primary.process.send_signal(signal.SIGSTOP)
        yield source.uniform(0.2, 4.0)
        servers.primary.process.send_signal(signal.SIGCONT)


def kill_sentinels(testbed: Testbed, source: random.Random) -> Iterator[float]:
    with _fault(testbed, "kill sentinels") as servers:
        some = source.sample(servers.sentinels, source.randint(1, len(servers.sentinels)))
        for sentinel in some:
            sentinel.stop()
        yield source.uniform(1.0, 4.0)
        for sentinel in some:
            sentinel.start()


def flush(testbed: Testbed, source: random.Random) -> Iterator[float]:
    with _fault(testbed, "flush Redis", "flush") as servers:
        servers.primary.client.flushall()
        yield source.uniform(0.0, 2.0)
    yield AFTER_LOSS_S


def rollback(testbed: Testbed, source: random.Random) -> Iterator[float]:
    """Restart the primary from an older copy of its files."""
    with _fault(testbed, "roll the Redis primary back", "rollback") as servers:
        primary, copy = servers.primary, servers.directory / "copy"
        primary.stop()
        shutil.copytree(primary.directory, copy)
        primary.start()
        yield source.uniform(3.0, 6.0)
        primary.stop()
        shutil.rmtree(primary.directory)
        copy.rename(primary.directory)
        primary.start()
    yield AFTER_LOSS_S


def failover(testbed: Testbed, source: random.Random) -> Iterator[float]:
    """The sentinels replace a dead primary. It returns as a primary, until they demote it."""
    with _fault(testbed, "kill the Redis primary for a failover", "rollback") as servers:
        old = servers.primary
        servers.fail_over_after(DOWN_AFTER_MS)
        old.stop()
        wait_until("no failover", lambda: "" if servers.promoted() else "no replica was promoted")
        servers.fail_over_after(NEVER_MS)
        yield source.uniform(0.0, 3.0)
        old.start()
    yield AFTER_LOSS_S


def switchover(testbed: Testbed, source: random.Random) -> Iterator[float]:
    """A sentinel replaces a working primary, which accepts writes until it is demoted."""
    with _fault(testbed, "switch the Redis primary over", "rollback") as servers:
        sentinel = source.choice(servers.sentinels)

        def promote() -> str:
            try:
                sentinel.client.execute_command("SENTINEL", "FAILOVER", SERVICE)
            except redis.ResponseError as error:  # It has not heard from the replica lately.
                return str(error)
            return ""

        wait_until("no switchover", promote)
        while "failover_in_progress" in servers.flags(sentinel):
            time.sleep(0.1)
        yield 0.0
    yield AFTER_LOSS_S


@contextlib.contextmanager
def _fault(
    testbed: Testbed, what: str, loses: Literal["flush", "rollback"] | None = None
) -> Iterator[RedisServers]:
    servers = testbed.redis
    assert servers is not None
    began = now()
    wait_until("Redis has not settled", servers.unsettled)  # The replica has all before `began`.
    testbed.note(what)
    yield servers
    wait_until("Redis has not settled", servers.unsettled)
    # No time limit would be sound here: a home that is cut off from Redis cannot notice a loss.
    testbed.await_serving()
    if loses:
        testbed.losses.append(Loss(loses, began, now()))
        testbed.note(f"{testbed.losses[-1]}")
