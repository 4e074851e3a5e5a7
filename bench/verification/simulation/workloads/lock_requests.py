"""Tasks of one session request a lock by name and id, and repeat requests, as HTTP callers do."""

from __future__ import annotations

from typing import Any

from .....clients.core.core import Call
from .....clients.core.records import Session
from .....clients.errors import result_of
from .....protocols.lock.messages import Acquire, Release
from .....protocols.plugin import Message
from ..violation import Violation
from .process import Process

TASKS = 2


def start(process: Process) -> None:
    if process.scenario.stream("lock requests").random() < 0.25:
        holders: list[Session | None] = []
        for _ in range(TASKS):
            process.repeat(lambda: _hold(process, holders), 0.2, cancels=0.0)


async def _hold(process: Process, holders: list[Session | None]) -> None:
    """`holders` has the session of each of this process's tasks that holds the lock."""
    name = f"requests/{process.name}"
    acquire = Acquire(name, once=True, request_id=process.random.randbytes(16))
    session, granted = await _request(process, acquire)
    if session in holders:
        raise Violation(f"two requests of {process.name} hold {name!r}")
    holders.append(session)
    try:
        await process.rest(0.05)
        if process.chance(0.5):
            repeated_in, again = await _request(process, acquire)
            if repeated_in is session and again != granted:
                raise Violation(f"{process.name} gets {granted}, and with the same id {again}")
            process.reach("lock_request_repeated")
            granted = again
    finally:
        holders.remove(session)
    await _request(process, Release(name, 0, granted.token))


async def _request(process: Process, operation: Message) -> tuple[Session | None, Any]:
    call = Call("lock", operation, waits=True)
    result = result_of(await process.host.driver.request(call))
    return call.session, result
