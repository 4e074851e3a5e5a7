"""Clients keep real time while an application's test freezes it with freezegun or time-machine."""

import asyncio
import uuid
from datetime import UTC, date, datetime

import pytest
from celery import Celery
from celery.exceptions import TimeoutError as ResultTimeout
from freezegun import freeze_time

import coterie
from coterie.bus import timers
from coterie.clients.contrib.celery.cluster import cluster_at
from coterie.clients.contrib.django import CoterieCache

from support.clusters import new_cluster
from support.processes import ended, script, until

FREEZERS = {
    "freezegun": "freezegun.freeze_time('2024-03-01')",
    "freezegun-1970": "freezegun.freeze_time('1970-01-01')",
    "freezegun-tick": "freezegun.freeze_time('2024-03-01', tick=True)",
    "freezegun-ignore": "freezegun.freeze_time('2024-03-01', ignore=['coterie'])",
    "freezegun-real-asyncio": "freezegun.freeze_time('2024-03-01', real_asyncio=True)",
    "time-machine": "time_machine.travel('2024-03-01', tick=False)",
    "time-machine-tick": "time_machine.travel('2024-03-01', tick=True)",
}

PROGRAM = """
import asyncio, faulthandler, inspect, sys, time, warnings
import freezegun, time_machine

def expect_progress():
    faulthandler.dump_traceback_later(30, exit=True, file=sys.stdout)

expect_progress()
warnings.filterwarnings("ignore", ".*size changed")  # from C extensions imported in a freeze
sys.stderr = sys.stdout

async def result(value):
    return await value if inspect.isawaitable(value) else value

async def times_out(wait, error, seconds):
    began = time.clock_gettime(time.CLOCK_MONOTONIC)
    try:
        await result(wait(timeout=seconds))
    except error:
        return time.clock_gettime(time.CLOCK_MONOTONIC) - began >= seconds

async def use(coterie, client, held, idle_s):
    cache, queue = client.cache(NAME, near=10), client.queue(NAME)
    for number in range(6):
        expect_progress()
        body = b"%d" % number
        await result(cache.set("key", body, ttl=60))
        assert await result(cache.get("key")) == body
        lock = client.lock(NAME)
        assert await result(lock.acquire(timeout=30))
        await result(lock.release())
        await result(queue.put(body))
        message = await result(queue.get(timeout=30))
        assert message.body == body
        await result(message.ack())
    session = getattr(held, "_impl", held)._current()._session
    idle_since = coterie.clients.runtime.clock.now()
    assert await times_out(queue.get, coterie.Empty, idle_s)
    while idle_s > 1 and session.confirmed_at < idle_since + 0.5:  # only a timer sends that renewal
        assert await times_out(queue.get, coterie.Empty, idle_s) and not held.lost
    barrier = client.barrier(f"{NAME}{time.clock_gettime(time.CLOCK_MONOTONIC)}", 2)
    assert await times_out(barrier.wait, coterie.BrokenBarrier, 0.05)
    assert not held.lost and await result(held.locked())

async def main():
    freezer = eval(FREEZER)
    if FREEZE_FIRST:
        freezer.start()
    import coterie

    client = getattr(coterie, CLIENT)(ENDPOINTS)
    held = client.lock(NAME + "-held")
    await result(held.acquire())
    if not FREEZE_FIRST:
        await use(coterie, client, held, 0.05)
        freezer.start()
    await use(coterie, client, held, IDLE_S)
    freezer.stop()
    await use(coterie, client, held, IDLE_S)
    await result(client.close())
    print("done")

asyncio.run(main())
"""


def run(tmp_path, **constants):
    lines = "".join(f"{name.upper()} = {value!r}\n" for name, value in constants.items())
    with script(f"NAME = {uuid.uuid4().hex!r}\n{lines}{PROGRAM}", tmp_path) as program:
        output, _ = program.communicate()  # the program limits each step, not their sum
    assert (program.returncode, output.strip()) == (0, "done"), output


@pytest.mark.parametrize(
    ("client", "freezer"),
    [("Client", "freezegun"), ("AsyncClient", "freezegun"), ("AsyncClient", "freezegun-1970")],
)
def test_calls_and_timeouts_work_around_a_freeze(cluster, tmp_path, client, freezer):
    run(
        tmp_path,
        endpoints=list(cluster.endpoints),
        client=client,
        freezer=FREEZERS[freezer],
        freeze_first=False,
        idle_s=0.1,
    )


@pytest.mark.slow
@pytest.mark.parametrize("client", ["Client", "AsyncClient"])
@pytest.mark.parametrize("freeze_first", [False, True], ids=["client-first", "freeze-first"])
@pytest.mark.parametrize("freezer", FREEZERS)
def test_keepalives_hold_a_lock_through_a_freeze(cluster, tmp_path, client, freeze_first, freezer):
    run(
        tmp_path,
        endpoints=list(cluster.endpoints),
        client=client,
        freezer=FREEZERS[freezer],
        freeze_first=freeze_first,
        idle_s=2.5,
    )


@pytest.mark.slow
def test_a_local_cluster_fails_over_in_frozen_time():
    with freeze_time("2024-03-01"), new_cluster(3) as cluster, cluster.client(timeout=30) as client:
        first = cluster.leader()
        cluster.pause(first)
        assert client.cache("c").incr("n") == 1
        assert cluster.leader() != first
        cluster.resume(first)


def test_a_freeze_does_not_end_a_timeout_early():
    async def main():
        began = timers.monotonic()
        with pytest.raises(TimeoutError):
            async with timers.timeout(0.5):
                with freeze_time("2024-03-01"):
                    await asyncio.Event().wait()
        return timers.monotonic() - began

    assert asyncio.run(main()) >= 0.5


@pytest.mark.timeout(30)
def test_celery_keeps_real_time(cluster, name, monkeypatch):
    monkeypatch.setattr("coterie.clients.contrib.celery.cluster.BREAKER_OPEN_S", 2)
    url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{name}"
    app = Celery(broker=url, backend=url, set_as_current=False)
    with app, app.connection() as connection, freeze_time("2024-03-01"):
        with pytest.raises(ResultTimeout):
            app.AsyncResult("absent").get(timeout=0.05)
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0.05)
        nowhere = cluster_at(f"coterie://127.0.0.1:1/{name}")
        nowhere.breaker.open("a timeout")
        with pytest.raises(coterie.Unavailable, match="was not sent"):
            nowhere.breaker.check()
    until(lambda: not nowhere.breaker.is_open, "the breaker closes without a response")


def test_the_django_cache_stores_frozen_dates(cluster, name):
    cache = CoterieCache(cluster.endpoints, {"OPTIONS": {"NAME": name}})
    with freeze_time("2024-03-01"):
        stored = [datetime.now(UTC), date.today()]
        cache.set("k", stored)
        assert cache.get("k") == stored
    assert cache.get("k") == stored


MEMOIZE = """
import datetime as dates
from freezegun import freeze_time

def moments():
    return dates.datetime(2024, 3, 1, tzinfo=dates.UTC, fold=1), dates.date(2024, 3, 1)

with freeze_time("2024-03-01"):
    import coterie

    client = coterie.Client(ENDPOINTS)

    @client.cache(NAME).memoize()
    def echo(value, label=""):
        print("computed")
        return value

    assert echo(moments()) == echo(moments()) == moments()
assert repr(echo(moments())) == repr(echo(moments(), "new")) == repr(moments())
assert echo.invalidate(moments(), "new")
client.close()
"""


@pytest.mark.parametrize(
    "imports", ["", "import coterie.clients.cache.results"], ids=["in", "before"]
)
def test_memoize_takes_frozen_dates_for_real_ones(cluster, tmp_path, name, imports):
    source = f"{imports}\nNAME = {name!r}\nENDPOINTS = {list(cluster.endpoints)}{MEMOIZE}"
    with script(source, tmp_path) as program:
        assert ended(program)[:2] == (0, "computed\n" * 2)
