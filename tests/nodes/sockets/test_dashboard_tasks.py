"""The tasks of the four frameworks in the dashboard, in Chromium, with their real workers."""

import json
import os
import sys
from urllib.parse import urlencode

import pytest

from coterie.clients.contrib._shared.workers.schedules import run_id

from support.browser import Browser
from support.clusters import new_cluster
from support.processes import until
from support.worker_sites import MODULES, framework_of, process_group, sites, url_of

pytestmark = pytest.mark.slow
MARKUP = "<img src=x>"
HOUR_S = 3_600

DEFAULT_CELERY = """
import sys
from celery import Celery
from celery.exceptions import Reject
import coterie.clients.contrib.celery

app = Celery("tasks", broker=sys.argv[1])

@app.task(name="tasks.sync_crm")
def sync_crm(tenant):
    raise KeyError(tenant)

@app.task(name="tasks.notify", autoretry_for=(OSError,), default_retry_delay=3_600)
def notify():
    raise OSError("no route")

@app.task(name="tasks.parse")
def parse():
    raise Reject("bad payload", requeue=False)

for call in [sync_crm.s("acme")] * 20 + [notify.s(), parse.s()]:
    call.delay()
app.worker_main(["worker", "-P", "solo", "--without-mingle", "--without-gossip"])
"""


@pytest.fixture(scope="module")
def cluster():
    with new_cluster(1) as started:
        yield started


@pytest.fixture(scope="module")
def page():
    with Browser() as browser:
        yield browser


@pytest.fixture
def visit(page, cluster):
    yield lambda queue, **query: page.get(
        f"{cluster.http[0]}/#/queue?{urlencode({'name': queue.name, **query})}"
    )
    assert [line for line in page.get_log("browser") if line["source"] != "network"] == []
    assert not page.find_elements("css selector", "main img")


@pytest.fixture(params=MODULES)
def framework(request):
    return request.param


@pytest.fixture
def new_site(framework, cluster, tmp_path):
    with sites(framework_of(framework), tmp_path) as site_on:
        yield lambda **options: site_on(cluster, "lease=30", processes=1, **options)


def id_of(sent):
    return next(getattr(sent, one) for one in ("id", "task_id", "message_id") if hasattr(sent, one))


def shows_row(page, title, *texts):
    """Wait for a row of the card with this title that has all the texts."""
    rows = """return [...document.querySelectorAll("section")]
        .filter(card => card.querySelector("h2")?.innerText.startsWith(arguments[0]))
        .flatMap(card => [...card.querySelectorAll("tr")]).map(row => row.innerText)"""
    page.wait(
        lambda: any(all(one in row for one in texts) for row in page.execute_script(rows, title)),
        f"row with {texts} under {title!r}",
    )


def test_a_task_shows_as_its_call_with_its_exception(page, visit, new_site):
    site = new_site(retries=1, retry_delay_s=HOUR_S)
    (sent,) = site.app.send("fail", [(MARKUP,)])
    call = f"fail('{MARKUP}')"
    visit(site.queue)
    shows_row(page, "Next messages", call, f"task {id_of(sent)}")
    with site.worker():
        site.until(delayed=1)
        shows_row(page, "Delayed jobs", call, "ValueError: boom", "retry 1")
        page.control("Run now").click()
        assert call in page.text("#question")
        page.find_element("id", "confirm").click()
        shows_row(page, "Dead letters, newest", call, "ValueError: boom", id_of(sent))
        site.app.send("hold")
        shows_row(page, "Longest-", "hold()")


def test_celery_shows_its_failures_under_its_default_settings(page, visit, cluster, tmp_path):
    pytest.importorskip("celery")
    (tmp_path / "tasks.py").write_text(DEFAULT_CELERY)
    worker = ["tasks", url_of(cluster, "crm")]
    path = os.pathsep.join(sys.path)
    with cluster.client() as client, process_group(worker, tmp_path, PYTHONPATH=path):
        queue = client.queue("crm.celery")
        until(lambda: queue.stats()["dead"] == 21, "the dead letters", 60)
        visit(queue)
        shows_row(page, "Dead letters, newest", "tasks.sync_crm('acme')", "KeyError: 'acme'")
        shows_row(page, "Dead letters, newest", "tasks.parse()", "bad payload")
        shows_row(page, "Dead letters by cause", "KeyError", "20")
        shows_row(page, "Being retried", "tasks.notify()", "OSError: no route", "retry 1")
        assert "Outcome unknown" not in page.text()


def test_run_now_runs_a_task_that_was_sent_for_later(page, visit, new_site):
    site = new_site()
    site.app.send("count", [(7,)], **site.framework.options_for(delay_s=HOUR_S))
    visit(site.queue)
    shows_row(page, "Delayed jobs", "count(7)")
    with site.worker():
        page.confirm("Run now")
        site.until(acked=1)
    assert site.lines("done") == ["7"]


@pytest.mark.parametrize("framework", ["dramatiq", "taskiq", "django"])
def test_a_schedule_and_its_run_show_as_tasks(page, visit, new_site):
    site = new_site(every_s=3)
    with site.worker():
        site.until(schedules=1)
        visit(site.queue)
        shows_row(page, "Schedules", "count(7)", "succeeded")
        site.queue.pause()
    until(site.queue.peek, "a run that waits")
    (run,) = site.queue.peek()
    shows_row(page, "Next messages", "count(7)", f"task {run_id(site.framework.QUEUE, run)}")


def test_the_envelope_stays_open_in_a_search_result(page, visit, cluster):
    envelope = {"actor_name": MARKUP, "args": [], "message_id": MARKUP, "options": {}}
    with cluster.client() as client:
        queue = client.queue("envelopes")
        visit(queue, find=queue.put(json.dumps(envelope).encode()))
        page.shows(f"{MARKUP}()", ".found")
        assert "actor_name" not in page.text()
        page.find_element("css selector", "summary").click()
        queue.put(b"a refresh")
        page.shows("a refresh")
        assert json.dumps(envelope) in page.text(".found")
