"""A Django lock with a timeout, without a network."""

import asyncio
import operator

import pytest

from coterie.clients.contrib._shared.redis_lock import _TimedHold
from coterie.clients.errors import Indeterminate
from coterie.clients.locks.lock import AsyncLock, Lock
from coterie.protocols.lock.messages import LockTimeoutSet, SetLockTimeout

from support.client_harness import Cluster, CoreClient, FakeDriver


def test_a_failed_extension_is_not_retried():
    """It could shorten the timeout that a later extension has set."""
    client = CoreClient(Cluster())
    driver = FakeDriver(client)

    async def run():
        lock = AsyncLock(driver, "a")
        await lock.acquire()
        hold = _TimedHold(Lock(lock), operator.call)
        client.lose = lambda endpoint, frame: True
        call = asyncio.create_task(hold._call(SetLockTimeout("a", hold.token, 1), LockTimeoutSet))
        await asyncio.sleep(0)
        driver.turn(6.0)
        with pytest.raises(Indeterminate):
            await call
        client.lose = lambda endpoint, frame: False
        driver.turn(3.0)

    asyncio.run(run())
    assert not client.cluster.replica.machines["lock"].index.timeouts.until
