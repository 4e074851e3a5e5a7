"""Many queues are counted in short steps, with the result of a single pass."""

import asyncio
from types import SimpleNamespace

import pytest

from coterie.nodes.gateway.dashboard import queues
from coterie.nodes.server import queue_census
from coterie.protocols.queue import stats
from coterie.protocols.queue.activity import Inspector
from coterie.protocols.queue.messages import Declare, QueueSettings, QueueStatsList

from support.queue_leader import Harness, put

QUEUES, STEP = 30, 4


@pytest.fixture
def env(monkeypatch):
    monkeypatch.setattr(stats, "LISTED_MAX", 3)
    env = Harness()
    for n in range(QUEUES):
        env.request(Declare(f"q{n}", QueueSettings()), put(*[b"x"] * (n + 1), name=f"q{n}"))
    env.whole = env.plugin.summarize()
    assert env.whole["count"] == QUEUES
    monkeypatch.setattr(stats, "STEP", STEP)
    monkeypatch.setattr(queue_census, "AT_ONCE_MAX", STEP)
    env.visits, inspect = [], Inspector.stats
    monkeypatch.setattr(Inspector, "stats", lambda *of: env.visits.append(of) or inspect(*of))
    env.census = queue_census.QueueCensus(env.plugin.census, lambda: env.port.clock)
    return env


def test_a_status_starts_one_count_in_short_steps(env):
    async def poll():
        for steps in range(QUEUES):
            summary = env.census.summary()
            assert len(env.visits) <= steps * STEP and summary["count"] == QUEUES
            await asyncio.sleep(0)
        return summary

    assert asyncio.run(poll()) == env.whole
    assert len(env.visits) == QUEUES
    assert env.whole["ready"] == 465 and {"q29", "q28"} <= set(env.whole["queues"])


def test_old_figures_are_marked_until_a_refresh(env):
    async def run():
        await env.census.refresh()
        env.request(put(b"x", name="q0"))
        env.pass_time(10)
        assert env.census.summary() == {**env.whole, "outdated": True}
        await asyncio.gather(env.census.refresh(), env.census.refresh())
        assert env.census.summary()["ready"] == env.whole["ready"] + 1
        assert len(env.visits) == 2 * QUEUES

    asyncio.run(run())


@pytest.mark.parametrize(("wait_s", "current"), [(60, queue_census.WAITING_MAX), (0, 0)])
def test_a_few_statuses_wait_briefly_for_the_count(env, monkeypatch, wait_s, current):
    """Older tools do not know `outdated`, and ask only once."""
    monkeypatch.setattr(queue_census, "WAIT_S", wait_s)
    responses = []

    async def run():
        woken = asyncio.Event()
        for _ in range(20):
            env.census.when_counted(lambda: responses.append(env.census.summary()), woken.set)
        await woken.wait()

    asyncio.run(run())
    assert len(responses) == 20 and responses.count(env.whole) == current


def test_a_queue_may_go_between_steps(env):
    census = env.plugin.census()
    census.step()
    del env.table.queues["q29"]
    assert census.finish()["count"] == QUEUES - 1


def test_a_lost_partition_is_not_reported(env):
    census = env.plugin.census()
    census.step()
    env.plugin.on_leader(1, "node2", 8)
    assert census.finish()["count"] == 0


def test_the_dashboard_reads_short_pages(env, monkeypatch):
    monkeypatch.setattr(queues, "PAGE", STEP)
    pages, found = [], {}

    async def request(call, _):
        pages.append(env.table.stats(call.operation, 0))
        return QueueStatsList(tuple(pages[-1]))

    reader = queues.QueueReader(SimpleNamespace(driver=SimpleNamespace(request=request)))
    assert asyncio.run(reader._read(1, found))
    assert len(found) == QUEUES and max(map(len, pages)) == STEP
