"""Tenants, the limits that bind them, and the runs of schedules in the dashboard, in Chromium."""

import threading
from contextlib import contextmanager
from urllib.parse import urlencode

import pytest

from support.browser import Browser
from support.clusters import new_cluster

pytestmark = pytest.mark.slow
LARGE = "<img src=x>,&é"


@pytest.fixture(scope="module")
def cluster():
    with new_cluster(1) as started:
        yield started


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.client() as connected:
        yield connected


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


def with_tenants(queue, small=199):
    for number in range(small):
        queue.put_many([b"job"] * 10, group=f"tenant-{number:03}")
    queue.put_many([b"job"] * 3_000, group=LARGE)
    return queue


@contextmanager
def workers(queue, count, job_s):
    done = threading.Event()
    with queue.consume(lambda _: done.wait(job_s), concurrency=count):
        try:
            yield
        finally:
            done.set()


def first_group(page):
    """The name of the largest group, and what holds it back."""
    columns = ("td[data-label=Group]:has(a)", "[data-label='Held back by']")
    return [page.text(column).partition("\n")[0] for column in columns]


def test_the_largest_group_is_listed_and_another_is_found(page, visit, client):
    queue = with_tenants(client.queue("limited", group_concurrency=2, max_rate="5/s"))
    with workers(queue, 8, 0):
        visit(queue)
        page.shows("The limit max_rate=5/s", ".verdict")
        page.wait(lambda: first_group(page) == [LARGE, "max_rate=5/s"], "largest group")
        assert f"The largest group is “{LARGE}”" in page.text(".verdict")
        assert page.text("[data-label=Ready]")[:4] in ("3,00", "2,99")
    page.type("/tenant-198")
    page.shows("tenant-198", ".found [data-label=Group]")
    assert page.text(".found [data-label=Ready]") == str(
        queue.groups(group="tenant-198")[0].waiting
    )
    assert "group tenant-198" in page.text(".found [data-label=Body]")


def test_busy_workers_do_not_blame_a_small_tenant(page, visit, client):
    queue = with_tenants(client.queue("busy", group_concurrency=2), small=20)
    with workers(queue, 4, 60):
        visit(queue)
        page.shows("All workers are busy", ".verdict")
        assert LARGE in page.text(".verdict") and "is blocked" not in page.text(".verdict")
        assert first_group(page)[0] == LARGE


@pytest.mark.parametrize(
    ("settings", "limit"),
    [
        ({"group_concurrency": 2}, "group_concurrency=2"),
        ({"group_concurrency": 8, "group_rate": "2/s"}, "group_rate=2/s"),
    ],
)
def test_every_reading_names_the_limit_that_binds(page, visit, client, settings, limit):
    queue = with_tenants(client.queue(limit, max_rate="20/s", **settings), small=0)
    with workers(queue, 8, 1):
        visit(queue)
        page.shows(limit, ".verdict")
        page.wait(lambda: first_group(page) == [LARGE, limit], "limit of the group")
        for _ in range(10):
            page.refresh()
            page.shows("waiting", ".verdict")
            assert "The limit max_rate" not in page.text(".verdict")


def test_a_tenants_backlog_is_cancelled(page, visit, client):
    queue = with_tenants(client.queue("cancelled"), small=1)
    queue.put(b"", group=LARGE, delay=3_600)
    queue.put(b"tomorrow", group="later", delay=3_600)
    visit(queue)
    page.control("Cancel backlog").click()
    assert f"group “{LARGE}” (now 3,000 ready" in page.text("#question")
    page.find_element("id", "confirm").click()
    page.shows("Cancelled 3,001 jobs.", "#outcome")
    visit(queue, find=" later ")
    page.shows("tomorrow", ".found")
    page.confirm("Cancel backlog")
    page.shows("Cancelled 1 job.", "#outcome")
    assert [queue.stats()[state] for state in ("ready", "delayed")] == [10, 0]


def test_a_dead_letter_is_found_by_its_key(page, visit, client):
    queue = client.queue("buried")
    queue.put(b"", key="order/1")
    queue.get(timeout=30).reject("no such order")
    visit(queue, find="order/1")
    page.shows("no such order", ".found")


def test_a_schedule_shows_the_time_and_outcome_of_its_last_run(page, visit, client):
    def handle(message):
        queue.schedule(message.body.decode(), message.body, every="1h")
        if message.body == b"bad":
            message.nack(reason=f"KeyError: {LARGE!r}")

    queue = client.queue("scheduled", max_deliveries=1)
    with queue.consume(handle):
        for name, every in (("bad", 1), ("good", 1), ("later", 3_600)):
            queue.schedule(name, name.encode(), every=every)
        visit(queue)
        page.shows("failed\nsucceeded", "[data-label='Last run'] .badge")
    at, _, failure, _, _, never = page.text("[data-label='Last run']").splitlines()
    assert (failure, never) == (f"KeyError: {LARGE!r}", "\N{EN DASH}")
    local = "return new Date(arguments[0] * 1000).toLocaleString()"
    assert at.startswith(page.execute_script(local, queue.schedules()[0].last_run.at))


def test_a_batch_shows_its_progress_and_is_cancelled(page, visit, client):
    queue = client.queue("batches")
    queue.put_many([b"part"] * 5, batch=LARGE, then=b"merge")
    queue.get().ack(wait=True)
    visit(queue)
    page.shows("1 of 5", "[data-label='Ended']")
    assert page.text("[data-label='Batch']") == LARGE
    page.confirm("Cancel batch")
    page.shows("5 of 5", "[data-label='Ended']")
    assert [one.body for one in queue.peek(9)] == [b"merge"]
