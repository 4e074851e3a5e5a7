"""How a sender gives a Celery task its key and group."""

import subprocess
import sys
import uuid

import pytest
from celery import Celery, chain, chord, group

import coterie
import coterie.clients.contrib.celery

OWN = {"coterie_key": "order/42", "coterie_group": "acme"}


@pytest.fixture
def name():
    return uuid.uuid4().hex


@pytest.fixture
def app(cluster, name):
    url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{name}"
    with Celery(broker=url, backend=url, set_as_current=False) as app:
        yield app


@pytest.fixture
def queue(client, name):
    return client.queue(f"{name}.celery")


def task_of(app, name="job", **options):
    def job(*_):
        pass

    return app.task(job, name=name, shared=False, lazy=False, **options)


WAYS = {
    "apply_async": lambda app: task_of(app).apply_async(**OWN),
    "send_task": lambda app: app.send_task("job", **OWN),
    "headers": lambda app: app.send_task("job", headers=OWN),
    "signature": lambda app: task_of(app).s().set(**OWN).delay(),
    "decorator": lambda app: task_of(app, **OWN).delay(),
    "override": lambda app: task_of(app, coterie_key="other").apply_async(**OWN),
    "large": lambda app: app.send_task("job", ["x" * 2**20], **OWN),
}
SETTINGS = {
    "default": {},
    "unconfirmed": {"broker_transport_options": {"confirm_publish": False}},
    "protocol 1": {"task_protocol": 1},
}


@pytest.mark.parametrize(
    ("way", "settings"),
    [*((way, "default") for way in WAYS), ("send_task", "unconfirmed"), ("headers", "protocol 1")],
)
def test_a_duplicate_gets_the_result_of_the_task_that_waits(app, queue, way, settings):
    app.conf.update(SETTINGS[settings])
    first, second = WAYS[way](app), WAYS[way](app)
    assert [(one.key, one.group) for one in queue.peek(9, group="acme")] == [tuple(OWN.values())]
    assert (second.id, second.state) == (first.id, "PENDING")


def test_a_duplicates_own_id_is_revoked(app):
    for task_id in ("first", "first", "second"):
        assert app.send_task("job", task_id=task_id, **OWN).id == "first"
    assert [app.AsyncResult(one).state for one in ("first", "second")] == ["PENDING", "REVOKED"]


def test_a_duplicate_needs_no_result_backend(app):
    app.conf.result_backend = None
    assert app.send_task("job", **OWN).id == app.send_task("job", **OWN).id


def test_the_other_ways_to_treat_a_waiting_task(app, queue):
    def send(if_exists):
        return app.send_task("job", countdown=60, coterie_if_exists=if_exists, **OWN).id

    assert send("raise") != send("add") and len(queue.delayed()) == 2
    with pytest.raises(coterie.KeyExists):
        send("raise")
    last = send("replace")
    assert [last.encode() in one.body for one in queue.delayed()] == [True]


def test_a_header_can_remove_the_decorators_key(app, queue):
    job = task_of(app, **OWN)
    group([job.s().set(headers={"coterie_key": None}) for _ in range(2)]).delay()
    assert [one.key for one in queue.peek(9, group="acme")] == [None, None]


REFUSED = {
    "option": lambda app, plain, keyed: plain.apply_async(coterie_tenant="a"),
    "header": lambda app, plain, keyed: plain.apply_async(headers={"coterie_tenant": "a"}),
    "decorator": lambda app, plain, keyed: task_of(app, "odd", coterie_tenant="a").delay(),
    "link": lambda app, plain, keyed: plain.apply_async(link=plain.clone().set(coterie_tenant="a")),
    "value": lambda app, plain, keyed: keyed.apply_async(coterie_if_exists="skip"),
    "group": lambda app, plain, keyed: group(keyed, plain).delay(),
    "chord": lambda app, plain, keyed: chord([keyed, plain])(plain.clone()),
    "body": lambda app, plain, keyed: chord([plain, plain.clone()])(keyed),
    "first step": lambda app, plain, keyed: chain(keyed, plain).delay(),
    "last step": lambda app, plain, keyed: chain(plain, keyed).delay(),
    "declared step": lambda app, plain, keyed: chain(plain, task_of(app, "k", **OWN).s()).delay(),
    "nested": lambda app, plain, keyed: chain(plain, group(keyed, plain), plain).delay(),
}


@pytest.mark.parametrize("case", REFUSED)
def test_an_unknown_option_and_a_key_on_a_part_are_refused(app, queue, case):
    job = task_of(app)
    with pytest.raises(ValueError, match="coterie_"):
        REFUSED[case](app, job.s(), job.s().set(**OWN))
    assert not queue.qsize()


WITHOUT_IMPORT = """
import celery, sys
app = celery.Celery(broker=sys.argv[1])
app.conf.broker_transport = "coterie.clients.contrib.celery.transport:Transport"

@app.task(coterie_key="order/42")
def job():
    pass

print(job.delay().id)
"""


@pytest.mark.slow
def test_the_first_send_of_a_program_that_imports_nothing_has_its_options(app):
    waiting = app.send_task("job", **OWN)
    command = [sys.executable, "-c", WITHOUT_IMPORT, app.conf.broker_url]
    assert subprocess.check_output(command, text=True).strip() == waiting.id
