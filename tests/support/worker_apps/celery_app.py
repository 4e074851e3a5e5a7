"""The jobs as Celery's tasks."""

import os
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

from celery import Celery, chord, signals

from support import worker_jobs
from support.worker_jobs import JOBS, Options

QUEUE = "celery"
RESULTS = "celery.results"
ODD_OPTIONS = ({"priority": "high"}, {"priority": 10**6}, {"priority": -1}, {"countdown": -1})


def worker_commands(options):
    queues = ",".join([QUEUE, *(f"queue{number}" for number in range(1, options.queues))])
    pool = "--pool=threads", f"--concurrency={options.threads}", "--prefetch-multiplier=2"
    quiet = "--without-gossip", "--without-mingle", "--without-heartbeat"
    command = "celery", "-A", f"{__name__}:celery", "worker", "-Q", queues, *pool, *quiet
    return [(*command, "-n", f"worker{number}") for number in range(options.processes)]


def options_for(priority=None, delay_s=None, due_at=None):
    eta = due_at and datetime.fromtimestamp(due_at, UTC)
    options = {"priority": priority, "countdown": delay_s, "eta": eta}
    return {name: value for name, value in options.items() if value}


class App:
    def __init__(self, options):
        backend = options.url if options.has_results else None
        self.celery = Celery(broker=options.url, backend=backend, set_as_current=False)
        self.celery.conf.broker_transport = "coterie.clients.contrib.celery.transport:Transport"
        self.celery.conf.task_acks_late = True
        self.celery.conf.task_acks_on_failure_or_timeout = False
        retries = {"max_retries": options.retries, "default_retry_delay": options.retry_delay_s}
        for job in JOBS:
            retried = {"autoretry_for": (ValueError,), "shared": False}
            self.celery.task(job, name=job.__name__, **retries, **retried)

    def signature(self, name, *args):
        return self.celery.signature(name, args, immutable=True)

    def send(self, name, calls=((),), **options):
        with ThreadPoolExecutor(8) as pool:
            return list(pool.map(lambda args: self.celery.send_task(name, args, **options), calls))

    def send_from_job(self, name, *args):
        self.celery.tasks[name].delay(*args)

    def send_group(self, members, callback):
        header = [self.signature(*one) for one in members]
        chord(header, self.signature(*callback), app=self.celery).delay()

    def results(self, sent):
        """Each job's value, or the name of its error."""
        values = [one.get(timeout=30, propagate=False) for one in sent]
        return [type(one).__name__ if isinstance(one, Exception) else one for one in values]

    def close(self):
        self.celery.close()


if "APP_OPTIONS" in os.environ:
    worker_jobs.app = App(Options.of_worker())
    celery = worker_jobs.app.celery
    signals.task_postrun.connect(lambda **_: worker_jobs.wait_before_ack(), weak=False)
