"""Celery tasks that fail, retry and wait. Each run leaves a line in a file."""

import os
import threading
import time
from pathlib import Path

from celery import Celery
from celery.exceptions import Reject

app = Celery(broker=os.environ["TEST_URL"], backend=os.environ["TEST_URL"])
app.conf.broker_transport = "coterie.clients.contrib.celery.transport:Transport"
app.conf.task_acks_late = os.environ["TEST_ACKS"] == "late"
DIRECTORY = Path(os.environ["TEST_DIRECTORY"])


@app.task(name="run")
def run(label):
    """It waits while the file `hold` exists."""
    with open(DIRECTORY / "runs", "a") as runs:
        runs.write(f"{label}\n")
    while (DIRECTORY / "hold").exists():
        time.sleep(0.02)
    return label


@app.task(name="sync_crm", throws=(KeyError,))
def sync_crm(tenant, padding=""):
    run(tenant)
    if not (DIRECTORY / "repaired").exists():
        raise (KeyError if tenant == "expected" else ConnectionError)(f"no CRM for {tenant}")
    return tenant


@app.task(name="flaky", autoretry_for=(ConnectionError,), default_retry_delay=3600, max_retries=2)
def flaky(tenant, padding=""):
    return sync_crm(tenant)


@app.task(name="refuse")
def refuse():
    raise Reject("bad payload")


@app.task(name="send_another")
def send_another():
    return run.apply_async(["child"], countdown=3600).id


@app.task(name="slow", time_limit=1)
def slow():
    threading.Event().wait()
