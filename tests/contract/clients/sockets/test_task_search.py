"""Finding, moving and cancelling a framework's task by its own id or key."""

import asyncio
import json
import uuid
from urllib.parse import urlencode

import pytest
from click.testing import CliRunner

import coterie
from coterie.__main__ import cli

from support.http_client import http_request


def task(task_id, key=None):
    """A message of Dramatiq."""
    call = {"actor_name": "sync_crm", "args": ["acme"], "kwargs": {}}
    return json.dumps({**call, "message_id": task_id, "options": {"coterie_key": key}}).encode()


def django_task(task_id, key=""):
    call = {"path": "tasks.sync_crm", "args": ["acme"], "kwargs": {}}
    return json.dumps({**call, "id": task_id, "queue_name": "default", "key": key}).encode()


@pytest.fixture
def queue(client, name):
    return client.queue(name)


@pytest.fixture
def http(cluster, name):
    def http(method, path, once=None, **query):
        headers = {"Idempotency-Key": once} if once else {}
        target = f"/api/queue/{path}?{urlencode({'name': name, **query})}"
        return http_request(cluster.http[0], method, target, headers=headers)

    return http


@pytest.mark.slow
@pytest.mark.parametrize("task_id", ["a-1", 'é/"\\', "x" * 300])
def test_a_task_is_found_moved_and_cancelled_behind_a_backlog(queue, task_id):
    queue.put_many([task_id.encode(), task(f"{task_id}0"), *[b"other"] * 1_500])
    message_id = queue.put(task(task_id))
    assert queue.find(task=task_id).id == message_id
    assert queue.reschedule(task=task_id, delay="1h") == 1
    assert queue.find(task=task_id).state == "delayed"
    assert queue.cancel(task=task_id) == 1
    assert (queue.find(task=task_id), queue.cancel(task=task_id)) == (None, 0)
    assert queue.qsize() == 1_502


def test_a_running_task_is_marked_and_a_dead_one_is_found_last(queue):
    dead = queue.put(task("1"))
    queue.get(timeout=5).reject()
    assert (queue.find(task="1").id, queue.cancel(task="1")) == (dead, 0)
    queue.put(task("1"))
    with queue.get(timeout=5) as message:
        assert (queue.find(task="1").id, queue.cancel(task="1")) == (message.id, 0)
        assert queue.cancel(task="1", running=True) == 1


def test_a_key_reaches_all_its_tasks(queue):
    for key, count in (("few", 3), ("many", 150)):
        bodies = [task(f"{key}-{number}", key) for number in range(count)]
        ids = queue.put_many(bodies, keys=[key] * count, if_exists="add")
        assert queue.find(task=f"{key}-1").id == ids[1]
        assert queue.cancel(task=key) == count


@pytest.mark.slow
def test_a_django_task_is_found_by_its_key_and_by_its_id_as_a_uuid(queue, http):
    first, second = (f"{letter * 12}a123{'f' * 16}" for letter in "cd")
    queue.put_many([b""] * 10_000)
    queue.put(b"")
    bodies = [django_task(one, "crm/acme") for one in (first, second)]
    ids = queue.put_many(bodies, keys=["f" * 16] * 2, if_exists="add")
    page = http("GET", "messages", task=first).json  # The index needs no second request.
    assert [one["id"] for one in page["items"]] == ids[:1] and "next" not in page
    assert queue.find(task="crm/acme").id == ids[1]
    assert queue.cancel(task=uuid.UUID(first)) == queue.cancel(task="crm/acme") == 1


def test_the_async_client_and_a_codec(cluster, name):
    async def main():
        async with coterie.AsyncClient(cluster.endpoints) as client:
            queue = client.queue(name, codec="json")
            assert (await queue.find(task="1"), await queue.cancel(task="1")) == (None, 0)
            await queue.put(body := json.loads(task("1")), delay="1h")
            assert await queue.reschedule(task="1", delay=0) == 1
            assert (await queue.find(task="1")).body == body

    asyncio.run(main())


def test_a_wrong_selection_is_refused(queue):
    for call in (queue.find, queue.cancel):
        for wrong in ({"task": 1}, {"task": "a", "key": "a"}):
            with pytest.raises(TypeError, match="task"):
                call(**wrong)
        with pytest.raises(ValueError, match="task"):
            call(task="")


def test_the_commands_take_a_task(cluster, queue):
    def run(command, *arguments):
        line = ["queue", command, queue.name, *arguments, "--endpoints", cluster.endpoints[0]]
        return CliRunner().invoke(cli, line, catch_exceptions=False)

    queue.put(task("a-1"))
    assert run("reschedule", "--task", "a-1", "--delay", "1h").output == "1\n"
    assert {"delayed", "a-1", "sync_crm('acme')"} <= {*run("find", "--task", "a-1").output.split()}
    assert run("cancel", "--task", "a-1").output == "1\n"
    assert run("cancel", "--task", "a-1").exit_code == run("find", "--task", "a-1").exit_code == 1
    assert run("cancel", "--task", "a-1", "--key", "k").exit_code == 64


@pytest.mark.slow
def test_a_request_searches_only_a_part_of_a_long_queue(queue, http):
    queue.put_many([b""] * 10_000)
    message_id = queue.put(task("a-1"))
    page = http("GET", "messages", task="a-1").json
    assert page["items"] == [] and page["more"]
    rest = {"task": "a-1", "after": page["next"]}
    (found,) = http("GET", "messages", **rest).json["items"]
    assert (found["id"], found["task"]["call"]) == (message_id, "sync_crm('acme')")
    assert http("POST", "cancel", task="a-1").json == {"count": 0, "next": page["next"]}
    assert http("POST", "reschedule", delay=60, **rest).json == {"count": 1}
    for _ in range(2):
        assert http("POST", "cancel", once=queue.name, **rest).json == {"count": 1}
    assert queue.find(message_id) is None


def test_the_matches_of_a_request_continue_after_its_limit(queue, http):
    ids = queue.put_many([task("1")] * 3)
    page = http("GET", "messages", task="1", limit=2).json
    rest = http("GET", "messages", task="1", limit=2, after=page["next"]).json
    assert [one["id"] for one in page["items"] + rest["items"]] == ids and "next" not in rest


@pytest.mark.parametrize(
    "query", [{"task": ""}, {"task": "a", "key": "a"}, {"task": "a", "after": "x"}, {"after": 1}]
)
def test_a_wrong_request_is_refused(queue, http, query):
    queue.configure()
    assert http("GET", "messages", **query).status == http("POST", "cancel", **query).status == 400
