"""What the core knows about each lock and coordination operation, as tables by type.

Every operation that can leave state in the cluster has an operation that undoes it. An operation
that waited gets the same result type as one that succeeded at once.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from ...protocols.coordination import messages as coordination
from ...protocols.lock import messages as lock
from ...protocols.plugin import Failure, Message

WaitOutcome: TypeAlias = "int | tuple[int, ...] | Failure"
"""How a wait ended: its token, the tokens of an `AcquireAll`, or a failure."""

_OUTCOMES: dict[type[Message], Callable[[Any, int, Any], Message]] = {
    lock.Acquire: lambda request, wait, token: lock.Granted(wait, token),
    lock.AcquireAll: lambda request, wait, tokens: lock.GrantedAll(wait, tokens),
    lock.Upgrade: lambda request, wait, token: lock.Converted(request.grant, token, False, wait),
    coordination.AcquirePermit: lambda request, wait, token: coordination.PermitAcquired(wait),
    coordination.WaitEvent: lambda request, wait, token: coordination.EventState(True),
    coordination.WaitBarrier: lambda request, wait, token: coordination.BarrierPassed(token - 1),
    coordination.WaitCondition: lambda request, wait, token: coordination.Notified(1),
    coordination.Campaign: lambda request, wait, token: coordination.Elected(wait, token),
}

_UNDO: dict[type[Any], Callable[[Any], Message]] = {
    lock.Granted: lambda result: lock.Withdraw(result.grant),
    lock.GrantedAll: lambda result: lock.Withdraw(result.grant),
    lock.Converted: lambda result: lock.Withdraw(result.upgrade),
    lock.Begun: lambda result: lock.Abort(result.transaction),
    coordination.PermitAcquired: lambda result: coordination.Leave(result.permit),
    coordination.Elected: lambda result: coordination.Leave(result.leadership),
}

_NEEDS_CLEANUP = (coordination.WaitEvent, coordination.WaitBarrier, coordination.WaitCondition)

_RESTARTABLE = (
    lock.Acquire,
    lock.AcquireAll,
    lock.BeginTransaction,
    lock.SetLockTimeout,
    lock.ReleaseTimed,
    coordination.AcquirePermit,
    coordination.WaitEvent,
    coordination.Campaign,
)

ENDED_WITH_SESSION = frozenset(
    (
        lock.Acquire,
        lock.AcquireAll,
        lock.Release,
        lock.Upgrade,
        lock.Downgrade,
        lock.Commit,
        lock.Abort,
        coordination.WaitBarrier,
        coordination.WaitCondition,
        coordination.Resign,
    )
)
"""Operations on state that ends with the session, so losing it leaves no uncertainty."""

ACQUIRING = frozenset((*_OUTCOMES, lock.BeginTransaction, lock.Downgrade))
"""Operations that may leave a grant, wait or conversion behind. Abandoning one sends a `Cancel`."""

RELEASING = frozenset(
    (
        lock.Release,
        lock.ReleaseTimed,
        lock.Commit,
        lock.Abort,
        coordination.ReleasePermits,
        coordination.Resign,
    )
)
"""Operations that release something. The program cannot repeat them, so the core retries until they
are confirmed or the session ends, even after the caller got an error. A lock with a timeout
outlasts the session, and so does its release."""


def creates_permits(operation: object) -> bool:
    """Whether this releases a semaphore of which the client holds no permit."""
    return type(operation) is coordination.ReleasePermits and operation.permits == ()


ALWAYS_ADMITTED = RELEASING | {lock.Downgrade}
"""Exempt from the limit on calls in flight: what the session holds already bounds them."""


def wait_result(operation: Message, wait: int, ended: WaitOutcome) -> Message:
    """Build the result of an operation that waited under the id `wait`."""
    return (
        ended if isinstance(ended, Failure) else _OUTCOMES[type(operation)](operation, wait, ended)
    )


def undo_operation(operation: Message, result: object) -> Message | None:
    """Return the operation that undoes an unwanted result, or None if none is needed."""
    if type(operation) is coordination.WaitCondition and type(result) is coordination.Notified:
        return coordination.NotifyCondition(operation.name)  # wake another waiter
    undo = _UNDO.get(type(result))
    if undo is None or (type(result) is lock.Converted and not result.upgrade):
        return None
    return undo(result)


def withdrawal(plugin: str, wait: int, *, outcome_unseen: bool = False) -> Message:
    """Return the operation that ends a wait by id. `outcome_unseen`: no outcome was received for
    it."""
    return lock.Withdraw(wait) if plugin == "lock" else coordination.Leave(wait, outcome_unseen)


def needs_cleanup(operation: Message) -> bool:
    """Return whether the cluster keeps this wait's outcome until the client withdraws it."""
    return type(operation) in _NEEDS_CLEANUP


def owner_or_grant(operation: Any) -> int:
    """Return the operation's owner or the grant that it converts, or 0."""
    if isinstance(operation, (lock.Upgrade, lock.Downgrade)):
        return operation.grant
    owner: int = getattr(operation, "owner", 0) if type(operation) in ACQUIRING else 0
    return owner


def is_restartable(operation: Message) -> bool:
    """Return whether to resubmit the operation in the next session after a session loss. Operations
    with an owner are not resubmitted, because the owner ends with its session."""
    return type(operation) in _RESTARTABLE and not getattr(operation, "owner", 0)
