"""Clients set an event per job and never clear it, while others look for those events."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from .....clients.errors import CoterieError, is_definite
from .....protocols.coordination import kept_events
from .process import Process

PREFIXES = ("job/", "job/", "job/", "deploy/")


@contextlib.contextmanager
def few_events() -> Iterator[None]:
    """Lets a run fill the table."""
    real = kept_events.EVENTS_MAX, kept_events.FORGET_STEP
    kept_events.EVENTS_MAX, kept_events.FORGET_STEP = 24, 3
    try:
        yield
    finally:
        kept_events.EVENTS_MAX, kept_events.FORGET_STEP = real


def start(process: Process) -> None:
    if process.scenario.stream("events").random() < 0.25:
        process.repeat(lambda: _set(process), 0.3, cancels=0.01)
        process.repeat(lambda: _look(process), 0.2)


async def _set(process: Process) -> None:
    checker = process.checkers.events
    name = f"{process.random.choice(PREFIXES)}{checker.begun}"
    ended_before = checker.begin()
    try:
        await process.client.event(name).set()
    except CoterieError as error:
        checker.ended += is_definite(error)
        raise
    checker.was_set(name, ended_before)


async def _look(process: Process) -> None:
    checker = process.checkers.events
    if checker.events:
        name = process.random.choice(list(checker.events)[-2 * kept_events.EVENTS_MAX :])
        if not await process.client.event(name).is_set():
            checker.was_forgotten(name)
            process.reach("event_forgotten")
