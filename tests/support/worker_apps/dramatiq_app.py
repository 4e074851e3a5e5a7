"""The jobs as Dramatiq's actors."""

from concurrent.futures import ThreadPoolExecutor

import dramatiq
from dramatiq.middleware import AsyncIO, GroupCallbacks
from dramatiq.results import ResultFailure, Results

from coterie.clients.contrib.dramatiq import (
    CoterieBroker,
    CoterieRateLimiterBackend,
    CoterieResultBackend,
)

from support import worker_jobs
from support.worker_jobs import ASYNC_JOBS, JOBS, Options

QUEUE = "default"
RESULTS = "dramatiq.results"
ODD_OPTIONS = ({"broker_priority": 10**6}, {"eta": None})


def worker_commands(options):
    sizes = f"--processes={options.processes}", f"--threads={options.threads}"
    return [("dramatiq", f"{__name__}:set_up_worker", *sizes)]


def options_for(priority=None, delay_s=None, due_at=None):
    options = {
        "broker_priority": priority,
        "delay": delay_s and delay_s * 1000,
        "eta": due_at and due_at * 1000,
    }
    return {name: value for name, value in options.items() if value}


class App:
    def __init__(self, options):
        # The latest release's workers run this too, and take no schedules.
        periodic = {"schedules": options.schedules("count")} if options.every_s else {}
        self.broker = CoterieBroker(options.url, **periodic)
        self.backend = CoterieResultBackend(options.url)
        self.broker.add_middleware(Results(backend=self.backend, store_results=options.has_results))
        self.broker.add_middleware(GroupCallbacks(CoterieRateLimiterBackend(options.url)))
        self.broker.add_middleware(AsyncIO())
        delay_ms = options.retry_delay_s * 2000  # Its jitter takes off up to half.
        retries = {"max_retries": options.retries, "min_backoff": delay_ms, "max_backoff": delay_ms}
        retries |= {"max_age": 60_000} if options.every_s else {}
        for job in (*JOBS, *ASYNC_JOBS):
            if job.__name__ != options.lacks:
                dramatiq.actor(job, broker=self.broker, **retries)
        for number in range(1, options.queues):
            self.broker.declare_queue(f"queue{number}")

    def message(self, name, *args, queue=QUEUE, **options):
        return dramatiq.Message(queue, name, args, {}, options)

    def send(self, name, calls=((),), delay=None, **options):
        def send(args):
            return self.broker.enqueue(self.message(name, *args, **options), delay=delay)

        with ThreadPoolExecutor(32) as pool:
            return list(pool.map(send, calls))

    def send_from_job(self, name, *args):
        self.broker.enqueue(self.message(name, *args))

    async def send_from_task(self, name, *args):
        self.send_from_job(name, *args)

    def send_two_steps(self, first, queue):
        second = self.message("count", 1, queue=queue, pipe_ignore=True)
        dramatiq.pipeline([self.message(first), second], broker=self.broker).run()

    def send_group(self, members, callback):
        """Each is a job's name and its arguments."""
        dramatiq.set_broker(self.broker)
        group = dramatiq.group([self.message(*one) for one in members], broker=self.broker)
        group.add_completion_callback(self.message(*callback))
        group.run()

    def results(self, messages):
        """Each job's value, or the name of its error."""

        def result(message):
            try:
                return self.backend.get_result(message, block=True, timeout=30_000)
            except ResultFailure as error:
                return error.orig_exc_type

        with ThreadPoolExecutor(32) as pool:
            return list(pool.map(result, messages))

    def close(self):
        self.broker.close()


class WaitBeforeAck(dramatiq.Middleware):
    def before_ack(self, broker, message):
        worker_jobs.wait_before_ack()


def set_up_worker():
    worker_jobs.app = App(Options.of_worker())
    worker_jobs.app.broker.add_middleware(WaitBeforeAck())
    dramatiq.set_broker(worker_jobs.app.broker)
