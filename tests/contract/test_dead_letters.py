"""Every dead letter can be listed, and dead letters can be redriven or discarded by cause."""

import asyncio
import http.client
import json
import subprocess
import sys
from contextlib import closing
from urllib.parse import urlencode, urlsplit

import pytest


def bury(cluster, name, reasons, body=b""):
    """Reject a message for each reason, and return the ids."""

    async def reject_all():
        async with cluster.async_client() as client:
            queue = client.queue(name)
            if body:
                ids = [await queue.put(body) for _ in reasons]
            else:
                ids = await queue.put_many([body] * len(reasons))
            left = dict(zip(ids, reasons, strict=True))
            while left:
                held = await queue.get_many(min(len(left), 500), timeout=30)
                await asyncio.gather(*(one.reject(left.pop(one.id)) for one in held))
            return ids

    return asyncio.run(reject_all())


def ids_of(letters):
    return [letter.id for letter in letters]


def call(cluster, target, key=None, **query):
    method, path = target.split()
    headers = {"Idempotency-Key": key} if key else {}
    address = urlsplit(cluster.http[0]).netloc
    with closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        connection.request(method, f"/api/queue/{path}?{urlencode(query)}", headers=headers)
        response = connection.getresponse()
        return response.status, json.load(response)


@pytest.mark.parametrize(("count", "size"), [(2_100, 0), (5, 400_000)])
def test_a_listing_continues_beyond_its_limits(cluster, client, name, count, size):
    ids = bury(cluster, name, ["bad"] * count, b"x" * size)
    queue = client.queue(name)
    pages = [ids_of(queue.dead_letters(5_000, after=None))]
    while pages[-1]:
        assert queue.discard(pages[-1][-1:]) == 1, "the cursor's message may be gone"
        pages.append(ids_of(queue.dead_letters(5_000, after=pages[-1][-1])))
    assert len(pages) == 4
    assert [one for page in pages for one in page] == ids


def test_a_cause_selects_letters_behind_many_others(cluster, client, name):
    ids = bury(cluster, name, ["invalid"] * 1_100 + ["template: a", "template: b", "spam"] * 400)
    queue = client.queue(name)
    assert queue.redrive(cause="rejected: template") == 800
    assert queue.discard(cause="rejected: spam") == 400
    assert queue.redrive(cause="rejected") == queue.discard(cause="rejected: spam") == 0
    assert queue.dead_causes() == {"rejected: invalid": 1_100}
    assert queue.qsize() == 800
    assert ids_of(queue.peek(3)) == [ids[1_100], ids[1_101], ids[1_103]]


def test_each_name_of_dead_causes_selects_what_it_counts(cluster, client, name):
    bury(cluster, name, [f"cause {n}" for n in range(25) for _ in range(n + 1)])
    queue = client.queue(name)
    causes = queue.dead_causes()
    assert causes.pop("other") == 15
    for resolve in (queue.redrive, queue.discard):
        with pytest.raises(ValueError, match="pass their ids"):
            resolve(cause="other")
    assert {cause: queue.discard(cause=cause) for cause in causes} == causes
    assert queue.dead_causes() == {f"rejected: cause {n}": n + 1 for n in range(5)}


def test_the_async_client_does_the_same(cluster, name):
    ids = bury(cluster, name, ["a", "b", "a"])

    async def use():
        async with cluster.async_client() as client:
            queue = client.queue(name)
            assert ids_of(await queue.dead_letters(after=ids[0])) == ids[1:]
            assert await queue.redrive(cause="rejected: a") == 2
            assert await queue.discard(cause="rejected: b") == 1
            missing = client.queue(f"{name}-missing")
            assert await missing.dead_letters(after=ids[0]) == []
            assert await missing.redrive(cause="a") == await missing.discard(cause="b") == 0

    asyncio.run(use())


def test_a_bad_selection_changes_nothing(cluster, client, name):
    ids = bury(cluster, name, ["a"])
    queue = client.queue(name)
    for method in (queue.redrive, queue.discard):
        for cause in ("", "x" * 300, 7, ["rejected: a"]):
            with pytest.raises((TypeError, ValueError), match="dead_causes"):
                method(None, cause=cause)
        with pytest.raises(ValueError, match="surrogate"):
            method(None, cause="\udcff")
        for some in (ids, []):
            with pytest.raises(ValueError, match="not both"):
                method(some, cause="rejected: a")
    with pytest.raises(TypeError, match="purge"):
        queue.discard()
    for after in ("", "first", "-1", "9" * 30, queue.dead_letters()[0]):
        with pytest.raises((TypeError, ValueError), match="not a message id"):
            queue.dead_letters(after=after)
    assert ids_of(queue.dead_letters()) == ids


def test_http_continues_while_it_gives_next(cluster, name):
    ids = bury(cluster, name, ["bad"] * 5, b"x" * 400_000)
    pages = [call(cluster, "GET messages", name=name, dead="true")[1]]
    while "next" in pages[-1]:
        after = pages[-1]["next"]
        pages.append(call(cluster, "GET messages", name=name, dead="true", after=after)[1])
    assert [[item["id"] for item in page["items"]] for page in pages] == [
        ids[:2],
        ids[2:4],
        ids[4:],
    ]
    assert call(cluster, "GET messages", name=name, after=ids[0])[0] == 400
    assert call(cluster, "GET messages", name=name, dead="true", after="x")[0] == 400


@pytest.mark.parametrize("verb", ["redrive", "discard"])
def test_http_selects_by_cause_once_for_a_key(cluster, client, name, verb):
    ids = bury(cluster, name, ["a", "b", "a"])
    for bad in ({"cause": ""}, {"cause": "é" * 300}, {"cause": "rejected: a", "id": ids[0]}):
        assert call(cluster, f"POST {verb}", name=name, **bad)[0] == 400
    assert call(cluster, f"POST {verb}", name=name, cause="other")[0] == 400
    assert call(cluster, "POST discard", name=name)[0] == 400
    queue = client.queue(name)
    for later in (0, 1):
        response = call(cluster, f"POST {verb}", key=name, name=name, cause="rejected: a")
        assert response == (200, {"count": 2})
        assert queue.dead_causes().get("rejected: a", 0) == later
        assert queue.purge() == (2 if verb == "redrive" and not later else 0)
        bury(cluster, name, ["a"])


@pytest.mark.slow
def test_the_commands_continue_and_select(cluster, client, name):
    ids = bury(cluster, name, ["a", "b", "a", "c"])

    def run(verb, *arguments):
        command = [sys.executable, "-P", "-m", "coterie", "queue", verb, name, *arguments]
        command += ["--endpoints", ",".join(cluster.endpoints)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60)
        return done.returncode, done.stdout

    listed = json.loads(run("peek", "--dead", "--after", ids[1], "--json")[1])
    assert [letter["id"] for letter in listed] == ids[2:]
    assert run("peek", "--after", ids[1]) == run("discard") == (64, "")
    assert run("redrive", "--cause", "") == run("discard", ids[0], "--cause", "x") == (64, "")
    assert run("discard", "--cause", "other") == (64, "")
    assert run("redrive", "--cause", "rejected: a") == (0, "2\n")
    assert run("discard", "--cause", "rejected: b") == (0, "1\n")
    assert run("discard", "--cause", "rejected: b") == (1, "0\n")
    assert ids_of(client.queue(name).dead_letters()) == ids[3:]
