"""A Dramatiq application with the interface that `test_workers.py` expects."""

import os
from concurrent.futures import ThreadPoolExecutor

import dramatiq
from dramatiq.results import ResultFailure, Results

from coterie.clients.contrib.dramatiq import CoterieBroker, CoterieResultBackend

from support.worker_jobs import JOBS, RETRIES

QUEUE = "default"
WORKER = ("dramatiq", f"{__name__}:set_up_worker", "--processes=2")


class App:
    def __init__(self, url, retry_delay_s=0.01):
        self.broker, self.backend = CoterieBroker(url), CoterieResultBackend(url)
        self.broker.add_middleware(Results(backend=self.backend, store_results=True))
        self.options = {"min_backoff": retry_delay_s * 1000, "max_backoff": retry_delay_s * 1000}
        for job in JOBS:
            dramatiq.actor(job, broker=self.broker, max_retries=RETRIES)

    def send(self, name, calls=((),)):
        def send(args):
            message = dramatiq.Message(QUEUE, name, args, {}, self.options)
            return self.broker.enqueue(message)

        with ThreadPoolExecutor(32) as pool:
            return list(pool.map(send, calls))

    def results(self, messages):
        """Each job's value, or the name of its error."""

        def result(message):
            try:
                return self.backend.get_result(message, block=True, timeout=30_000)
            except ResultFailure as error:
                return error.orig_exc_type

        with ThreadPoolExecutor(32) as pool:
            return list(pool.map(result, messages))


def set_up_worker():
    dramatiq.set_broker(App(os.environ["URL"]).broker)
