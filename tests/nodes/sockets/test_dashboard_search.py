"""The dashboard finds a task by what its framework shows, in Chromium."""

import json
from urllib.parse import urlencode

import pytest

from support.browser import Browser
from support.clusters import new_cluster
from support.worker_sites import MODULES, framework_of, sites

pytestmark = pytest.mark.slow
KEY = "crm/<é>"


@pytest.fixture(scope="module")
def cluster():
    with new_cluster(1) as started:
        yield started


@pytest.fixture(scope="module")
def page():
    with Browser() as browser:
        yield browser


@pytest.fixture
def search(page, cluster):
    def search(queue, text):
        page.get("about:blank")
        page.get(f"{cluster.http[0]}/#/queue?{urlencode({'name': queue.name, 'find': text})}")

    yield search
    assert [line for line in page.get_log("browser") if line["source"] != "network"] == []


def id_of(sent):
    return next(getattr(sent, one) for one in ("id", "task_id", "message_id") if hasattr(sent, one))


@pytest.mark.parametrize("framework", MODULES)
def test_a_task_is_found_by_its_id_key_or_tenant(page, search, cluster, tmp_path, framework):
    prefix = "" if framework == "django" else "coterie_"
    with sites(framework_of(framework), tmp_path) as site_on:
        site = site_on(cluster)
        site.app.send("count", [(0,)] * 20)
        (plain,) = site.app.send("count", [(1,)])
        (keyed,) = site.app.send("count", [(2,)], **{f"{prefix}key": KEY, f"{prefix}group": "acme"})
        for text in (id_of(keyed), KEY, "acme"):
            search(site.queue, text)
            page.shows(f"task {id_of(keyed)} · key {KEY} · group acme", ".found")
            assert page.text(".found .call").endswith("count(2)")
        search(site.queue, f" {id_of(plain)} ")
        page.shows("count(1)", ".found")
        page.confirm("Cancel job")
        page.shows("No job or task has this id or key", ".found")
        assert site.queue.stats()["ready"] == 21


def test_a_long_queue_is_read_once_in_the_background(page, search, cluster):
    with cluster.client() as client:
        queue = client.queue("long")
        for _ in range(2):
            queue.put_many([b""] * 10_000)
        queue.put(json.dumps({"actor_name": "sync", "message_id": "a-1", "options": {}}).encode())
        search(queue, "")
        page.shows("Next messages")
        page.execute_script("""
            const fetchReal = fetch;
            const released = new Promise((resolve) => (window.release = resolve));
            window.steps = 0;
            window.fetch = async (path, options) => {
              if (path.includes("task=a-1") && ++window.steps === 3) await released;
              return fetchReal(path, options);
            };
        """)
        page.type("/a-1")
        page.wait(lambda: page.execute_script("return steps") == 3, "third request")
        page.shows("Reading the queue for a task", ".found")
        assert "No job" not in page.text(".found")
        page.execute_script("release()")
        page.shows("sync()", ".found")
        queue.pause()
        page.shows("paused", ".badge")
        assert page.execute_script("return steps") == 3 and "Reading" not in page.text(".found")
