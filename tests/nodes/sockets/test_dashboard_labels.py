"""The dashboard says what is old, loading or rounded, and shows names as they are, in Chromium."""

from urllib.parse import urlencode

import pytest

from support.browser import Browser
from support.clusters import new_cluster

pytestmark = pytest.mark.slow

HOLD = """
    const [part, fetchReal] = [arguments[0], fetch];
    const released = new Promise((resolve) => (window.release = resolve));
    const aborted = (signal) => new Promise((resolve) => (signal.onabort = resolve));
    window.fetch = async (path, options) => {
      if (path.includes(part)) await Promise.race([released, aborted(options.signal)]);
      return fetchReal(path, options);
    };
"""
"""Makes the node slow for the requests that contain a text, until `release()`."""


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
        browser.execute_cdp_cmd("Emulation.setTimezoneOverride", {"timezoneId": "Asia/Tokyo"})
        yield browser


@pytest.fixture
def visit(page, cluster):
    page.get("about:blank")
    yield lambda view, **query: page.get(f"{cluster.http[0]}/#/{view}?{urlencode(query)}")
    assert [line for line in page.get_log("browser") if line["source"] != "network"] == []


def test_an_earlier_search_cannot_be_acted_on_while_the_next_loads(page, visit, client):
    queue = client.queue("searched")
    ids = {key: queue.put(b"", key=key) for key in ("x", "xy")}
    visit("queue", name=queue.name, find="x")
    page.shows(ids["x"], ".found")
    page.execute_script(HOLD, "=xy")
    page.find_element("css selector", "main input").send_keys("y")
    assert not page.control("Cancel job").is_enabled()
    page.wait(lambda: "find=xy" in page.current_url, "second search")
    sign = "return getComputedStyle(document.querySelector('h1'), '::after').content"
    assert "Loading" in page.execute_script(sign) and not page.control("Cancel job").is_enabled()
    page.execute_script("release()")
    page.shows(ids["xy"], ".found")
    assert "Loading" not in page.execute_script(sign)
    page.control("Cancel job").click()
    assert f"Cancel job {ids['xy']} (key xy)?" in page.text("#question")


def test_a_page_cannot_be_acted_on_while_the_next_loads(page, visit, client):
    client.queue("paged").put_many([b"a body"] * 11)
    visit("queue", name="paged")
    page.shows("a body")
    page.execute_script(HOLD, "offset=10")
    page.control("Next").click()
    page.wait(lambda: not page.control("Cancel job").is_enabled(), "disabled button")
    page.execute_script("release()")
    page.wait(lambda: page.control("Cancel job").is_enabled(), "enabled button")
    page.control("Cancel job").click()
    assert "(a body)?" in page.text("#question")


def test_settings_are_exact(page, visit, client):
    queue = client.queue("exact", visibility=150, dead_retention=90_000)
    for name, every in (("a", 150), ("b", 179), ("c", 86_400.5), ("d", 60)):
        queue.schedule(name, b"", every=every)
    visit("queue", name=queue.name)
    runs = "every 2 min 30 s\nevery 2 min 59 s\nevery 1 d 0.5 s\nevery 1 min"
    page.shows(runs, "[data-label=Runs]")
    page.shows("Visibility timeout 2 min 30 s")
    page.shows("kept for 1 d 1 h")


def test_the_overview_marks_an_old_list_of_queues(page, visit, client):
    client.queue("unserved").put(b"")
    visit("")
    page.shows("unserved", "[data-label=Queue]")
    page.control("Locks").click()
    page.shows("Locks", "h1")
    page.execute_script(HOLD + "const now = Date.now; Date.now = () => now() + 90000", "api/queues")
    page.control("Overview").click()
    page.shows("Hash ring")
    assert "These figures are old, from" in page.text(".card .notice")
    page.shows("Unknown: the list of queues has not arrived")
    assert not page.text("#problem")
    page.execute_script("release()")
    page.wait(lambda: "unserved" in page.text() and "are old" not in page.text(), "current list")


def test_a_slow_node_is_not_called_unreachable(page, visit):
    visit("queues")
    page.shows("Queues", "h1")
    page.execute_script(HOLD, "api/queues")
    page.shows("Waiting for the node. These figures are old", "#problem")
    page.shows("has not responded within 7 s. These figures are old", "#problem")
    page.execute_script("release()")
    page.wait(lambda: not page.text("#problem"), "recovery")


def test_a_time_names_its_zone(page, visit, client):
    client.queue("zoned").schedule("new year", b"", cron="30 2 1 1 *", timezone="Europe/Berlin")
    visit("queue", name="zoned")
    page.shows("10:30:00", "[data-label='Next run']")
    local, _, own = page.text("[data-label='Next run']").splitlines()
    assert local.endswith("GMT+9") and "2:30:00" in own and own.endswith("GMT+1")


def test_a_direction_override_is_spelled_out_everywhere(page, visit, client):
    name, shown = "rtl\u202egnp.exe", r"rtl\u202egnp.exe"
    client.queue(name).put(f"two\nlines {name}".encode())
    client.cache(name).set("k", b"")
    with client.lock(name):
        for view in ("locks", "caches", "queues"):
            visit(view, search="rtl")
            page.shows(view.title(), "h1")
            page.shows(shown, ".listing")
            assert "\u202e" not in page.text("body")
    page.find_element("css selector", ".listing td a").click()
    page.shows(f"two\nlines {shown}", "pre")
    page.control("Purge").click()
    assert shown in page.text("h1") and shown in page.title and shown in page.text("#question")
    assert "\u202e" not in page.text("body")
