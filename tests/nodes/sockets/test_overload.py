"""A batch job against real nodes."""

import asyncio
import contextlib
import json
import urllib.request

import pytest

import coterie

from support.clusters import new_cluster
from support.processes import line, user_program

pytestmark = pytest.mark.slow


def fetch(url):
    with urllib.request.urlopen(url, timeout=30) as response:
        return json.load(response)


def terms(cluster):
    groups = fetch(f"{cluster.http[0]}/metrics")["groups"]
    return {number: group["term"] for number, group in groups.items()}


def test_a_batch_job_is_named_and_harms_nobody():
    async def write(client, task, stop):
        while not stop.is_set():
            await client.cache("bulk").set_many({f"{task}/{n}": b"v" for n in range(1_000)})

    async def job(cluster, number, stop):
        async with coterie.AsyncClient(cluster.endpoints, name="import") as client:
            await asyncio.gather(*(write(client, f"{number}/{n}", stop) for n in range(6)))

    async def flood_until_shown(cluster, bystander):
        stop = asyncio.Event()
        overloads = []
        async with asyncio.timeout(60), asyncio.TaskGroup() as jobs:
            for number in range(4):
                jobs.create_task(job(cluster, number, stop))
            while not overloads:
                await asyncio.to_thread(bystander.cache("sessions").set, "k", b"v")
                overview = await asyncio.to_thread(fetch, f"{cluster.http[0]}/api/cluster")
                overloads = overview["overloads"]
            stop.set()
        return overloads

    with new_cluster() as cluster, cluster.client() as bystander, bystander.lock("held") as grant:
        before = terms(cluster)
        overloads = asyncio.run(flood_until_shown(cluster, bystander))
        assert overloads[0]["clients"]["import"] > 0.9
        assert not grant.lost
        assert terms(cluster) == before


CHATTING = """
async def talk(client, end):
    while time.monotonic() < end:
        await client.topic("all").publish(bytes(100))

async def main():
    clients = [coterie.AsyncClient({endpoints!r}) for _ in range(150)]
    subscriptions = [await client.topic("all").subscribe(max_length=10) for client in clients]
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.readline)
    end = time.monotonic() + 6
    await asyncio.gather(*(talk(client, end) for client in clients))
    os._exit(0)

asyncio.run(main())
"""


def test_a_chat_room_harms_nobody():
    values = {f"k{n}": b"v" for n in range(600)}
    with new_cluster() as cluster, cluster.client() as bystander, contextlib.ExitStack() as stack:
        code = CHATTING.format(endpoints=list(cluster.endpoints))
        rooms = [stack.enter_context(user_program(cluster.endpoints, code)) for _ in range(3)]
        for room in rooms:
            stack.callback(room.kill)
        assert [line(room) for room in rooms] == ["ready"] * 3
        pages = bystander.cache("pages", durable=False)
        pages.set_many(values)
        with bystander.lock("held") as grant:
            before = terms(cluster)
            for room in rooms:
                print(file=room.stdin, flush=True)
            for room in rooms:
                assert room.wait(120) == 0, room.stderr.read()
            assert not grant.lost
        assert terms(cluster) == before
        assert pages.get_many(list(values)) == values
