"""A Celery site with a queue for each tenant, at default options.

As a program, it forks all workers, so that Celery is imported only once. It stops them when its
input ends, and prints the exit codes of those that ended before or with an error.
"""

import gc
import importlib
import multiprocessing
import os
import sys

from celery import Celery, signals

import coterie.clients.contrib.celery.transport  # noqa: F401

WORKERS, QUEUES = 100, 1_000
SHARDS = 50
"""Each worker serves one shard of the tenants, except for the first, which serves all."""
STARTING = 10
"""So many start at a time, since all share one machine."""
GOSSIPING = 10
"""All workers send heartbeats, but only the last ones read them and greet the others at their
start. Both cost the square of the workers' count, which is more than two cores."""


def make_app(url):
    app = Celery("site", broker=url, backend=url, set_as_current=False)
    app.task(name="double", shared=False)(double)
    return app


def double(number):
    return 2 * number


def queue_of(number):
    return f"tenant-{number % QUEUES}"


def arguments_of(worker):
    tenants = range(QUEUES) if worker == 0 else range(worker % SHARDS, QUEUES, SHARDS)
    arguments = ["--quiet", "worker", "-c", "1", "-n", f"w{worker}@site"]
    arguments += ["-Q", ",".join(map(queue_of, tenants))]
    gossips = worker >= WORKERS - GOSSIPING
    return arguments if gossips else [*arguments, "--without-gossip", "--without-mingle"]


def main(url):
    for module in ("apps.worker", "bin.celery", "concurrency.prefork", "worker.consumer"):
        importlib.import_module(f"celery.{module}")
    app, fork = make_app(url), multiprocessing.get_context("fork")
    starting = fork.Semaphore(STARTING)

    @signals.worker_ready.connect
    def on_ready(**_):
        starting.release()
        os.write(1, b"ready\n")

    os.nice(19)  # At a real site, workers take no CPU from the nodes.
    gc.freeze()
    workers = [fork.Process(target=app.worker_main, args=[arguments_of(n)]) for n in range(WORKERS)]
    for worker in workers:
        starting.acquire()
        worker.start()
    sys.stdin.read()
    died = [worker for worker in workers if not worker.is_alive()]
    for worker in workers:
        worker.terminate()
    for worker in workers:
        worker.join()
    print([worker.exitcode for worker in workers if worker in died or worker.exitcode])


if __name__ == "__main__":
    main(sys.argv[1])
