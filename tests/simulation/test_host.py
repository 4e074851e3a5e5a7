"""The public client on a simulated host."""

import asyncio
import random

import pytest

import coterie
from coterie.bench.verification.simulation.clock import WALL_START_S
from coterie.bench.verification.simulation.host import SimulatedHost
from coterie.protocols.records import CLUSTER_VERSION

from support.simulated_fleet import Fleet


@pytest.fixture
def fleet():
    return Fleet(version=CLUSTER_VERSION)


@pytest.fixture
def host(fleet):
    host = SimulatedHost(fleet.cluster, "client1", random.Random(1))
    fleet.clients.hosts[host.name] = host
    yield host
    host.discard()


def test_a_program_runs_in_simulated_time(fleet, host):
    async def program():
        async with host.client as client:
            await client.queue("jobs").put(b"late", delay=20)
            with pytest.raises(coterie.Empty):
                await client.queue("jobs").get(timeout=15)
            with pytest.raises(coterie.BrokenBarrier):
                await client.barrier("both", 2).wait(timeout=2)
            return await client.queue("jobs").get()

    began_s, task = fleet.scheduler.now, host.spawn(program())
    fleet.until(task.done, 21)
    assert fleet.scheduler.now > began_s + 19
    assert task.result().enqueued_at == pytest.approx(WALL_START_S + began_s, abs=0.01)


def test_a_frozen_host_loses_its_lock_by_its_own_clock(fleet, host):
    task = host.spawn(host.client.lock("a").__aenter__())
    fleet.wait(15)
    assert not task.result().lost
    host.loop.freeze(fleet.scheduler.now + 20)
    fleet.wait(10)
    assert task.result().lost


@pytest.mark.parametrize("in_callback", [False, True])
def test_an_error_fails_the_run(fleet, host, in_callback):
    async def program():
        if in_callback:
            asyncio.get_running_loop().call_later(1, int, "a")
        else:
            int("a")

    host.spawn(program())
    with pytest.raises(ValueError, match="invalid literal"):
        fleet.wait(2)
