"""Tasks for a store outside the cluster: each is answered once, in a later turn, in time."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.bench.verification.simulation.store import SimulatedStore
from coterie.nodes.engine.assembly import assemble
from coterie.nodes.engine.engine import Engine
from coterie.nodes.stores import dispatcher as storing
from coterie.nodes.stores.dispatcher import StoreDispatcher
from coterie.protocols.errors import Code
from coterie.protocols.mesi.store import (
    Fenced,
    Load,
    Loaded,
    RaiseFence,
    RowToSave,
    Save,
    Stored,
    StoredValue,
)
from coterie.protocols.plugin import Failure, Plugin, Replicated
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import Identity
from coterie.protocols.registry import builtin


class Requester(Replicated):
    """A plugin that asks the store what it is told to, and keeps the outcomes."""

    name = "asker"

    def __init__(self) -> None:
        self.ended: list[tuple[int, Any, Any]] = []

    def machine(self, group: int) -> None:
        return None

    def on_stored(self, group: int, token: Any, outcome: Any) -> None:
        self.ended.append((group, token, outcome))


class Gate:
    """A store whose tasks go on one by one, when the test says so."""

    def __init__(self) -> None:
        self.begun: list[Any] = []
        self.open = asyncio.Event()
        self.closed = False

    async def execute(self, group: int, task: Any) -> Any:
        self.begun.append(task)
        if task == "defect":
            raise KeyError(task)
        await self.open.wait()
        return group, task

    async def close(self) -> None:
        self.closed = True

    def status(self) -> dict[str, Any]:
        return {"url": "gate"}


class Driver:
    """An engine and its storing; a turn is taken when one is asked for."""

    def __init__(self, store: storing.Store | None) -> None:
        self.requester = Requester()
        self.loop = asyncio.get_running_loop()
        self.storing = StoreDispatcher(store, self.loop, self.schedule)
        self.engine = engine_of(self.requester)
        self.turns = 0

    def schedule(self) -> None:
        self.loop.call_soon(self.turn)

    def turn(self) -> None:
        self.turns += 1
        self.engine.begin(self.loop.time())
        self.storing.deliver(self.engine)
        self.storing.execute(self.engine.end().store_tasks)

    def request(self, *tasks: Any) -> None:
        for token, task in enumerate(tasks):
            self.requester.port.store(3, task, token)
        self.turn()

    async def ended(self, count: int) -> list[Any]:
        async with asyncio.timeout(10):
            while len(self.requester.ended) < count:
                await asyncio.sleep(0.001)
        return [outcome for _, _, outcome in self.requester.ended]


def engine_of(requester: Requester) -> Engine:
    plugins: list[Plugin] = [*builtin(), requester]
    engine = assemble(Identity(1, "n1", 1), plugins, Settings(partitions=1), (), {}, 1)
    engine.start(0.0)
    return engine


def run(test: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(test())  # type: ignore[arg-type]


def test_each_task_is_answered_once_in_a_later_turn() -> None:
    async def test() -> None:
        gate = Gate()
        driver = Driver(gate)
        driver.request("a", "b")
        assert driver.requester.ended == []
        gate.open.set()
        assert await driver.ended(2) == [(3, "a"), (3, "b")]
        assert [token for _, token, _ in driver.requester.ended] == [0, 1]
        status = driver.storing.status()
        assert status.pop("duration")["count"] == 2
        assert status == {"url": "gate", "running": 0, "waiting": 0, "outcomes": {"done": 2}}
        await driver.storing.close()
        assert gate.closed

    run(test)


def test_without_a_store_a_task_is_refused() -> None:
    async def test() -> None:
        driver = Driver(None)
        driver.request("a")
        assert driver.requester.ended == [], "not within the turn that asked"
        [failure] = await driver.ended(1)
        assert failure.code is Code.NO_STORE and "--store" in failure.text
        assert driver.storing.status() is None

    run(test)


def test_a_silent_store_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        monkeypatch.setattr(storing, "TASK_S", 0.05)
        driver = Driver(Gate())
        driver.request("silence")
        [failure] = await driver.ended(1)
        assert failure.code is Code.STORE_UNSURE

    run(test)


def test_an_overdue_task_never_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        monkeypatch.setattr(storing, "TASK_S", 0.05)
        monkeypatch.setattr(storing, "RUNNING_MAX", 1)
        gate = Gate()
        driver = Driver(gate)
        driver.request("a", "b")
        unsure, refused = await driver.ended(2)
        assert unsure.code is Code.STORE_UNSURE and refused.code is Code.NO_STORE
        assert gate.begun == ["a"]

    run(test)


def test_running_and_waiting_tasks_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        monkeypatch.setattr(storing, "RUNNING_MAX", 2)
        monkeypatch.setattr(storing, "WAITING_MAX", 3)
        gate = Gate()
        driver = Driver(gate)
        driver.request("a", "b", "c", "d", "e")
        outcomes = await driver.ended(2)
        assert outcomes == [storing.TOO_MANY] * 2
        assert gate.begun == ["a", "b"]
        gate.open.set()
        assert (await driver.ended(5))[2:] == [(3, "a"), (3, "b"), (3, "c")]

    run(test)


def test_a_store_exception_becomes_a_typed_failure(caplog: pytest.LogCaptureFixture) -> None:
    async def test() -> None:
        driver = Driver(Gate())
        driver.request("defect")
        [failure] = await driver.ended(1)
        assert failure.code is Code.STORE_UNSURE
        assert "unexpected error in the store client" in caplog.text

    run(test)


def test_close_cancels_running_tasks() -> None:
    async def test() -> None:
        gate = Gate()
        driver = Driver(gate)
        driver.request("a", "b")
        while not gate.begun:
            await asyncio.sleep(0.001)
        await driver.storing.close()
        assert gate.closed and driver.requester.ended == []

    run(test)


ALONE = 99
"""A group without a home: in some runs the homes of caches raise the fences of theirs."""


class StoreSimulation(Simulation):
    """Every node saves to the store all the time, and keeps what it was told."""

    def __init__(self, seed: int) -> None:
        self.askers: list[Saver] = []
        super().__init__(seed, Options(seconds=5.0, faults="pause"), extra_plugins=self.plugins)
        self.store = SimulatedStore(self.scenario.stream("store"), self.scheduler, self.trace)
        self.cluster.store = self.store

    def plugins(self) -> list[Plugin]:
        self.askers.append(Saver())
        return [self.askers[-1]]


class Saver(Requester):
    name = "saver"

    def __init__(self) -> None:
        super().__init__()
        self.requested = 0
        self.at = 0.0

    def deadline(self) -> float:
        return self.at

    def on_deadline(self) -> None:
        self.at = self.port.now() + 0.05
        self.requested += 1
        task = RaiseFence(1) if self.requested % 8 == 1 else Save(1, (keep(self.requested),))
        self.port.store(ALONE, task, self.requested)


def keep(version: int) -> RowToSave:
    return RowToSave("c", "k", version, b"%d" % version)


@pytest.mark.slow
def test_in_a_simulation_a_store_fails_in_every_way() -> None:
    kinds: set[str] = set()
    for seed in range(1, 6):
        sim = StoreSimulation(seed)
        sim.run()
        assert sim.store is not None
        for saver in sim.askers:
            tokens = [token for _, token, _ in saver.ended]
            assert len(tokens) == len(set(tokens)), "a task was answered twice"
            assert len(tokens) >= saver.requested - 40
            for _, _, outcome in saver.ended:
                failed = type(outcome) is Failure
                kinds.add(outcome.code.name if failed else type(outcome).__name__)
                if type(outcome) is Fenced and outcome.empty:
                    kinds.add("empty")
    assert kinds == {"NO_STORE", "STORE_UNSURE", "Fenced", "Stored", "empty"}


@pytest.mark.slow
def test_the_simulated_store_is_deterministic() -> None:
    def story() -> list[Any]:
        sim = StoreSimulation(3)
        sim.run()
        return [saver.ended for saver in sim.askers]

    assert story() == story()


def test_a_late_write_replaces_nothing_newer() -> None:
    sim = StoreSimulation(1)
    assert sim.store is not None
    memory = sim.store.memory
    assert type(memory.execute(1, RaiseFence(5))) is Fenced
    run = memory.run
    assert type(memory.execute(1, Save(5, (keep(9),)))) is Stored
    assert type(memory.execute(1, Save(5, (keep(8),)))) is Stored
    loaded = memory.execute(1, Load(5, (("c", "k"), ("c", "x"))))
    assert isinstance(loaded, Loaded)
    assert loaded.run.startswith(run)
    assert loaded.rows == (StoredValue(9, b"9"), None)
    refused = memory.execute(1, Save(4, (keep(10),)))
    assert isinstance(refused, Failure) and refused.code is Code.NOT_LEADER
