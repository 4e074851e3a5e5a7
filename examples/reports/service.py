"""A FastAPI service that builds reports in the background."""

import asyncio
import json
import signal
import threading
from contextlib import asynccontextmanager
from functools import partial
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException, Query, Request, WebSocket
from fastapi.responses import JSONResponse, StreamingResponse
from pydantic import BaseModel

import coterie

client = coterie.AsyncClient()  # reads COTERIE_ENDPOINTS, and connects on first use
jobs = client.queue("report-jobs", codec="json")
finished = client.topic("finished-reports", codec="json")
reports = client.cache("reports", near=1_000)
hits = client.cache("report-hits")
balances = client.cache("balances", codec="json")


@asynccontextmanager
async def lifespan(app):
    app.state.stopping = watch_signals()  # see Shutdown
    async with client, jobs.consume(build, concurrency=4) as worker, on_signal(worker.stop):
        yield


app = FastAPI(lifespan=lifespan)


class Report(BaseModel):
    customer: int
    total: int


@app.get("/reports/{customer}")
@reports.memoize(ttl=3600)
async def report(customer: int, year: int = Query(2030, ge=2000)) -> Report:
    await asyncio.sleep(0.5)  # stands for a slow query
    return Report(customer=customer, total=customer * year)


async def rate_limit(request: Request):
    if await hits.incr(request.client.host, ttl=60) > 5:
        raise HTTPException(429, "at most 5 requests a minute")


@app.post("/reports/{customer}", status_code=202, dependencies=[Depends(rate_limit)])
async def rebuild(customer: int, year: int = Query(2030, ge=2000)):
    return {"job": await jobs.put({"customer": customer, "year": year})}


async def build(message):
    await report.invalidate(**message.body)
    result = await report(**message.body)
    await finished.publish(result.model_dump(mode="json"))


@app.post("/invoices/{customer}", status_code=204)
async def invoice(customer: int):
    async with client.lock(f"invoices/{customer}", timeout=2):
        await asyncio.sleep(0.1)  # stands for work that must not overlap


async def locked_account(customer: int):
    async with client.lock(f"accounts/{customer}", timeout=10):
        yield str(customer)


@app.post("/deposits/{customer}")
async def deposit(amount: int, account: Annotated[str, Depends(locked_account)]):
    balance = await balances.get(account, 0) + amount
    await balances.set(account, balance)
    return {"balance": balance}


@app.websocket("/events")
async def events(socket: WebSocket):
    async def forward():
        async for message in messages:
            await socket.send_json(message.body)

    async with finished.subscribe() as messages:
        await socket.accept()
        forwarding = asyncio.create_task(forward())
        try:
            async for _ in socket.iter_text():  # ends when either side closes
                pass
        finally:
            forwarding.cancel()


async def subscription():
    async with finished.subscribe() as messages, on_signal(messages.close):
        yield messages


@app.get("/stream")
async def stream(messages: Annotated[coterie.AsyncSubscription, Depends(subscription)]):
    lines = (f"data: {json.dumps(message.body)}\n\n" async for message in messages)
    return StreamingResponse(lines, media_type="text/event-stream")


@app.exception_handler(coterie.Timeout)
@app.exception_handler(coterie.Unavailable)
@app.exception_handler(coterie.Indeterminate)
@app.exception_handler(coterie.Busy)
async def outage(request, error):
    return JSONResponse({"detail": "try again later"}, 503)


def watch_signals():
    stopping, loop = asyncio.Event(), asyncio.get_running_loop()

    def handle(uvicorn_handler, number, frame):
        loop.call_soon_threadsafe(stopping.set)
        uvicorn_handler(number, frame)

    if threading.current_thread() is threading.main_thread():  # false under TestClient
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, partial(handle, signal.getsignal(number)))
    return stopping


@asynccontextmanager
async def on_signal(stop):
    async def wait():
        await app.state.stopping.wait()
        await stop()

    waiting = asyncio.create_task(wait())
    try:
        yield
    finally:
        waiting.cancel()
