"""Memoizes the revisions of records in a database, which all clients change and invalidate."""

from __future__ import annotations

from ..scenario import Scenario
from ..violation import Violation
from .process import Process

RECORDS = ("a", "b")


def is_drawn(scenario: Scenario) -> bool:
    """Not with an external store, which may go back to an earlier state."""
    caches = scenario.caches
    return caches.enabled and not caches.external and scenario.stream("memoize").random() >= 0.5


def start(process: Process) -> None:
    if not is_drawn(process.scenario):
        return
    checkers = process.checkers
    cache = process.client.cache("memoized", near=process.random.choice((0, 10)))
    revision_of = cache.memoize(key=lambda process, record: record)(_revision_of)

    async def step() -> None:
        record = process.random.choice(RECORDS)
        floor = checkers.invalidated[record]
        if process.chance(0.3):
            revision = checkers.revisions[record] = checkers.revisions[record] + 1
            await revision_of.invalidate(process, record)
            checkers.invalidated[record] = max(revision, checkers.invalidated[record])
            return
        revision, computed_by = await revision_of(process, record)
        if revision < floor:
            raise Violation(f"{process.name} gets revision {revision} of {record!r} after {floor}")
        if computed_by != process.name:
            process.reach("memoized_result")

    for _ in range(2):
        process.repeat(step, 0.2, cancels=0.2)


async def _revision_of(process: Process, record: str) -> tuple[int, str]:
    revision = process.checkers.revisions[record]
    await process.rest(0.03)
    return revision, process.name
