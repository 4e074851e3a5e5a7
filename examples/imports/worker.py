"""A worker of `service.py`. It imports parts, and merges those of a finished import."""

import asyncio
import os
import socket

import coterie

DAY = 86_400

client = coterie.AsyncClient()  # reads COTERIE_ENDPOINTS
jobs = client.queue("imports", codec="json", visibility=10, group_concurrency=8)
rows = client.cache("imports.rows", codec="json")
results = client.cache("imports.results", codec="json")
flags = client.cache("imports.flags", codec="json")


class Worker:
    """Both kinds of job can run twice after a crash, so each only overwrites its own key."""

    pause = 0.0

    async def follow_flag(self):
        async for is_gentle in flags.watch("gentle"):
            self.pause = 0.2 if is_gentle else 0.01

    async def handle(self, message):
        name = message.body["import"]
        if "part" in message.body:
            await self.import_part(name, message.body["part"])
        else:
            await self.merge(name)

    async def import_part(self, name, part):
        await asyncio.sleep(self.pause)  # stands for the tenant's API
        await rows.set(f"{name}/{part}", part, ttl=DAY)

    async def merge(self, name):
        status = await jobs.batch(name)
        if status.done < status.total:
            outcome = f"stopped after {status.done} parts"
        else:
            found = await rows.get_many([f"{name}/{part}" for part in range(status.total)])
            outcome = f"merged {len(found)} parts, with the sum {sum(found.values())}"
        await results.set(name, outcome, ttl=DAY)
        print(name, outcome, flush=True)


async def main():
    worker, name = Worker(), f"{socket.gethostname()}-{os.getpid()}"
    async with (
        client,
        client.lock(f"imports/workers/{name}"),
        jobs.consume(worker.handle, concurrency=8),
    ):
        await worker.follow_flag()


if __name__ == "__main__":
    asyncio.run(main())
