"""The dashboard in Chromium, and its routes, on a real cluster with users."""

import asyncio
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from urllib.parse import urlencode

import pytest
from click.testing import CliRunner

import coterie
from coterie.__main__ import cli

from support.browser import Browser
from support.fixtures import secure_cluster  # noqa: F401
from support.http_client import http_request
from support.processes import until

pytestmark = pytest.mark.slow
MARKUP = "<img src=x onerror=alert(1)>&amp;\"'/../#?%41+é"
HOSTILE = "<img src=x>\x1b[2J\n\u202e"
SPELLED_OUT = r"<img src=x>\u001b[2J\n\u202e"
USERS = {
    "ops": ["--admin"],
    "viewer": [f"--allow={kind}:open*:read" for kind in ("lock", "queue", "cache", "topic")],
    "writer": ["--allow=queue:m*i*l:write"],
}


@pytest.fixture(scope="module")
def tokens(cluster):
    env = {"COTERIE_KEYS": cluster.keys, "COTERIE_ENDPOINTS": cluster.endpoints[0]}
    return {
        name: CliRunner()
        .invoke(cli, ["user", "add", name, "--token", *rules], env=env)
        .stdout.strip()
        for name, rules in USERS.items()
    }


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.client(name="billing", timeout=30) as connected:
        yield connected


@pytest.fixture(scope="module")
def page():
    with Browser() as browser:
        yield browser


@pytest.fixture
def visit(page, cluster, tokens):
    def visit(view, user="ops", node=0, **query):
        page.get(f"{cluster.http[node]}/#/{view}?{urlencode(query)}")
        signed_in = page.wait(lambda: page.text("#sign-out, #sign-in"), "page")
        if signed_in != f"Sign out {user}":
            if signed_in.startswith("Sign out"):
                page.control(signed_in).click()
            page.type(tokens[user] + "\n")
            page.shows(user, "#sign-out")

    yield visit
    # Script errors and violations of the content security policy.
    assert [line for line in page.get_log("browser") if line["source"] != "network"] == []


@pytest.fixture
def http(cluster, tokens):
    def http(method, path, body=None, user="ops", node=0, **query):
        headers = {"Authorization": f"Bearer {tokens[user]}"}
        return http_request(
            cluster.http[node], method, f"{path}?{urlencode(query)}", body, headers=headers
        )

    return http


def test_a_wrong_token_is_refused(page, cluster):
    page.get(cluster.http[1])
    page.shows("Sign in", "#sign-in")
    page.type("wrong\n")
    page.shows("not accepted", "#problem")


def test_a_click_redrives_pauses_and_purges(page, visit, client):
    queue = client.queue("mail")
    for reason in ("mailbox full", "no such user"):
        queue.put(reason.upper().encode())
        queue.get(timeout=30).reject(reason)
    visit("queue", "writer", name="mail")
    page.shows("mailbox full")
    page.confirm("Redrive")
    page.shows("Requeued 1 message.", "#outcome")
    page.control("Purge").click()
    page.type("\n")  # Cancel has the focus
    page.confirm("Pause")
    page.shows("paused")
    assert [message.body for message in queue.peek(5)] == [b"NO SUCH USER"]
    page.confirm("Purge")
    page.shows("Deleted 1 message.", "#outcome")
    page.confirm("Resume")
    page.shows("1 job failed for good")
    assert [queue.stats()[key] for key in ("ready", "dead", "paused")] == [0, 1, False]
    page.confirm("Delete dead letters")
    page.shows("Deleted 1 dead letter.", "#outcome")
    assert queue.stats()["dead"] == 0


def test_the_overview_names_the_queues_that_need_attention(page, visit, client):
    losing, fine = client.queue(f"codes {MARKUP}"), client.queue("reminders")
    fine.put(b"", delay=999)
    losing.put_many([b""] * 3, ttl=0.01)
    visit("")
    page.shows("3 messages recently expired", "[data-label=Why]")
    assert losing.name in page.text("[data-label=Queue]") and fine.name not in page.text()
    losing.delete()
    fine.delete()


def test_the_list_and_the_page_name_each_cause(page, visit, client):
    states = ("no workers", "paused", "full", "all busy", "blocked group", "healthy")
    queues = {state: client.queue(f"why/{number}") for number, state in enumerate(states)}
    for state, queue in queues.items():
        queue.put_many([b""] * 30, group=MARKUP if state == "blocked group" else None)
    queues["paused"].pause()
    queues["full"].configure(max_length=30)
    done = threading.Event()
    with ExitStack() as stack:
        for state in ("all busy", "blocked group"):
            stack.enter_context(queues[state].consume(lambda _: done.wait(), concurrency=2))
        stack.enter_context(queues["healthy"].consume(lambda _: None))
        stack.callback(done.set)
        visit("queues", search="why/", sort="name", order="asc")
        page.shows("\n".join(states), ".badge")
        assert page.text(".good") == "healthy"
        for state, queue in queues.items():
            visit("queue", name=queue.name)
            page.shows(state.capitalize(), ".verdict h2")
            if state == "blocked group":
                page.shows(f"Group “{MARKUP}” is blocked", ".verdict")
                page.shows("127.0.0.1", "[data-label=Address]")
                page.shows("billing", "[data-label=Worker]")
                assert page.text("[data-label=Waiting]") == "29"
                assert "No message is ready" not in page.text()
        moving = re.compile(r"In [1-9].*\nOut [1-9].*\nFailed 0")
        page.wait(lambda: queue.put(b"") and moving.search(page.text(".legend")), "rates")


def test_failures_stay_text_and_one_dead_letter_is_deleted(page, visit, client):
    queue = client.queue("open/failing")
    ids = queue.put_many([b"1", b"2", b"3"])
    for _ in range(2):
        queue.get(timeout=30).reject(HOSTILE)
    queue.get(timeout=30).nack(600, reason=HOSTILE + "x" * 400)
    page.resize(390, 800)
    visit("queue", "viewer", name=queue.name)
    page.shows(SPELLED_OUT, ".verdict.bad")
    failures = page.text("[data-label='Last failure']")
    assert failures.count(SPELLED_OUT) == failures.count("on billing") == 4  # A retry is delayed.
    assert page.text("[data-label=Count]") == "2"
    assert not re.search("[\x1b\u202e]", page.text())
    assert page.execute_script("return document.documentElement.scrollWidth") <= 390
    assert not page.control("Delete").is_enabled()
    page.resize(1280, 1000)
    visit("queue", name=queue.name)
    page.confirm("Delete")
    page.shows("Deleted 1 dead letter.", "#outcome")
    assert [letter.id for letter in queue.dead_letters()] == ids[:1]


def test_the_outcome_of_an_action_blocks_no_control(page, visit, client):
    queue = client.queue("open/covered")
    queue.put(b"")
    queue.get(timeout=30).reject()
    page.resize(1280, 300)
    visit("queue", name=queue.name)
    page.confirm("Pause")
    page.shows("paused")
    is_in_view, takes_clicks, hides_the_end = page.execute_script("""
        const outcome = document.querySelector("#outcome"), main = document.querySelector("main");
        scrollTo(0, 0);
        const { left, top, bottom } = outcome.getBoundingClientRect();
        const hit = document.elementFromPoint(left + 10, top + 10);
        scrollTo(0, document.documentElement.scrollHeight);
        const hides = outcome.getBoundingClientRect().top < main.getBoundingClientRect().bottom - 1;
        return [top > 0 && bottom <= innerHeight, hit === outcome, hides];
    """)
    page.resize(1280, 1000)
    queue.delete()
    assert (is_in_view, takes_clicks, hides_the_end) == (True, False, False)


def test_large_dead_letters_continue_on_the_next_page(page, visit, client):
    queue = client.queue("open/large")
    ids = [queue.put(letter * 400_000) for letter in (b"a", b"b", b"c")]
    for _ in ids:
        queue.get(timeout=30).reject()
    visit("queue", name=queue.name)
    page.shows("bbbb")
    assert "aaaa" not in page.text()
    page.control("Next").click()
    page.shows("aaaa")
    assert "bbbb" not in page.text() and not page.control("Next").is_enabled()
    page.control("Previous").click()
    page.shows("cccc")
    queue.delete()


def test_the_overview_says_what_an_unfinished_upgrade_withholds(page, visit):
    visit("")
    page.execute_script("""
        const fetchReal = fetch;
        const upgrade = { in_force: 6, supported: 7, withheld: "zones", waits_for: "" };
        window.fetch = async (path, options) => {
          const response = await fetchReal(path, options);
          if (!path.startsWith("api/cluster")) return response;
          return Response.json({ ...(await response.json()), upgrade });
        };
    """)
    page.shows("from cluster version 6 to 7 is unfinished, and withholds zones. Run", ".notice")
    page.refresh()


def test_a_read_only_user_cannot_purge(page, visit, client, http):
    client.queue("open").put(b"kept")
    visit("queue", "viewer", name="open")
    assert not page.control("Purge").is_enabled()
    for path in ("queue/purge", "queue/pause", "queue/resume", "lock/release"):
        assert http("POST", f"/api/{path}", user="viewer", name="open").status == 403
    for path in ("/api/queue/redrive", "/api/queue/discard"):
        assert http("POST", path, user="viewer", name="open", id=1).status == 403
    assert not page.control("Cancel job").is_enabled()
    task = {"name": "open", "task": "a-1"}
    assert http("GET", "/api/queue/messages", user="viewer", **task).status == 200
    assert http("GET", "/api/queue/messages", user="writer", **task).status == 403
    assert http("POST", "/api/queue/cancel", user="viewer", **task).status == 403
    assert http("POST", "/api/queue/reschedule", user="viewer", delay=0, **task).status == 403
    assert http("GET", "/api/queue/why", user="writer", name="open").status == 403
    assert client.queue("open").stats()["ready"] == 1


def test_a_waiter_appears_in_the_graph_and_a_forced_release_serves_it(page, visit, client, http):
    session = http("POST", "/session", {"name": "<b>stuck</b>", "ttl": 300}).json["session"]
    token = http("POST", "/lock/orders", {"session": session}).json["token"]
    visit("locks")
    page.shows("<b>stuck</b>")
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(client.lock("orders").acquire, timeout=60)
        page.shows("billing waits for <b>stuck</b> on orders", ".edge")
        until(lambda: http("GET", "/api/lock", name="orders").json["waiters"][0]["age"] > 1, "age")
        assert http("POST", "/api/lock/release", name="orders", token=token + 1).error == "LockLost"
        page.control("orders").click()
        page.confirm("Force release")
        assert waiting.result()


def test_markup_stays_text(page, visit, client):
    queue = client.queue(MARKUP)
    queue.put(MARKUP.encode(), headers={"h": MARKUP})
    queue.get(timeout=30).reject(MARKUP)
    client.cache(MARKUP).set("k", b"")
    with client.lock(MARKUP):
        for view in ("locks", "caches", "queues"):
            visit(view, search="<IMG")
            page.shows(view.title(), "h1")
            page.shows(MARKUP, ".listing")
            page.find_element("css selector", ".listing td a").click()
            page.shows(MARKUP, "h1")
    assert page.text().count(MARKUP) == 5
    assert not page.find_elements("css selector", "main img")


def test_search_sorting_and_paging_by_keyboard_on_a_phone(page, visit, client):
    page.resize(390, 800)
    with client.transaction() as transaction:
        transaction.lock_all([f"row/{number:02}" for number in range(30)])
        visit("")
        page.shows("Hash ring")
        assert page.execute_script("return document.documentElement.scrollWidth") <= 390
        page.type("2")
        page.shows("Locks", "h1")
        page.type("/row/")
        page.wait(lambda: "search=row%2F" in page.current_url, "search")
        page.shows("25 of 30")
        for order in ("ascending", "descending"):
            page.control("Name").send_keys("\n")
            page.shows("Name", f"[aria-sort={order}]")
        page.control("Next").send_keys("\n")
        page.control("Dark").click()
        page.refresh()
        page.shows("30 of 30")
        assert page.text(".listing td a").split() == [f"row/0{n}" for n in (4, 3, 2, 1, 0)]
        assert page.text("[data-theme=dark] #theme") == "Light"
    page.resize(1280, 1000)


def test_the_state_of_a_key_is_live(page, visit, client, cluster):
    client.cache("prices").set("apple", b"1")
    near = client.cache("prices", near=10, write_back=True)

    def write():
        near["apple"] = b"2"
        return True

    visit("cache", name="prices", key="apple")
    page.wait(lambda: near.get("apple") and "near cache\tExclusive" in page.text(), "state E")
    page.wait(lambda: write() and "cache\tModified" in page.text(), "state M")
    with cluster.client() as other:
        copies = [near, other.cache("prices", near=10)]
        page.wait(lambda: all(c["apple"] for c in copies) and page.text().count("Shared") == 2, "S")


def test_a_key_shows_its_existence_ttl_and_value(page, visit, client):
    cache = client.cache("sessions")
    visit("cache", name="sessions", key="ada")
    page.shows("Exists\nno")
    cache.set("ada", MARKUP.encode(), ttl=3_590)
    page.shows("Exists\nyes\nExpires\nin 59 min")
    assert "Invalid" not in page.text()
    page.control("Read value").click()
    page.shows(MARKUP, "pre")
    cache.touch("ada", None)
    page.shows("Expires\nnever")


def test_the_hit_rate_falls_when_a_cache_is_emptied(page, visit, client):
    cache = client.cache("pages", durable=False)
    keys = [str(number) for number in range(200)]
    cache.set_many(dict.fromkeys(keys, b"x"))

    def rate_while_reading():
        cache.get_many(keys)
        shown = re.search(r"Hit rate now\n([\d.]+) %", page.text())
        return float(shown[1]) if shown else 50

    visit("caches")
    page.shows("256 MiB for volatile")
    page.wait(lambda: rate_while_reading() == 100, "full hit rate")
    cache.clear()
    page.wait(lambda: rate_while_reading() == 0, "hit rate of 0")


def test_no_figure_is_cut_off_on_a_phone(page, visit, client):
    client.queue("a queue with a rather long name").put(b"x")
    cut_off = """return [...document.querySelectorAll("td")]
        .filter(cell => cell.getBoundingClientRect().right > 390).length"""
    page.resize(390, 800)
    for view, text in (("queues", "rather long"), ("caches", "for volatile"), ("", "leader")):
        visit(view)
        page.shows(text, "td")
        assert page.execute_script(cut_off) == 0
    page.resize(1280, 1000)


def test_a_client_is_listed_with_its_user_and_rate_while_connected(page, visit, cluster, http):
    def listed(user="ops"):
        return http("GET", "/api/clients", user=user, search="onerror").json["items"]

    def is_busy():
        cache.get("k")
        return any(row["requests_per_s"] > 0 for row in listed())

    with cluster.client(name=MARKUP, timeout=30) as reader:
        cache = reader.cache("prices")  # needs no session
        until(is_busy, "a rate")
        [row] = listed()
        assert (row["name"], row["user"]) == (MARKUP, "admin")
        assert listed("viewer") == []
        visit("clients", search="<IMG")
        page.shows(MARKUP, ".listing")
        assert not page.find_elements("css selector", "main img")
    until(lambda: not listed(), "the client is gone")


def test_listings_and_victims_hide_unreadable_names(page, visit, client, http):
    client.queue("secret").put(b"")
    client.cache("secret").set("k", b"")
    old, young = (http("POST", "/transaction").json for _ in range(2))
    http("POST", "/lock/open", old)
    http("POST", "/lock/secret", young)
    with ThreadPoolExecutor() as pool:
        pool.submit(http, "POST", "/lock/secret", old)
        for path in ("/api/waits", "/api/locks", "/api/queues", "/api/caches"):
            until(lambda path=path: b"secret" in http("GET", path).body, path)
            reply = http("GET", path, user="viewer", search="secret")
            assert reply.status == 200 and b"secret" not in reply.body
            assert not reply.json.get("total")
        assert http("POST", "/lock/open", young).error == "Deadlock"
    assert b"secret" not in http("GET", "/api/cluster").body
    visit("locks", "viewer")
    page.shows("open → <hidden>")


def test_topics_semaphores_and_elections_show_what_the_user_may_read(page, visit, cluster, http):
    with ThreadPoolExecutor() as pool, cluster.client(name=MARKUP, timeout=30) as owner:
        subscriptions = [owner.topic(name).subscribe() for name in ("open", MARKUP)]
        owner.topic("open").publish(b"")
        subscriptions[0].get(timeout=30)
        semaphores = [owner.semaphore("open", 3), owner.semaphore(MARKUP)]
        elections = [owner.election("open"), owner.election(MARKUP)]
        for semaphore, election in zip(semaphores, elections, strict=True):
            semaphore.acquire()
            election.campaign(b"host:80")
        pool.submit(semaphores[1].acquire)
        expected = {
            "topics": {"subscribers": 1, "published": 1, "delivered": 1},
            "semaphores": {"held": 1, "free": 2, "holders": [MARKUP], "waiters": []},
            "elections": {"leader": MARKUP, "value": "host:80"},
        }
        for view, fields in expected.items():
            visit(view)
            page.shows(view.title(), "h1")
            page.shows(MARKUP, "td:first-child")
            assert not page.find_elements("css selector", "main img")
            listed = http("GET", f"/api/{view}", user="viewer").json
            assert listed["total"] == 1 and listed["items"][0].items() >= fields.items()
            assert http("GET", f"/api/{view}", user="writer").json["items"] == []
        visit("semaphores")
        page.shows(MARKUP, "tr:first-child td:last-child")


def test_a_node_with_too_many_topics_to_list_is_named(cluster, http):
    async def subscribe_and_list():
        async with coterie.AsyncClient(cluster.endpoints, keys=cluster.keys) as client:
            held = await asyncio.gather(*[client.topic(f"t{n}").subscribe() for n in range(601)])
            await asyncio.to_thread(until, lambda: listed()["incomplete"], "the warning")
            assert len(listed()["items"]) == 50 < listed()["total"] < len(held)

    def listed():
        return http("GET", "/api/topics").json

    assert listed()["incomplete"] == []
    asyncio.run(subscribe_and_list())


def test_bad_requests_change_nothing(http):
    for query in ({"sort": "x"}, {"limit": 0}, {"offset": -1}, {"page": 1}):
        assert http("GET", "/api/queues", **query).error == "BadRequest"
    assert http("POST", "/api/queue/pause", name="typo").status == 404
    assert http("POST", "/api/queue/purge", name="typo").status == 404
    assert http("POST", "/api/queue/redrive", name="mail", id="").status == 400
    assert http("POST", "/api/queue/redrive", {"id": "1"}, name="mail").status == 400
    assert http("POST", "/api/queue/discard", name="mail").status == 400
    assert http("GET", "/api/queue/why", name="typo").status == 404
    assert http("GET", "/api/lock", name="\n").error == "BadName"
    assert http("GET", "/static/../files.py").status == 404


def test_a_killed_leader_shows_then_lost_quorum_then_old_figures(
    page, visit, cluster, client, http
):
    """Must be last: it kills every node."""
    client.queue("charted").put(b"")
    client.close()
    leader = cluster.leader()
    own, third = (node for node in range(3) if node != leader)
    visit("", node=own)
    page.shows("Tolerates 1 more node failure")
    until(lambda: any(s["queues"] for s in http("GET", "/api/cluster").json["history"]), "history")
    cluster.kill(leader)
    for text in ("Degraded", "Tolerates 0", f"node{leader + 1} does not answer", "silent"):
        page.shows(text)
    page.shows("Copies of 12 partitions do not respond")
    line = http("GET", "/api/cache/line", node=own, name="pages", key="home").json
    assert line["incomplete"] == [f"node{leader + 1}"]
    visit("caches", node=own)
    page.shows(f"do not respond: node{leader + 1}")
    page.shows("silent", "[data-label=Store]")
    visit("", node=own)
    cluster.kill(third)
    page.shows("Unavailable")
    page.shows("start it on its data")
    assert "member remove" not in page.text()
    until(lambda: "queue_count" not in http("GET", "/api/cluster", node=own).json["totals"], "gap")
    # This node could now miss the removal of a user.
    until(lambda: http("GET", "/api/locks", user="viewer", node=own).status == 503, "refusal")
    cluster.kill(own)
    page.shows("is unreachable. These figures are old", "#problem")
    page.shows("Nodes", "main.old")
