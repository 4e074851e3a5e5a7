"""The `coterie queue` commands that find, change and schedule jobs."""

import json
import time
from datetime import datetime

import pytest
from click.testing import CliRunner

from coterie.__main__ import cli


@pytest.fixture
def run(cluster, name):
    """Run a command on the queue, and return its output. A failed one's includes the error."""

    def run(command, *arguments, code=0):
        line = ["queue", command, name, *map(str, arguments), "--endpoints", cluster.endpoints[0]]
        result = CliRunner().invoke(cli, line, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return json.loads(result.stdout) if "--json" in arguments else result.output.strip()

    return run


@pytest.fixture
def queue(client, name):
    return client.queue(name)


def test_a_reminder_is_found_moved_and_cancelled_by_its_key(run):
    first = run("put", "first", "--key", "order/1")
    assert run("put", "second", "--key", "order/1") == first
    kept = run("put", "third", "--key", "order/1", "--if-exists", "replace", "--delay", "1h")
    assert run("reschedule", "--key", "order/1", "--delay", "2h") == "1"
    found = run("find", "--key", "order/1", "--json")
    assert (found["id"], found["body"], found["state"]) == (kept, "third", "delayed")
    assert found["due_at"] == pytest.approx(time.time() + 7_200, abs=5)

    head, row = map(str.split, run("find", kept).splitlines())
    assert head[-4:] == ["STATE", "DUE", "KEY", "BODY"]
    state, day, hour, key, body = row[-5:]
    assert (state, key, body) == ("delayed", "order/1", "third")
    shown = datetime.fromisoformat(f"{day} {hour}").timestamp()
    assert shown == pytest.approx(found["due_at"], abs=2)

    assert run("cancel", "--key", "order/1") == "1"
    assert run("cancel", "--key", "order/1", code=1).startswith("0")
    assert "no such message" in run("find", kept, code=1)


def test_a_started_message_is_found_but_not_changed(run, queue):
    ids = [queue.put(b"", key=key) for key in "abc"]
    with queue.get(timeout=5):
        assert "--started" in run("find", "--key", "a", code=1)
        assert run("find", "--key", "a", "--started", "--json")["state"] == "leased"
        assert run("reschedule", *ids, "--delay", 60, code=1).startswith("2")
        assert run("cancel", *ids, code=1).startswith("2")
    queue.join(5)


def test_delayed_messages_are_listed_soonest_first_beyond_one_page(run, queue):
    late = queue.put_many([b""] * 1_000, delay=7_200)
    soon = queue.put_many([b""] * 5, delay=3_600)
    assert [one["id"] for one in run("delayed", "-n", 2_000, "--json")] == soon + late
    assert [line.split()[0] for line in run("delayed", "-n", 2).splitlines()] == ["ID", *soon[:2]]


def test_a_schedule_is_declared_listed_and_deleted(run, queue):
    times = "--cron", "30 2 * * *", "--timezone", "Asia/Kolkata"
    next_at = datetime.fromisoformat(run("schedule", "nightly", "report", *times)).timestamp()
    assert time.gmtime(next_at)[3:6] == (21, 0, 0)
    tick = run("schedule", "tick", "ping", "--every", 0.2, "--header", "a=b", "--json")
    assert (tick["every"], tick["body"]) == (0.2, "ping")
    assert queue.get(timeout=5).headers == {"a": "b", "coterie-schedule": "tick"}
    listed = run("schedules")
    assert "30 2 * * * (Asia/Kolkata)" in listed and "every 0.2 s" in listed
    run("unschedule", "tick")
    assert "no schedule 'tick'" in run("unschedule", "tick", code=1)
    assert [(s["name"], s["next_at"]) for s in run("schedules", "--json")] == [("nightly", next_at)]


def test_the_limits_are_configured_and_shown(run):
    run("configure", "--create", "--group-concurrency", 3, "--max-rate", "100/15min")
    shown = [line.split() for line in run("stats").splitlines()]
    assert ["group_concurrency", "3"] in shown and ["max_rate", "100/15m"] in shown
    changed = run("configure", "--max-rate", "none", "--reset", "group-concurrency", "--json")
    assert (changed["group_concurrency"], changed["max_rate"]) == (1, None)


@pytest.mark.parametrize(
    ("settings", "group", "limit"),
    [({"max_rate": "1/h"}, None, "max_rate=1/h"), ({"group_concurrency": 2}, "g", "concurrency=2")],
)
def test_why_names_the_limit_that_keeps_messages_waiting(run, queue, until, settings, group, limit):
    queue.configure(**settings)
    queue.put_many([b""] * 5, group=group)
    held = queue.get_many(5, timeout=5)
    with queue.consume(held.append):
        until(lambda: queue.stats()["idle"], "the waiting worker")
        report = run("why", "--interval", 0.1)
    assert limit in report and "add workers" not in report


def test_no_listing_sends_control_characters_to_the_terminal(run, queue):
    text = "a\x1b]0;title\x07\x9b2J"
    ready = queue.put(text.encode(), key=text, group=text)
    queue.put(text.encode(), key=f"{text}2", delay=60)
    queue.schedule("s", text.encode(), every=60, group=text, headers={text: text})
    for line in (["find", ready], ["peek"], ["delayed"], ["schedules"]):
        shown = run(*line)
        assert "title" in shown and shown.replace("\n", "").isprintable(), line


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("put a b --key k", "one message"),
        ("put a --if-exists replace", "needs a key"),
        ("find", "ID, or --key"),
        ("find order/1", "not a message id"),
        ("cancel", "IDS, or --key"),
        ("cancel 1 --key k", "IDS, or --key"),
        ("reschedule 1 --delay -1", "delay"),
        ("schedule s body", "--cron or --every"),
        ("schedule s body --cron daily", "no cron expression"),
        ("schedule s body --every 1 --timezone UTC", "no time zone"),
        ("configure --max-rate 20", "20/s"),
    ],
)
def test_a_slip_is_wrong_usage(run, queue, line, text):
    queue.configure()
    assert text in run(*line.split(), code=64)


@pytest.mark.parametrize(
    "line", ["find 1", "delayed", "cancel 1", "reschedule 1 --delay 0", "schedules", "unschedule s"]
)
def test_a_mistyped_queue_is_not_found(run, line):
    assert "there is no queue" in run(*line.split(), code=1)


def test_a_tenants_jobs_are_listed_moved_and_cancelled(run, queue):
    ids = run("put", "a", "b", "--group", "t").split()
    later = run("put", "c", "--group", "t", "--key", "k", "--at", "2100-01-01T00:00Z")
    assert "waits already" in run("put", "d", "--key", "k", "--if-exists", "raise", code=1)
    assert [one["id"] for one in run("peek", "--group", "t", "--json")] == ids
    assert run("reschedule", later, "--at", "2099-01-01 09:00") == "1"
    (moved,) = run("delayed", "--group", "t", "--json")
    assert moved["due_at"] == datetime(2099, 1, 1, 9).timestamp()
    assert run("configure", "--group-order", "no", "--json")["group_order"] is False
    running = queue.get(timeout=5)
    assert "--running" in run("cancel", running.id, code=1)
    assert run("cancel", "--group", "t", "--running") == "3"
    assert "marked" in run("find", running.id)
    assert "is not a time" in run("put", "e", "--at", "soon", code=2)


def test_the_largest_groups_are_listed(run, queue):
    queue.put_many([b"job"] * 3, group="large")
    queue.put(b"job", group="small")
    assert run("configure", "--group-rate", "1/h", "--json")["group_rate"] == "1/h"
    queue.get().ack(wait=True)
    listed = [(one["name"], one["waiting"], one["limit"]) for one in run("groups", "--json")]
    assert listed == [("large", 2, "group_rate"), ("small", 1, None)]
    assert [one.name for one in queue.groups(1)] == ["large"]
    assert "The largest group is “large”, with 2 waiting" in run("why")
    assert "such as" in run("configure", "--group-rate", "5", code=64)


def test_a_schedule_shows_its_last_run(run, queue):
    queue.schedule("tick", b"", every=0.2)
    message = queue.get(timeout=5)
    queue.schedule("tick", b"", every="1h")
    message.ack()
    while queue.qsize():  # Another run may have come meanwhile.
        (message := queue.get(timeout=5)).ack()
    last = {"id": message.id, "at": message.enqueued_at, "outcome": "succeeded", "failure": None}
    assert run("schedules", "--json")[0]["last_run"] == last
    assert queue.schedules()[0].last_run == tuple(last.values())
    assert run("schedules").endswith("succeeded")


def test_the_listings_show_a_task_in_place_of_its_envelope(run, queue):
    call = {"actor_name": "sync_crm", "args": ["acme"], "kwargs": {}, "message_id": "task-1"}
    message_id = queue.put(json.dumps({**call, "options": {"coterie_key": "k"}}).encode())
    task = {"framework": "dramatiq", "id": "task-1", "key": "k", "name": "sync_crm"}
    assert run("peek", "--json")[0]["task"] == {**task, "call": "sync_crm('acme')", "retries": 0}
    queue.get(timeout=5).nack(3_600, reason="KeyError: 'acme'")
    for line in (["find", message_id], ["delayed"], ["peek", "--retrying"]):
        assert {"task-1", "k", "sync_crm('acme')", "KeyError:"} <= set(run(*line).split())
    assert "sync_crm('acme')" in run("why", "--interval", 0.1)
