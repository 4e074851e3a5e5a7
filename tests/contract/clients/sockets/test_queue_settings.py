"""The warning for queue settings that differ from the stored ones."""

import asyncio

import pytest

import coterie

from support.processes import until


@pytest.fixture
def warnings(caplog):
    return lambda: [r.getMessage() for r in caplog.records if "exists with" in r.getMessage()]


@pytest.mark.parametrize("use", ["put", "get", "iterate"])
def test_the_first_use_warns_once(client, other, name, warnings, use):
    other.queue(name, max_length=5).put_many([b"a", b"b"])
    for _ in range(2):
        queue = client.queue(name, visibility=10, max_length=5)
        if use == "put":
            queue.put(b"c")
        elif use == "get":
            queue.get().ack()
        else:
            messages = queue.messages()
            next(messages).ack()
            messages.close()
    assert warnings() == [
        f"the queue {name!r} exists with visibility=30.0, so it ignores visibility=10.0; "
        "call configure(visibility=10.0) to change it for all clients"
    ]


@pytest.mark.parametrize(
    "given", [{"visibility": 30}, {"max_length": None}, {"dead_retention": 60}]
)
def test_a_client_that_has_used_the_queue_warns_too(client, name, warnings, given):
    client.queue(name, visibility=10, max_length=5).put(b"a")
    client.queue(name, **given).put(b"b")
    (text,) = until(warnings, "a warning")
    assert f"ignores {next(iter(given))}=" in text


def test_equal_omitted_and_configured_settings_do_not_warn(client, other, name, warnings):
    other.queue(name, visibility=10, dead_retention=60).put(b"a")
    client.queue(name).put(b"b")
    client.queue(name, visibility="10s", dead_retention=60, codec="json").put(1)
    queue = other.queue(name, visibility=15)
    queue.configure(visibility=20)
    queue.put(b"c")
    client.queue(name, visibility=20).put(b"d")  # this client last saw 10
    assert client.queue(name).qsize() == 5
    assert warnings() == []


def test_the_async_client_warns(cluster, name, warnings):
    async def put_both():
        async with coterie.AsyncClient(cluster.endpoints) as client:
            await client.queue(name).put(b"a")
            await client.queue(name, on_full="block").put(b"b")
            await client.queue(name).qsize()

    asyncio.run(put_both())
    assert "on_full='reject'" in warnings()[0]
