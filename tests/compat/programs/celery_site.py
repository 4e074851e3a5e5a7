"""A Celery site, as any release with Celery runs it. Arguments: a step and the site's URL.

`leave` leaves work waiting, `finish` checks that a worker completes it, and `work` is a worker.
"""

import sys
from datetime import UTC, datetime

from celery import Celery, chord
from celery.app.trace import build_tracer
from kombu import Exchange, Queue

import coterie.clients.contrib.celery  # noqa: F401
from coterie.clients.contrib.celery.beat import Scheduler

step, url = sys.argv[1:]
WAIT_S = 60
EVENTS = Exchange("events", "topic")

app = Celery(broker=url, backend=url)
app.conf.beat_schedule = {"hourly": {"task": "total", "schedule": 3600, "args": [[]]}}
app.conf.result_expires = None  # or beat would also run Celery's cleanup
prefixed = Celery(broker=url, set_as_current=False)
prefixed.conf.broker_transport_options = {"global_keyprefix": "shop:"}


@app.task(name="total", shared=False)
def total(numbers):
    return sum(numbers)


def take(site, queue):
    with site.connection() as connection:
        return Queue(queue)(connection).get(no_ack=True)


def run_one(queue):
    message = take(app, queue)
    args, kwargs, embedded = message.payload
    request = {**message.headers, **embedded, "delivery_info": message.delivery_info}
    build_tracer("total", total, app=app)(request["id"], args, kwargs, request)


def runs_of_beat():
    scheduler = Scheduler(app)
    scheduler.tick()
    scheduler.close()
    return scheduler.schedule["hourly"].total_run_count


def leave():
    total.apply_async([[1]], task_id="finished")
    run_one("celery")
    header = [total.s([2]), total.s([3]), total.s([4])]
    chord(header, total.s().set(task_id="chord")).delay()
    run_one("celery")
    total.apply_async([[5]], task_id="waiting", priority=3)
    total.apply_async([[6]], task_id="delayed", countdown=3)
    (total.s([7]) | total.si([8]).set(task_id="chain")).delay()
    with app.connection() as connection:
        Queue("routed", EVENTS, "order.#")(connection).declare()
    prefixed.send_task("total", [[9]], task_id="prefixed", queue="shop")
    long_ago = datetime(2000, 1, 1, tzinfo=UTC)
    app.conf.beat_schedule["hourly"] |= {"last_run_at": long_ago, "options": {"queue": "beat"}}
    assert runs_of_beat() == 1


def finish():
    with app.connection() as connection:
        connection.Producer().publish("routed", "order.paid", exchange="events")
    assert take(app, "routed").payload == "routed"
    assert take(prefixed, "shop").headers["id"] == "prefixed"
    assert runs_of_beat() == 1
    results = {"finished": 1, "chord": 9, "waiting": 5, "delayed": 6, "chain": 8}
    assert {name: app.AsyncResult(name).get(WAIT_S) for name in results} == results


def work():
    app.worker_main(["-q", "worker", "-P", "threads", "-c", "2", "--without-mingle"])


{"leave": leave, "finish": finish, "work": work}[step]()
