"""A restored replica behaves exactly like the original.

Clients send arbitrary operations under tight limits. A twin is repeatedly restored from the live
replica and both apply the same entries, which exposes any state missing from snapshots.
"""

from __future__ import annotations

import random
from typing import Any

import pytest

from coterie.protocols.coordination import messages as things
from coterie.protocols.coordination import names as name_limits
from coterie.protocols.coordination import waiters
from coterie.protocols.lock import granting, table
from coterie.protocols.lock import messages as locks
from coterie.protocols.plugin import Cancel
from coterie.protocols.records import Entry
from coterie.protocols.replica.replica import Replica
from coterie.protocols.replica.restoring import restore
from coterie.protocols.session import machine as session_machine
from coterie.protocols.session.messages import CleanUpSession, EndSession

from support.control_group import ControlGroup

STEPS = 250


class Twins(ControlGroup):
    """A control group with a second replica, which knows no more than a snapshot told."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.check, self.replica.check = self.replica.check, lambda: None  # type: ignore[method-assign]
        self.random = random.Random(seed)
        self.clients = 0
        self.renew()

    def renew(self) -> None:
        self.twin = ControlGroup().replica
        restore(self.twin, self.replica.snapshot(1, 0, b""))

    def feed(self, entry: Entry) -> Any:
        replies = super().feed(entry)
        assert self.twin.apply(entry) == replies
        assert self.twin.take_notifications() == self.replica.take_notifications()
        return replies

    def compare(self) -> None:
        assert stream_of(self.twin) == stream_of(self.replica)
        self.check()

    def any_session(self) -> int:
        if len(self.sessions.sessions) < 4 or self.random.random() < 0.02:
            self.clients += 1
            self.open(self.clients)
        return self.random.choice(list(self.sessions.sessions))

    def any_number(self) -> int:
        """Of an operation of the last ones, whosesoever it was."""
        return self.random.randint(max(1, self.replica.number - 25), self.replica.number)

    def end_something(self) -> None:
        """A session, or a part of what one had that has ended."""
        for ending in list(self.sessions.ending)[:2]:
            self.one("session", CleanUpSession(ending))
        if self.random.random() < 0.4:
            session = self.any_session()
            client = self.sessions.sessions[session].client
            self.one("session", EndSession(session, self.random.random() < 0.5), client=client)

    def live(self, plugin: str, any_operation: Any, proceed: Any) -> None:
        for step in range(STEPS):
            chance = self.random.random()
            if chance < 0.05:
                self.renew()
            elif chance < 0.12:
                self.end_something()
            elif chance < 0.18:
                proceed(self)
            else:
                session = self.any_session()
                operation = any_operation(self)
                if chance < 0.22:
                    operation = Cancel(
                        max(1, self.sequences.get(session, 0) - int(chance * 1e4) % 9)
                    )
                self.request(session, operation, plugin)
            if step % 10 == 9:
                self.compare()


def stream_of(replica: Replica) -> bytes:
    return b"".join(replica.snapshot(1, 0, b""))


def any_lock_operation(world: Twins) -> Any:
    pick, number = world.random, world.any_number
    name, shared, wait = pick.choice("abcde"), pick.random() < 0.5, pick.random() < 0.85
    owner, delay_us = pick.choice([0, 0, number()]), pick.choice([0, 0, 0, 1_000_000])
    names = tuple(pick.sample("abcde", pick.randint(1, 4)))
    enclosing = tuple(number() for _ in range(pick.choice([0, 0, 1, 3])))
    tokens = [claim.token for claim in world.locks.index.holders.get(name, {}).values()]
    token = tokens[0] if tokens else number()
    once = pick.random() < 0.15
    kinds = {
        locks.Acquire(name, shared, wait, owner, delay_us, once, b"", enclosing): 35,
        locks.AcquireAll(names, shared, wait, owner, delay_us, enclosing): 12,
        locks.SetLockTimeout(name, token, pick.choice([1, 3]) * 1_000_000): 8,
        locks.ReleaseTimed(name, token): 2,
        locks.Release(name, number()): 10,
        locks.Withdraw(number()): 5,
        locks.Upgrade(name, number(), wait, enclosing): 5,
        locks.Downgrade(name, number()): 3,
        locks.BeginTransaction(pick.choice([0, number()])): 5,
        locks.Commit(number()): 3,
        locks.Abort(number()): 3,
        locks.ForceRelease(name): 2,
    }
    return pick.choices(list(kinds), list(kinds.values()))[0]


def open_locks(world: Twins) -> None:
    world.time_us += world.random.randint(0, 2_000_000)
    for deadlines in (world.locks.deferrals, world.locks.index.timeouts):
        for command in deadlines.due(world.time_us, 4):
            world.one("lock", command)


def any_coordination(world: Twins) -> Any:
    pick, number = world.random, world.any_number
    name, wait = pick.choice("ab"), pick.random() < 0.9
    named = pick.choice([None, (number(), number())])
    kinds = {
        things.AcquirePermit(name, 3, name == "a", wait): 25,
        things.ReleasePermits(name, 3, name == "a", pick.randint(1, 6), named): 11,
        things.WaitEvent(name): 8,
        things.SetEvent(name, name == "a"): 3,
        things.ClearEvent(name): 3,
        things.WaitCondition(name): 7,
        things.NotifyCondition(name, pick.randint(0, 6)): 4,
        things.WaitBarrier(name, 6): 7,
        things.BreakBarrier(name, 6, pick.choice([0, number()])): 1,
        things.ResetBarrier(name, 6): 1,
        things.Campaign(name, b"", wait): 6,
        things.Resign(name, number()): 2,
        things.Leave(number()): 3,
    }
    return pick.choices(list(kinds), list(kinds.values()))[0]


def serve_on(world: Twins) -> None:
    """As the leader would, be it the one or the other."""
    leader = world.random.choice([world.replica, world.twin])
    for kind, name in list(leader.machines["coordination"].store.pending)[:3]:  # type: ignore[attr-defined]
        world.one("coordination", things.ResumeWaking(kind, name))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_a_restored_lock_table_behaves_like_the_original(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (granting, table):
        monkeypatch.setattr(module, "STEP", 3)
        monkeypatch.setattr(module, "HOLDERS_PER_LOCK_MAX", 4)
    Twins(seed).live("lock", any_lock_operation, open_locks)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_restored_coordination_state_behaves_like_the_original(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiters, "STEP", 3)
    monkeypatch.setattr(session_machine, "STEP", 4)
    monkeypatch.setattr(session_machine, "EXPIRY_STEP", 2)
    Twins(seed).live("coordination", any_coordination, serve_on)


@pytest.mark.parametrize("seed", range(4))
def test_restored_coordination_state_behaves_alike_at_the_name_limits(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(name_limits, "PRIMITIVES_PER_SESSION_MAX", 5)
    monkeypatch.setattr(name_limits, "PRIMITIVES_MAX", 7)
    monkeypatch.setattr(name_limits, "FORGET_STEP", 2)
    Twins(seed).live("coordination", any_coordination, serve_on)
