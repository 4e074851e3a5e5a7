"""Finding, changing and scheduling jobs over HTTP."""

import time
from urllib.parse import quote, urlencode

import pytest

from support.http_client import http_request


class Api:
    """The routes of one queue at one node."""

    def __init__(self, url, name):
        self.url, self.name = url, name
        self.path = f"/queue/{quote(name, safe='')}"

    def put(self, body, once=None, **query):
        return self._send("POST", self.path, body, once, query)

    def post(self, verb, body=None, once=None, **query):
        return self._send("POST", f"/api/queue/{verb}", body, once, {"name": self.name, **query})

    def get(self, noun, **query):
        return self._send("GET", f"/api/queue/{noun}", None, None, {"name": self.name, **query})

    def _send(self, method, path, body, once, query):
        headers = {"Idempotency-Key": once} if once else {}
        return http_request(self.url, method, f"{path}?{urlencode(query)}", body, headers=headers)


@pytest.fixture
def api(nodes, name):
    return Api(nodes[0], name)


@pytest.fixture
def queue(client, name):
    return client.queue(name)


def test_a_key_keeps_or_replaces_the_waiting_message(api, queue):
    first = api.put(b"first", key="order/1").json
    assert api.put(b"second", key="order/1").json == first
    assert api.post("put", {"messages": [{"body": "third", "key": "order/1"}]}).json == first
    assert api.put(b"fourth", key="order/1", if_exists="replace").json != first
    last = {"body": "fifth", "key": "order/1", "if_exists": "replace"}
    (kept,) = api.post("put", {"messages": [last]}).json["ids"]
    assert [(one.id, one.body, one.key) for one in queue.peek(9)] == [(kept, b"fifth", "order/1")]


def test_a_repeated_put_does_not_replace_a_newer_message(nodes, name, api, queue):
    options = {"once": "request 1", "key": "k", "if_exists": "replace"}
    first = api.put(b"old", **options).json
    queue.put(b"new", key="k", if_exists="replace")
    assert Api(nodes[1], name).put(b"old", **options).json == first
    assert [one.body for one in queue.peek(9)] == [b"new"]
    assert api.put(b"old", **options | {"key": "other"}).json != first
    assert queue.find(key="other").body == b"old"


def test_messages_are_moved_and_cancelled_by_id_or_key(api, queue):
    ids = queue.put_many([b"a", b"b", b"c"])
    keyed = queue.put(b"d", key="order/1", delay=60)
    assert api.post("reschedule", id=",".join(ids[:2]), delay="2h").json == {"count": 2}
    assert queue.find(ids[0]).due_at == pytest.approx(time.time() + 7_200, abs=5)
    assert api.post("reschedule", key="order/1", delay=0).json == {"count": 1}
    assert queue.find(keyed).state == "ready"
    assert api.post("cancel", key="order/1").json == {"count": 1}
    with queue.get(timeout=5):
        assert api.post("cancel", id=",".join(ids)).json == {"count": 2}
    assert api.post("cancel", id=ids[0]).json == {"count": 0}
    queue.join(5)


def test_a_message_is_found_by_id_or_key(api, queue):
    message = queue.put(b"remind", key="order/1", delay=3_600)
    for query in ({"id": message}, {"key": "order/1"}):
        (found,) = api.get("messages", **query).json["items"]
        assert (found["id"], found["state"], found["key"]) == (message, "delayed", "order/1")
        assert found["due_at"] == pytest.approx(time.time() + 3_600, abs=5)
    assert api.get("messages", key="order/2").json["items"] == []


@pytest.mark.parametrize("change", [{"verb": "cancel"}, {"verb": "reschedule", "delay": 60}])
def test_paging_skips_and_repeats_nothing_if_the_last_message_changes(api, queue, change):
    late = queue.put_many([b""] * 4, delay=7_200)
    soon = queue.put_many([b""] * 3, delay=3_600)
    seen, after = [], {}
    while after is not None:
        page = api.get("messages", delayed="true", limit=2, **after).json
        seen += [one["id"] for one in page["items"]]
        assert api.post(**change, id=seen[-1]).json == {"count": 1}
        after = {"after": page["next"]} if "next" in page else None
    assert seen == soon + late


def test_the_limits_are_configured_and_shown(api):
    shown = api.post("configure", {"group_concurrency": 3, "max_rate": "20/s"}).json["settings"]
    assert (shown["group_concurrency"], shown["max_rate"]) == (3, "20/s")
    shown = api.post("configure", {"max_rate": None, "reset": ["group_concurrency"]}).json
    assert (shown["settings"]["group_concurrency"], shown["settings"]["max_rate"]) == (1, None)


def test_a_release_uses_up_no_delivery(api, queue):
    queue.configure(max_deliveries=1)
    queue.put(b"job")
    for delay in (0, 3_600):
        received = http_request(api.url, "POST", f"{api.path}/receive", {"timeout": 5})
        (message,) = received.json["messages"]
        receipt = {"id": message["id"], "token": message["token"], "delay": delay}
        assert api.post("settle", {"release": [receipt]}).json == {"settled": 1, "stale": []}
    found = queue.find(message["id"])
    assert (found.state, found.deliveries) == ("delayed", 0)
    assert found.due_at == pytest.approx(time.time() + 3_600, abs=5)


def test_a_schedule_is_declared_listed_and_deleted(api, queue):
    nightly = {"cron": "30 2 * * *", "timezone": "Asia/Kolkata", "body": "report", "group": "g"}
    declared = api.post("schedule", nightly, schedule="nightly").json
    assert declared.items() >= nightly.items()
    assert time.gmtime(declared["next_at"])[3:6] == (21, 0, 0)
    tick = api.post("schedule", {"every": 0.2, "body_base64": "/w=="}, schedule="tick").json
    assert (tick["every"], tick["body_base64"], "body" in tick) == (0.2, "/w==", False)
    assert queue.get(timeout=5).body == b"\xff"
    assert http_request(api.url, "GET", api.path).json["schedules"] == 2
    assert [api.post("unschedule", schedule="tick").json["deleted"] for _ in "12"] == [True, False]
    assert api.get("schedules").json == {"items": [declared]}


def test_schedules_are_listed_page_by_page(api, queue):
    names = [f"s{number:02}" for number in range(20)]
    for name in names:
        queue.schedule(name, b"x" * 60_000, every=3_600)
    first = api.get("schedules").json
    last = api.get("schedules", after=first["next"]).json
    assert [one["name"] for one in first["items"] + last["items"]] == names
    assert "next" not in last


def test_a_mistyped_queue_is_not_found(api):
    assert api.post("cancel", key="k").error == "NotFound"
    assert api.post("reschedule", id=1, delay=1).error == "NotFound"
    assert api.post("unschedule", schedule="s").error == "NotFound"
    assert api.get("schedules").error == "NotFound"
    assert api.get("messages", key="k").error == "NotFound"
    assert api.get("messages", delayed="true").error == "NotFound"


@pytest.mark.parametrize(
    ("guess", "meant"),
    [
        ("cancel", "POST /api/queue/cancel"),
        ("7/reschedule", "POST /api/queue/reschedule"),
        ("7/release", "POST /api/queue/settle"),
        ("schedules", "GET /api/queue/schedules"),
        ("delayed", "GET /api/queue/messages"),
    ],
)
def test_a_guessed_route_names_the_right_one(api, guess, meant):
    reply = http_request(api.url, "POST", f"{api.path}/{guess}")
    assert reply.status == 404 and meant in reply.json["message"]


def schedule(**fields):
    return lambda api: api.post("schedule", {"body": "", **fields}, schedule="s")


@pytest.mark.parametrize(
    ("send", "text"),
    [
        (lambda api: api.put(b"", if_exists="replace"), "needs a key"),
        (lambda api: api.put(b"", key="k", if_exists="update"), "'keep' or 'replace'"),
        (lambda api: api.put(b"", key=""), "1 to 255 bytes"),
        (lambda api: api.put(b"", key="undefined"), "placeholder"),
        (lambda api: api.put(["a", "b"], key="k", batch="true"), "one message"),
        (lambda api: api.post("cancel"), "`id` or `key`"),
        (lambda api: api.post("cancel", id=1, key="k"), "`id` or `key`"),
        (lambda api: api.post("cancel", {"id": "1"}), "no body"),
        (lambda api: api.post("cancel", id="order/1"), "message id"),
        (lambda api: api.post("cancel", id="9" * 19), "message id"),
        (lambda api: api.post("cancel", key="é" * 200), "1 to 255 bytes"),
        (lambda api: api.post("reschedule", id=1), "`delay` is missing"),
        (lambda api: api.post("reschedule", id=1, delay=-1), "delay"),
        (lambda api: api.post("reschedule", id=1, delay=time.time()), "delay"),
        (lambda api: api.post("unschedule"), "`schedule` is missing"),
        (lambda api: api.post("unschedule", schedule="a\n"), "name"),
        (lambda api: api.post("configure", {"max_rate": "20"}), "20/s"),
        (lambda api: api.post("configure", {"group_concurrency": 0}), "group_concurrency"),
        (schedule(), "`cron` or `every`"),
        (schedule(every=1, cron="* * * * *"), "`cron` or `every`"),
        (schedule(every=1, timezone="UTC"), "no time zone"),
        (schedule(every=1, body_base64=""), "body or body_base64"),
        (schedule(every=1, delay=1), "unknown field"),
        (schedule(cron="daily"), "no cron expression"),
        (schedule(cron="0 0 30 2 *"), "0 0 30 2"),
        (schedule(cron="* * * * *", timezone="Mars"), "no time zone"),
        (schedule(cron="* * * * *", timezone="é" * 200), "no time zone"),
    ],
)
def test_a_slip_is_refused_and_creates_no_queue(api, send, text):
    reply = send(api)
    assert reply.status == 400 and text in reply.json["message"], reply
    assert http_request(api.url, "GET", api.path).status == 404


def test_a_large_scheduled_body_is_refused(api):
    assert schedule(every=1, body="x" * 70_000)(api).error == "TooLarge"


def test_a_tenants_jobs_are_listed_moved_and_cancelled(api, queue):
    messages = [{"body": str(n), "group": "t", "key": f"k{n}"} for n in range(3)]
    later = {"body": "3", "group": "t", "at": "2100-01-01T00:00:00Z"}
    ids = api.post("put", {"messages": [*messages, later, {"body": "other"}]}).json["ids"]
    assert api.put(b"", key="k1", if_exists="raise").json["error"] == "KeyExists"
    page = api.get("messages", group="t", limit=2).json
    rest = api.get("messages", group="t", after=page["next"]).json
    assert [one["id"] for one in page["items"] + rest["items"]] == ids[:3] and "next" not in rest
    assert api.post("reschedule", key="k2", at="2099-01-01T01:00:00+01:00").json == {"count": 1}
    delayed = api.get("messages", group="t", delayed="true").json["items"]
    assert [one["due_at"] for one in delayed] == [4070908800, 4102444800]
    running = queue.get(timeout=5)
    assert api.post("cancel", group="t", running="true").json == {"count": 4}
    assert api.get("messages", id=running.id).json["items"][0]["is_marked"]
    for bad in (
        {"at": "tomorrow"},
        {"at": "2099-01-01T00:00"},
        {"at": "2099-01-01T00:00Z", "delay": 1},
    ):
        assert api.put(b"", **bad).status == api.post("reschedule", key="k", **bad).status == 400


def test_a_retry_keeps_all_but_the_body(api, queue):
    job = queue.put(b"1", key="k", group="g", headers={"to": "ada"})
    receive = "POST", f"{api.path}/receive", {"timeout": 5}
    (first,) = http_request(api.url, *receive).json["messages"]
    retry = {"id": job, "token": first["token"], "body": "2"}
    assert [api.post("retry", retry).status for _ in range(2)] == [200, 409]
    (second,) = http_request(api.url, *receive).json["messages"]
    assert second.pop("due_at") == pytest.approx(time.time(), abs=5)
    assert second == first | {"body": "2", "token": second["token"], "key": "k", "group": "g"}


def test_the_largest_groups_are_listed(api):
    assert api.get("groups").status == 404
    for group in ("small", "large", "large"):
        api.put(b"job", group=group)
    assert [(one["name"], one["waiting"]) for one in api.get("groups").json["groups"]] == [
        ("large", 2),
        ("small", 1),
    ]
    assert [one["name"] for one in api.get("groups", group="small").json["groups"]] == ["small"]
    assert api.get("groups", n=0).status == 400
