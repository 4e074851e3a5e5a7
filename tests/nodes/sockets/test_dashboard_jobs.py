"""Jobs, schedules and dead letters in the dashboard, in Chromium."""

import unicodedata
from urllib.parse import urlencode

import pytest

from support.browser import Browser
from support.clusters import new_cluster
from support.http_client import http_request

pytestmark = pytest.mark.slow
MARKUP = "<img src=x>,%2C é"
HOUR_S = 3_600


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
    yield lambda view, **query: page.get(f"{cluster.http[0]}/#/{view}?{urlencode(query)}")
    # Script errors and violations of the content security policy.
    assert [line for line in page.get_log("browser") if line["source"] != "network"] == []


def bury(queue, reason, count):
    ids = queue.put_many([b"job"] * count)
    for _ in ids:
        queue.get(timeout=30).reject(reason)
    return ids


def lists(page, ids):
    page.wait(lambda: page.text("[data-label=Id]").split() == list(ids), f"list of {ids}")


def test_delayed_jobs_are_listed_soonest_first_and_cancelled_or_run(page, visit, client):
    queue = client.queue("reminders", group_concurrency=3, max_rate="20/s")
    ids = [queue.put(b"remind", delay=HOUR_S * hours) for hours in range(14, 2, -1)][::-1]
    visit("queue", name=queue.name)
    lists(page, ids[:10])
    page.shows("in 3 h", "[data-label=Due]")
    page.shows("3 jobs at a time (group_concurrency). Jobs start at up to 20/s (max_rate)")
    page.control("Next").click()
    lists(page, ids[10:])
    page.confirm("Cancel job")
    page.shows(f"Cancelled job {ids[10]}.", "#outcome")
    lists(page, ids[11:])
    page.confirm("Run now")
    lists(page, [ids[11], *ids[:10]])  # The last page has emptied.
    assert queue.find(ids[10]) is None and queue.find(ids[11]).state == "ready"


def test_a_job_is_found_by_id_or_key_in_any_state(page, visit, client):
    queue = client.queue("orders")
    (dead,) = bury(queue, "no such order", 1)
    waiting = queue.put(MARKUP.encode(), key=MARKUP, group="acme")
    visit("queue", name=queue.name, find=f" {dead} ")
    page.shows("no such order", ".found")
    assert page.text(".found .badge") == "dead"
    visit("queue", name=queue.name, find="other")
    page.shows("No job or task has this id or key", ".found")
    visit("queue", name=queue.name)
    page.wait(lambda: not page.text(".found"), "page without a search")
    page.type("/" + MARKUP)
    page.shows(f"key {MARKUP} · group acme", ".found")
    page.control("Cancel job").click()
    with queue.get(timeout=30):
        page.shows("leased", ".found .badge")
        page.find_element("id", "confirm").click()
        page.shows(f"Job {waiting} was not cancelled: a worker has it", "#outcome")
        assert not page.text(".found button")
    assert not page.find_elements("css selector", "main img")


def test_a_schedule_runs_once_more_and_is_deleted(page, visit, client, cluster):
    queue = client.queue("nightly")
    first = queue.schedule(MARKUP, b"\xff", cron="30 2 1 1 *", timezone="Europe/Berlin", group="g")
    for number in range(10):
        queue.schedule(f"report,{number}", b"report", every=3 * HOUR_S)
    visit("queue", name=queue.name)
    page.shows("30 2 1 1 *\nEurope/Berlin\nevery 3 h", "[data-label=Runs]")
    page.confirm("Run once now")
    page.shows("Put job", "#outcome")
    (run,) = queue.peek(5)
    assert (run.body, run.group, list(run.headers.values())) == (b"\xff", "g", [MARKUP])
    assert queue.schedules()[0] == first
    page.control("Next").click()
    page.wait(lambda: page.text("[data-label=Name]") == "report,9", "last page")
    page.confirm("Delete schedule")
    page.shows(MARKUP, "[data-label=Name]")
    assert len(queue.schedules()) == 10
    path = "/api/queue/schedule/run?name=nightly&schedule=report,9"
    assert http_request(cluster.http[0], "POST", path).status == 404


def test_dead_letters_come_newest_first_and_are_resolved_by_cause(page, visit, client):
    queue = client.queue("charges")
    put_first = queue.put(b"job", delay=HOUR_S)
    older = bury(queue, "ConnectionError", 11)
    queue.reschedule([put_first], delay=0)
    queue.get(timeout=30).reject("KeyError")
    visit("queue", name=queue.name)
    page.shows("KeyError", ".verdict")
    lists(page, [put_first, *older[:1:-1]])
    page.control("Next").click()
    lists(page, [older[1], older[0]])
    queue.discard(older[:2])
    lists(page, [older[3], older[2]])
    page.confirm("Delete these")
    page.shows("Deleted 9 dead letters.", "#outcome")
    page.wait(lambda: "Connection" not in page.text("[data-label=Cause]"), "list of one cause")
    page.confirm("Redrive these")
    page.shows("Requeued 1 message.", "#outcome")
    assert [message.id for message in queue.peek(5)] == [put_first]


def test_the_newest_dead_letter_comes_first(page, visit, client):
    ids = bury(client.queue("buried"), "", 2)
    visit("queue", name="buried")
    lists(page, ids[::-1])
    page.shows("Dead letters", ".verdict.warn h2")


def test_what_is_cut_can_be_reached_or_has_a_note(page, visit, client):
    large, many = client.queue("large"), client.queue("many")
    for _ in range(8):
        large.put(b"x" * 300_000 + b"the end")
    many.put_many([b""] * 1_496)
    visit("queue", name=many.name, next=990)
    page.shows("This list ends after 1,000 of 1,496")
    visit("queue", name=large.name)
    page.shows("This list ends after 3 of 8")
    assert "the end" not in page.text()
    page.control("Show all").click()
    page.shows("the end", ".found pre")
    large.delete()
    many.delete()


def test_failing_queues_come_first_and_the_list_filters_by_state(page, visit, client):
    waiting = [client.queue(f"mail/{number}") for number in range(12)]
    for queue in waiting:
        queue.put(b"")
    bury(client.queue("mail/z"), "SMTPError", 3)
    visit("")
    page.shows("mail/z", "[data-label=Queue]")
    assert "mail/0" not in page.text("[data-label=Queue]").partition("mail/z")[0]
    page.find_element("partial link text", " more").click()
    page.shows("Need attention", ".filters [aria-current]")
    page.shows("mail/9", ".listing")
    visit("queues", search="mail/")
    page.shows("no workers (12)", ".filters")
    page.control("failing (1)").click()
    page.wait(lambda: page.text(".listing td a") == "mail/z", "list of failing queues")


def test_a_pasted_search_is_found_and_back_restores_the_box(page, visit, client):
    def box():
        return page.find_element("css selector", "main input").get_property("value")

    client.queue("café").put(b"")
    client.queue("tea").put(b"")
    pasted = unicodedata.normalize("NFD", " CAFÉ ")
    visit("queues")
    page.control("Name").click()
    page.shows("Name", "[aria-sort=ascending]")
    page.type("/" + pasted)
    page.wait(lambda: page.text(".listing td a") == "café", "match")
    assert box() == pasted
    page.back()
    page.wait(lambda: "tea" in page.text(".listing") and box() == "", "empty box")


def test_a_cache_shows_its_size_and_a_wrong_link_says_so(page, visit, client):
    client.cache("prices").set_many({"apple": b"1", "pear": b"2"})
    visit("cache", name="prices")
    page.shows("Keys\n2\nSize")
    visit("cache", name="price")
    page.shows("There is no such cache")
    for view, query in (("queues", {"offset": "x"}), ("queue", {"name": "tea", "dead": "x"})):
        client.queue("tea").put(b"")
        visit(view, **query)
        page.shows("This link is damaged", "#problem")
        page.control("Go to the queues").click()
        page.shows("tea", ".listing")


def test_a_topic_says_what_it_counts(page, visit, client):
    with client.topic("news").subscribe(), client.topic("news").subscribe():
        visit("topics")
        page.shows("1", "[data-label='Subscribed clients']")
    page.shows("A client counts once for all its subscriptions")


def test_buttons_fit_a_small_phone(page, visit, client):
    queue = client.queue("phone")
    bury(queue, "ValueError", 1)
    queue.put(b"", delay=HOUR_S)
    queue.schedule("nightly", b"", every=HOUR_S)
    page.resize(320, 640)
    visit("queue", name=queue.name)
    page.control("Delete schedule")
    width, boxes = page.execute_script("""
        const boxes = [...document.querySelectorAll("td button")].map(one => {
          const { left, right, top, height } = one.getBoundingClientRect();
          return { left, right, top, height };
        });
        return [document.documentElement.scrollWidth, boxes];
    """)
    page.resize(1280, 1000)
    assert width <= 320 and len(boxes) == 8
    assert {box["height"] for box in boxes} == {40} and max(box["right"] for box in boxes) <= 320
    for first, second in zip(boxes[::2], boxes[1::2], strict=True):
        assert second["left"] >= first["right"] + 8 or second["top"] >= first["top"] + 48


def test_a_dead_node_links_to_the_others_and_a_minority_knows_no_list(page):
    with new_cluster(3) as three:
        page.get(f"{three.http[0]}/#/")
        page.shows("Tolerates 1 more node failure")
        page.control("Queues").click()
        page.shows("No queues to show")
        three.kill(0)
        page.shows("Open this page at node2, node3.", "#problem")
        page.control("node2").click()
        page.wait(lambda: page.current_url == f"{three.http[1]}/#/queues", "other node")
        three.kill(2)
        for view in ("Queues", "Locks", "Topics", "Elections"):
            page.control(view).click()
            page.shows(view, "h1")
            page.shows("Unknown", ".listing")


@pytest.mark.parametrize(
    "query",
    ["id=x", "id=1&key=k", "key=", "key=" + "%C3%A9" * 200, "newest=true", "started=true",
     "after=1", "delayed=true&after=1", "dead=true&newest=true&after=0"],
)  # fmt: skip
def test_a_wrong_selection_of_messages_is_refused(cluster, client, query):
    client.queue("checked").configure()
    reply = http_request(cluster.http[0], "GET", f"/api/queue/messages?name=checked&{query}")
    assert reply.error == "BadRequest"
