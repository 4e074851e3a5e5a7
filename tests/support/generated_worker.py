"""A service that knows only the package `generated`, which was made from the OpenAPI document.

Arguments: QUEUE PID URL... The process PID serves the first URL and leads the queue's partition.
A worker kills it midway, while it holds leases and the other workers have requests in flight.
"""

import base64
import io
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
from generated import Client, models
from generated.api.default import (
    configure_queue,
    delete_queue,
    get_key,
    get_queue,
    increment_key,
    peek_messages,
    put_messages,
    receive_messages,
    redrive_messages,
    set_key,
    settle_messages,
)
from generated.types import File

JOBS, BATCH, POISON, FATAL = 1_000, 100, 7, 400
NAME, PID, *URLS = sys.argv[1:]
CLIENTS = [Client(url, timeout=30, raise_on_unexpected_status=True) for url in URLS]
DEADLINE = time.monotonic() + 120
done, failed_at, victims = set(), set(), [int(PID)]


def call(operation, **arguments):
    while time.monotonic() < DEADLINE:
        for url, client in zip(URLS, CLIENTS, strict=True):
            try:
                response = operation.sync_detailed(name=NAME, client=client, **arguments)
            except httpx.TransportError:
                failed_at.add(url)
                continue
            if response.status_code != 503:
                assert response.status_code < 300, response
                return response.parsed
    raise TimeoutError(operation.__name__)


def body_of(job):
    return base64.b64encode(b"\xff%d" % job).decode()


def put(first):
    messages = [
        models.NewMessage.from_dict({"body_base64": body_of(job), "headers": {"job": str(job)}})
        for job in range(first, first + BATCH)
    ]
    return call(put_messages, body=models.PutBody(messages), idempotency_key=str(first)).ids


def work(poison):
    while (stats := call(get_queue)).ready or stats.leased:
        settled = models.SettleBody(ack=[], reject=[])
        for one in call(receive_messages, body=models.ReceiveBody(max_=20, timeout=0.5)).messages:
            job = int(one.headers["job"])
            assert one.body_base64 == body_of(job)
            if job == FATAL and victims:
                os.kill(victims.pop(), signal.SIGKILL)
            if job == poison:
                settled.reject.append(models.Reject(id=one.id, token=one.token, reason="poison"))
            else:
                done.add(job)
                settled.ack.append(models.Receipt(id=one.id, token=one.token))
        call(settle_messages, body=settled)


call(configure_queue, body=models.SettingsBody(visibility=5))
call(configure_queue, body=models.SettingsBody(max_length=JOBS))
ids = [put(first) for first in range(0, JOBS, BATCH)]
with ThreadPoolExecutor() as pool:
    list(pool.map(work, [POISON] * 4))
assert failed_at == {URLS[0]} and put(0) == ids[0]

[dead] = call(peek_messages, dead=True, full=True).items
assert (dead.body, dead.reason) == (body_of(POISON), "poison")
assert call(redrive_messages, id=dead.id).count == 1
work(None)
stats = call(get_queue)
assert done == set(range(JOBS)) and stats.put == stats.acked == JOBS, stats
assert (stats.settings.visibility, stats.settings.max_length) == (5, JOBS)
assert call(delete_queue).deleted

call(set_key, key="a/b", body=File(io.BytesIO(b"41")))
assert call(increment_key, body=models.IncrementBody("a/b")).value == 42
assert call(get_key, key="a/b").payload.read() == b"42"
