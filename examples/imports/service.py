"""A FastAPI service that imports each tenant's data in 500 parts, and shows the progress."""

import json
from contextlib import asynccontextmanager
from pathlib import Path

from fastapi import FastAPI, HTTPException
from fastapi.responses import FileResponse, StreamingResponse

import coterie

PARTS = 500

client = coterie.AsyncClient()  # reads COTERIE_ENDPOINTS
jobs = client.queue("imports", codec="json")
results = client.cache("imports.results", codec="json")
flags = client.cache("imports.flags", codec="json")


@asynccontextmanager
async def lifespan(app):
    async with client:
        yield


app = FastAPI(lifespan=lifespan)


def events(values):
    lines = (f"data: {json.dumps(value)}\n\n" async for value in values)
    return StreamingResponse(lines, media_type="text/event-stream")


@app.get("/")
async def page():
    return FileResponse(Path(__file__).with_name("index.html"))


@app.put("/imports/{tenant}/{number}", status_code=202)
async def start(tenant: str, number: int):
    """It is safe to repeat, also after this process has died halfway."""
    name = f"{tenant}/{number}"
    parts = [{"import": name, "part": part} for part in range(PARTS)]
    await jobs.put_many(parts, batch=name, then={"import": name}, group=tenant)


@app.delete("/imports/{tenant}/{number}")
async def cancel(tenant: str, number: int):
    return {"cancelled": await jobs.cancel(batch=f"{tenant}/{number}", running=True)}


@app.get("/imports/{tenant}/{number}/progress")
async def progress(tenant: str, number: int):
    if await jobs.batch(name := f"{tenant}/{number}") is None:
        raise HTTPException(404, "there is no such import")
    return events(status._asdict() async for status in jobs.watch_batch(name))


@app.get("/imports/{tenant}/{number}/result")
async def result(tenant: str, number: int):
    return events(results.watch(f"{tenant}/{number}"))


@app.put("/flags/gentle", status_code=204)
async def set_gentle(on: bool):
    await flags.set("gentle", on)


@app.get("/flags/gentle")
async def gentle():
    return events(flags.watch("gentle"))


@app.get("/workers")
async def workers():
    """Each worker holds a lock, which ends with its session."""

    async def names():
        live = set()
        async for event in client.watch_locks("imports/workers/"):
            if event.kind in ("listed", "granted"):
                live.add(event.name.removeprefix("imports/workers/"))
            elif event.kind in ("released", "expired", "forced"):
                live.discard(event.name.removeprefix("imports/workers/"))
            yield sorted(live)

    return events(names())
