"""Races of `memoize` that need exact timing."""

import asyncio
import random

import pytest

from coterie.bench.verification.simulation.host import SimulatedHost
from coterie.bus.frame import Kind
from coterie.protocols.records import CLUSTER_VERSION

from support.simulated_fleet import Fleet


async def read(database):
    return database["row"]


@pytest.mark.slow
def test_the_write_of_a_cancelled_call_does_not_follow_an_invalidation(request):
    fleet, database, held = Fleet(version=CLUSTER_VERSION), {"row": "outdated"}, []
    request.addfinalizer(fleet.clients.discard)
    for name in ("slow", "other"):
        fleet.clients.hosts[name] = SimulatedHost(fleet.cluster, name, random.Random(name))
    slow, other = fleet.clients.hosts.values()
    slow_read, other_read = (
        host.client.cache("rows").memoize(key=len)(read) for host in (slow, other)
    )
    send, has_arrived = fleet.network.send, asyncio.Event()

    def hold_from_the_write_on(now, sender, to, frame, *more):
        if sender == "slow" and (held or b"outdated" in frame):
            plugin = fleet.scenario.codec.decode(frame, 0, (Kind.REQUEST,), first_contact=True)[0]
            if plugin == "mesi":
                return held.append((sender, to, frame))
        return send(now, sender, to, frame, *more)

    async def update_and_read():
        database["row"] = "current"
        await other_read.invalidate(database)
        await has_arrived.wait()
        return await other_read(database)

    fleet.network.send = hold_from_the_write_on
    cancelled = slow.spawn(slow_read(database))
    fleet.until(lambda: held, 5)
    slow.call_soon(cancelled.cancel)
    reader = other.spawn(update_and_read())
    fleet.wait(0.1)
    send(fleet.scheduler.now, *held[0])
    fleet.wait(0.1)
    other.call_soon(has_arrived.set)
    fleet.wait(1)
    fleet.network.send = send
    fleet.until(reader.done, 5)
    assert reader.result() == "current" and cancelled.cancelled()
