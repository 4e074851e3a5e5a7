"""Locks that outlast the session of the process that took them.

A process takes one with a timeout, as Django's adapter does, or in another client's session, as the
HTTP gateway does. It relies on the lock until that timeout or that other session may have ended.
"""

from __future__ import annotations

from .....clients.core.core import Call
from .....clients.core.records import Session
from .....clients.errors import LockLost, PermissionDenied, result_of
from .....protocols.common.scopes import DELEGATED
from .....protocols.lock.messages import Acquire, ReleaseTimed, SetLockTimeout
from .....protocols.plugin import Message
from .....protocols.session.messages import EndSession, OpenSession
from ..checkers.locks import Hold
from ..violation import Violation
from .process import Process

NAME = "lasting"
SHARE = 0.3
"""Of the runs."""
RELIED_ON = 0.9
"""The share of a timeout or a session's ttl that is safe whatever the clocks' rates."""


def start(process: Process) -> None:
    if process.scenario.stream("lasting locks").random() < SHARE:
        process.repeat(lambda: _hold_timed(process), 0.3, cancels=0.0)
        process.repeat(lambda: _hold_for_another(process), 0.3, cancels=0.0)


async def _hold_timed(process: Process) -> None:
    if not process.may_use_new_features:
        return
    lock, timeout_s = process.client.lock(NAME), process.random.uniform(0.2, 6.0)
    await lock.acquire()
    grant, hold = lock._current(), _hold(process, timeout_s)
    try:
        await _request(process, SetLockTimeout(NAME, grant.token, round(timeout_s * 1e6)))
    except LockLost:
        return
    finally:
        lock._drop(grant)
    await _rely_on(process, hold, grant.token)
    if process.chance(0.2):
        return  # The timeout ends it.
    try:
        await _request(process, ReleaseTimed(NAME, grant.token))
    except LockLost:
        if process.session_valid(hold.session):
            raise Violation(f"{process.name} lost {NAME!r} before its timeout") from None
    else:
        if grant.lost:
            process.reach("timed_lock_outlasted")


async def _hold_for_another(process: Process) -> None:
    principal, ttl_s = process.random.randrange(1, DELEGATED), process.random.uniform(1.0, 4.0)
    hold = _hold(process, ttl_s)
    await _request(process, OpenSession(1, round(ttl_s * 1e6)), principal, "session")
    acquire = Acquire(NAME, once=True, request_id=process.random.randbytes(16))
    try:
        while (call := await _request(process, acquire, principal)).wait:
            process.reach("grant_confirmed")
    except PermissionDenied:  # The other session has expired.
        return
    await _rely_on(process, hold, call.result.token)
    await _request(process, EndSession(0), principal, "session")


def _hold(process: Process, lasts_s: float) -> Hold:
    """Call it before the request that starts that time."""
    now = process.host.now()
    return Hold(process, NAME, False, 0, Session(0, lasts_s, now, now + RELIED_ON * lasts_s))


async def _rely_on(process: Process, hold: Hold, token: int) -> None:
    hold.token = token
    process.checkers.locks.granted(hold)
    await (process.linger(hold.session.ttl_s * 0.8) if process.chance(0.5) else process.rest(0.05))
    hold.ended = True


async def _request(
    process: Process, operation: Message, principal: int = 0, plugin: str = "lock"
) -> Call:
    call = Call(plugin, operation, waits=True, principal=principal)
    result_of(await process.host.driver.request(call))
    return call
