"""Which value of a queue's setting is in force: a configured one, or else the last one passed."""

import asyncio

import pytest

import coterie


def settings(client, name, *names):
    stored = client.queue(name).stats()["settings"]
    return [stored[one] for one in names]


def receive(queue, how):
    return queue.get(timeout=10) if how == "get" else next(queue.messages())


@pytest.mark.parametrize("how", ["get", "iterate"])
@pytest.mark.parametrize("producer", ["client", "other"])
def test_a_workers_limit_holds_although_a_producer_came_first(client, request, name, how, producer):
    request.getfixturevalue(producer).queue(name).put(b"order 42")
    payments = client.queue(name, max_deliveries=1)
    receive(payments, how).nack()
    assert [letter.body for letter in payments.dead_letters()] == [b"order 42"]


def test_a_producers_limit_holds_although_a_worker_came_first(client, other, name):
    with pytest.raises(coterie.Empty):
        other.queue(name).get(timeout=0.1)
    queue = client.queue(name, max_length=1)
    queue.put(b"a")
    with pytest.raises(coterie.Full):
        queue.put(b"b")


def test_a_deploy_changes_a_setting_and_the_old_program_does_not_change_it_back(
    client, other, name
):
    other.queue(name, visibility=10, max_length=50).put(b"old")
    client.queue(name, visibility=30).put(b"new")  # the default, but passed
    other.queue(name, visibility=10, max_length=50).put(b"old")
    assert settings(client, name, "visibility", "max_length") == [30, 50]
    assert client.queue(name).stats()["configured"] == []


def test_none_removes_a_limit(client, other, name):
    other.queue(name, max_length=1, dead_retention=60).put(b"a")
    client.queue(name, max_length=None, dead_retention=None).put(b"b")
    assert settings(client, name, "max_length", "dead_retention") == [None, None]


def test_configure_outranks_programs_until_it_is_reset(client, other, name):
    operator = other.queue(name)
    operator.configure(max_deliveries=20)  # the default, but configured
    client.queue(name, max_deliveries=3, visibility=5).put(b"a")
    assert settings(client, name, "max_deliveries", "visibility") == [20, 5]
    assert operator.stats()["configured"] == ["max_deliveries"]
    operator.configure(reset=["max_deliveries"])
    assert settings(client, name, "max_deliveries") == [3]
    assert operator.stats()["configured"] == []


@pytest.mark.parametrize(
    ("given", "error"),
    [
        ({"reset": ["visibilty"]}, TypeError),
        ({"reset": "visibility"}, TypeError),
        ({"reset": ["visibility"], "visibility": 5}, ValueError),
    ],
)
def test_a_wrong_reset_is_refused_and_creates_no_queue(client, name, given, error):
    with pytest.raises(error):
        client.queue(name).configure(**given)
    assert not client.queue(name).delete()


def test_looking_at_a_queue_changes_no_setting(client, other, name):
    other.queue(name, visibility=10).put(b"a")
    queue = client.queue(name, visibility=99)
    assert (queue.qsize(), len(queue.peek())) == (1, 1)
    assert queue.stats()["settings"]["visibility"] == 10


def test_settings_return_to_a_queue_that_another_program_deleted_and_recreated(client, other, name):
    queue = client.queue(name, max_length=1)
    queue.put(b"a")
    other.queue(name).delete()
    other.queue(name).put(b"b")
    with pytest.raises(coterie.Full):
        queue.put(b"c")


def test_a_client_forgets_the_settings_of_a_queue_that_it_deletes(client, name):
    short = client.queue(name, max_length=1)
    short.put(b"a")
    short.delete()
    client.queue(name, visibility=5).put_many([b"a", b"b"])
    with pytest.raises(coterie.Full):
        short.put(b"c")


def test_the_async_client_passes_settings_too(cluster, other, name):
    async def put():
        async with coterie.AsyncClient(cluster.endpoints) as client:
            await client.queue(name, on_full="block").put(b"b")

    other.queue(name).put(b"a")
    asyncio.run(put())
    assert settings(other, name, "on_full") == ["block"]


def test_a_librarys_default_gives_way_to_a_passed_setting(client, other, name):
    client.queue(name).put(b"a")
    client.queue(name, defaults={"visibility": 10, "max_length": 9}).put(b"b")
    other.queue(name, visibility=60).put(b"c")
    client.queue(name, defaults={"visibility": 15}).put(b"d")
    assert settings(client, name, "visibility", "max_length") == [60, 9]
    for wrong in ({"lease": 10}, 10):
        with pytest.raises(TypeError):
            client.queue(name, defaults=wrong)


@pytest.mark.parametrize("use", [lambda queue: queue.put(b"a"), lambda queue: queue.configure()])
@pytest.mark.parametrize(
    ("setting", "configured", "passed"),
    [("max_length", None, 5), ("dead_retention", 60.0, None), ("max_rate", "9/s", "20/s")],
)
def test_a_program_is_warned_once_of_an_outranked_setting(
    client, other, name, caplog, use, setting, configured, passed
):
    other.queue(name).configure(visibility=5, **{setting: configured})
    for _ in range(2):
        use(client.queue(name, visibility=5, max_deliveries=3, **{setting: passed}))
    (warning,) = [line for line in caplog.messages if name in line]
    assert f"has {setting}={configured!r} " in warning
    assert f"ignores {setting}={passed!r};" in warning
