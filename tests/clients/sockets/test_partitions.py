"""Calls at partitions on real nodes: a protocol of another distribution, and leaders that die."""

from __future__ import annotations

import asyncio
import importlib
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import coterie
from coterie.protocols.placement.ring import partition_of

from support.clusters import new_cluster
from support.examples import install
from support.processes import until

pytestmark = pytest.mark.slow

PARTITIONS = 12


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install("tallies", "Tallies", tmp_path_factory.mktemp("installed"))


@pytest.fixture(scope="module")
def counting(installed: Path) -> Iterator[coterie.LocalCluster]:
    """Three nodes that have the example's protocol. Who kills one restarts it."""
    with new_cluster(3, env={"PYTHONPATH": str(installed)}) as cluster:
        yield cluster


@pytest.fixture
def tallies(installed: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    monkeypatch.syspath_prepend(str(installed))
    yield importlib.import_module("coterie_tallies")
    del sys.modules["coterie_tallies"]


def names_of(group: int, count: int) -> list[str]:
    """Names that belong to a partition."""
    found: list[str] = []
    number = 0
    while len(found) < count:
        name = f"name {number}"
        number += 1
        if partition_of(name, PARTITIONS) == group:
            found.append(name)
    return found


def test_calls_by_key_reach_every_partition_without_a_session(
    counting: coterie.LocalCluster, tallies: Any
) -> None:
    with counting.client() as client:
        for group in range(1, PARTITIONS + 1):
            (name,) = names_of(group, 1)
            totals = [client.call("tallies", tallies.Count(name), key=name) for _ in range(3)]
            assert [total.total for total in totals] == [1, 2, 3]  # type: ignore[attr-defined]
            assert client.call("tallies", tallies.Look(name), key=name) == tallies.Counted(3)
        assert client.session_id is None
        with client.lock("beside"):
            assert client.session_id is not None


def test_a_call_without_a_valid_key_is_refused(
    counting: coterie.LocalCluster, tallies: Any
) -> None:
    with counting.client() as client:
        with pytest.raises(coterie.CoterieError, match="pass key="):
            client.call("tallies", tallies.Count("a"))
        with pytest.raises(TypeError, match="key"):
            client.call("tallies", tallies.Count("a"), key=5)  # type: ignore[arg-type]
        with pytest.raises(coterie.BadName, match="key"):
            client.call("tallies", tallies.Count("a"), key="\ud800")
        with pytest.raises(coterie.CoterieError, match="1 to 255"):
            client.call("tallies", tallies.Count(""), key="a")


def test_every_count_is_there_once_when_a_leader_is_killed(
    counting: coterie.LocalCluster, tallies: Any
) -> None:
    """Tasks count in all partitions while the leader of one, and of others, is killed."""
    names = [name for group in range(1, PARTITIONS + 1) for name in names_of(group, 2)]
    confirmed = dict.fromkeys(names, 0)
    unsure = dict.fromkeys(names, 0)
    victim = counting.leader(5)

    async def count(client: coterie.AsyncClient, name: str, ended: asyncio.Event) -> None:
        while not ended.is_set():
            try:
                await client.call("tallies", tallies.Count(name), key=name)
            except coterie.Unavailable:
                continue
            except coterie.Indeterminate:
                unsure[name] += 1
            else:
                confirmed[name] += 1

    async def proceed(seconds_max: float = 20.0) -> None:
        """Wait until each name was counted again."""
        before, end = dict(confirmed), time.monotonic() + seconds_max
        while any(confirmed[name] == before[name] for name in names):
            assert time.monotonic() < end, "some partition is not served"
            await asyncio.sleep(0.02)

    async def main() -> dict[str, int]:
        async with counting.async_client() as client:
            first = {
                name: (await client.call("tallies", tallies.Look(name), key=name)).total  # type: ignore[attr-defined]
                for name in names
            }
            ended = asyncio.Event()
            tasks = [asyncio.create_task(count(client, name, ended)) for name in names]
            await proceed()
            await asyncio.to_thread(counting.kill, victim)
            await proceed()
            await asyncio.to_thread(counting.restart, victim)
            await proceed()
            ended.set()
            await asyncio.gather(*tasks)
            return {
                name: (await client.call("tallies", tallies.Look(name), key=name)).total  # type: ignore[attr-defined]
                - first[name]
                for name in names
            }

    totals = asyncio.run(main())
    wrong = {
        name: (totals[name], confirmed[name], unsure[name])
        for name in names
        if not confirmed[name] <= totals[name] <= confirmed[name] + unsure[name]
    }
    assert wrong == {}
    assert min(confirmed.values()) >= 3


def test_a_client_whose_partitions_are_down_raises_and_closes_in_time(
    counting: coterie.LocalCluster, tallies: Any
) -> None:
    def served(client: coterie.Client) -> bool:
        with suppress(coterie.Unavailable, coterie.Indeterminate):
            return client.call("tallies", tallies.Count("a"), key="a") is not None
        return False

    client = counting.client(timeout=1.0)
    until(lambda: served(client), "the partition is served")
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(counting.kill, range(3)))
    with pytest.raises((coterie.Unavailable, coterie.Indeterminate), match="leader of partition"):
        client.call("tallies", tallies.Count("a"), key="a")
    began = time.monotonic()
    client.close()
    assert time.monotonic() - began < 10.0
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(counting.restart, range(3)))
    with counting.client() as other:
        until(lambda: served(other), "partitions are led again")
