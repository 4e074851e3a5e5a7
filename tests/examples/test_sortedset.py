"""The sorted set example on real nodes."""

import asyncio
import importlib
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
from coterie.protocols.errors import Code
from coterie.protocols.placement.ring import partition_of

from support.clusters import new_cluster
from support.examples import EXAMPLES, install
from support.processes import until

pytestmark = pytest.mark.slow
NAME = "sortedset"


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    return install(NAME, "SortedSets", tmp_path_factory.mktemp("installed"))


@pytest.fixture(scope="module")
def sets(installed):
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(str(installed))
        yield importlib.import_module("coterie_sortedset")
    del sys.modules["coterie_sortedset"]


@pytest.fixture(scope="module")
def nodes(installed):
    with new_cluster(3, env={"PYTHONPATH": str(installed)}, partitions=3, keys=True) as cluster:
        yield cluster


@pytest.fixture
def c(nodes, sets):
    with nodes.client() as client:
        yield client


def waiting(client):
    waits = client._driver.plugins.get("(waits)")
    return sum(len(line.calls) for line in list(waits._lines.values())) if waits else 0


def test_the_readme_runs(c, capsys):
    code = (EXAMPLES / NAME / "README.md").read_text().split("```python")[1].split("```")[0]
    exec(code, {"c": c})  # noqa: S102  (our own page)
    assert capsys.readouterr().out.endswith("\nada\n")


def test_members_are_ranked_by_score(c, sets):
    c.call(NAME, sets.Add("rank", "of another set", 0))
    for member, score in (("a", 3), ("b", 1), ("c", 2), ("b", 4)):
        c.call(NAME, sets.Add("ranks", member, score))
    assert c.call(NAME, sets.Range("ranks", 1)).members == (("a", 3), ("b", 4))
    assert c.call(NAME, sets.Remove("ranks", "c")).members == 1
    assert [c.call(NAME, sets.Rank("ranks", one)).rank for one in "abc"] == [0, 1, None]


def test_a_member_expires_on_a_quiet_partition(c, sets):
    began = time.monotonic()
    before = c.call_all(NAME, sets.Count())
    c.call(NAME, sets.Add("ttl", "a", 1, ttl_s=0.5))
    until(lambda: c.call(NAME, sets.Rank("ttl", "a")).rank is None, "it expires")
    assert time.monotonic() - began > 0.45
    until(lambda: c.call_all(NAME, sets.Count()) == before, "it is removed")


def test_a_query_reaches_all_partitions(c, sets):
    expected = [part.members for part in c.call_all(NAME, sets.Count())]
    for name in "abcdefgh":
        c.call(NAME, sets.Add(name, "a", 1))
        expected[partition_of(name, 3) - 1] += 1
    assert [part.members for part in c.call_all(NAME, sets.Count())] == expected


def test_mistakes_are_refused(c, sets):
    assert c.call(NAME, sets.Rank("x", "a"), key="x").rank is None
    with pytest.raises(coterie.CoterieError, match="has the key 'x'"):
        c.call(NAME, sets.Rank("x", "a"), key="y")
    with pytest.raises(TypeError, match="Add cannot wait"):
        c.call(NAME, sets.Add("x", "a", 1), wait=1)
    with pytest.raises(TypeError, match="send a Query"):
        c.call_all(NAME, sets.Pop("x"))
    for wait in (True, -1, float("nan")):
        with pytest.raises(ValueError, match="wait must be"):
            c.call(NAME, sets.Pop("x"), wait=wait)
    with pytest.raises(coterie.BadName) as raised:
        c.call(NAME, sets.Add("x", "", 1))
    assert raised.value.code is Code.BAD_NAME


@pytest.mark.parametrize("wait", [0, 0.001, 0.3])
def test_a_wait_times_out(c, sets, wait):
    began = time.monotonic()
    with pytest.raises(coterie.Timeout, match="is empty"):
        c.call(NAME, sets.Pop("empty"), wait=wait)
    assert time.monotonic() - began >= wait and not waiting(c)


def test_closing_ends_a_wait(c, sets):
    with ThreadPoolExecutor() as pool:
        pop = pool.submit(c.call, NAME, sets.Pop("empty"), wait=None)
        until(lambda: waiting(c), "it waits")
        c.close()
        assert "closed" in str(pop.exception(10))


def test_ctrl_c_ends_a_wait(c, sets):
    def interrupt(thread):
        until(lambda: waiting(c), "it waits")
        signal.pthread_kill(thread, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with ThreadPoolExecutor() as pool, pytest.raises(KeyboardInterrupt):
            pool.submit(interrupt, threading.get_ident())
            c.call(NAME, sets.Pop("empty"), wait=30)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    until(lambda: not waiting(c), "the wait has ended")


def test_a_cancelled_pop_loses_nothing(nodes, sets):
    async def run():
        async with nodes.async_client() as client:
            for turns in range(40):
                await client.call(NAME, sets.Add("cancel", str(turns), 1))
                pop = asyncio.create_task(client.call(NAME, sets.Pop("cancel"), wait=turns % 2))
                for _ in range(turns**2):
                    await asyncio.sleep(0)
                if pop.cancel():
                    pop = client.call(NAME, sets.Pop("cancel"), wait=10)
                assert (await pop).member == str(turns)

    asyncio.run(run())


def test_each_member_is_popped_once_across_a_kill(nodes, c, sets):
    with nodes.client() as other, ThreadPoolExecutor(40) as pool:
        pops = [pool.submit(one.call, NAME, sets.Pop("kill"), wait=60) for one in [c, other] * 20]
        until(lambda: waiting(c) + waiting(other) == 40, "all wait")
        leader = nodes.leader(partition_of("kill", 3))
        for number in range(40):
            c.call(NAME, sets.Add("kill", str(number), number))
            if number == 20:
                nodes.kill(leader)
        assert sorted(pop.result().score for pop in pops) == list(range(40))
    nodes.restart(leader)


TYPED = """
from typing import assert_type
import coterie
from coterie.protocols.plugin import Message, Query
from coterie_sortedset import Count, Counted, First, Pop

async def use(c: coterie.Client, a: coterie.AsyncClient, untyped: Query) -> None:
    assert_type(c.call("sortedset", Pop("s"), wait=1), First)
    assert_type(await a.call("sortedset", Pop("s")), First)
    assert_type(c.call_all("sortedset", Count()), list[Counted])
    assert_type(await a.call_all("sortedset", Count()), list[Counted])
    assert_type(c.call("sortedset", untyped, key="s"), Message)
"""


def test_mypy_infers_the_results(tmp_path):
    install(NAME, "SortedSets", tmp_path)
    (tmp_path / "coterie").symlink_to(EXAMPLES.parent)
    (tmp_path / "use.py").write_text(TYPED)
    mypy = [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent"]
    files = ["use.py", "coterie_sortedset.py"]
    run = subprocess.run([*mypy, *files], cwd=tmp_path, capture_output=True, text=True, timeout=200)
    assert run.returncode == 0, run.stdout + run.stderr
