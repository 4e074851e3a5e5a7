"""Grants, and the errors that locks raise.

A grant reads the clock itself, so it detects an expired session without hearing from the cluster.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

import msgspec

from ..callbacks import check_callback
from ..core.records import Session, pop_all
from ..errors import LockLost, SessionExpired, Timeout, unexpected
from ..runtime import forks
from ..runtime.clock import now
from ..runtime.pickling import refuse_pickling
from ..runtime.threads import run_callbacks


class Grant(msgspec.Struct, frozen=True, eq=False):
    """One acquisition of a lock or leadership. Immutable and always true.

    ```python
    with client.lock("report") as grant:
        for page in pages:
            grant.ensure_held()
            write_page(page, fencing_token=grant.token)
    ```

    Attributes:
        name: The lock's name.
        mode: "exclusive" or "shared".
        token: The fencing token. It increases strictly from one exclusive holder to the next.
            Holders that share a lock at the same time have the same token.
    """

    name: str
    mode: Literal["exclusive", "shared"]
    token: int
    _number: int
    _session: Session
    _call_back: Callable[[list[Callable[[], object]]], None]
    _owner: int = 0
    """Owner id in the wait-for graph; 0 if the grant is its own owner."""
    _nest: list[Grant] | None = None
    """The locks its thread or task holds, in order of acquisition, including this one."""
    _plugin: str = "lock"
    _ended: list[None] = []
    """Non-empty once released. Shared with the grant's upgraded and downgraded copies."""
    _holder: Any = None
    """The `Holder` of a lock object's grant."""
    _now: Callable[[], float] = now

    __reduce__ = refuse_pickling

    @property
    def _owner_grants(self) -> list[Grant] | None:
        return self._nest  # The field's name is part of the released constructor.

    def __post_init__(self) -> None:
        self._session.held[self._plugin, self._number] = self._owner

    def __repr__(self) -> str:
        return f"Grant(name={self.name!r}, mode={self.mode!r}, token={self.token})"

    @property
    def number(self) -> int:
        """The claim number shown by `Client.locks`."""
        return self._number

    @property
    def plugin(self) -> str:
        """The issuing plugin: "lock", or "coordination" for an election."""
        return self._plugin

    @property
    def lost(self) -> bool:
        """Whether the session expired or the grant was revoked, by `force_release` or because its
        transaction was a deadlock victim. Once true, it stays true."""
        if not forks.checked[0]:
            forks.check()
        session = self._session
        if session.is_lost(self._now()):
            return True
        return self._number in session.revoked or self._owner in session.aborted

    def ensure_held(self) -> None:
        """Raise `LockLost` if the lock was lost or released. Does not contact the cluster."""
        if self._ended:
            raise LockLost(
                f"the lock {self.name!r} was released: what it guards may have another holder; "
                "take it again"
            )
        if self.lost:
            raise lost_error(self)

    def on_lost(self, callback: Callable[[], object]) -> None:
        """Call `callback()` when the lock is lost, or now if it already is. A release does not call
        it.

        `Client` runs it on a worker thread. `AsyncClient` runs it on the loop and accepts a
        coroutine function.
        """
        is_sync = self._call_back is run_callbacks
        check_callback("an on_lost callback", callback, can_await=not is_sync)
        if self._ended:
            return
        session = self._session
        callbacks = session.watched.setdefault((self._plugin, self._number), (self, []))[1]
        callbacks.append(callback)
        if self.lost:  # the driver may already have run the callbacks
            session.watched.pop((self._plugin, self._number), None)
            self._call_back(pop_all(callbacks))


def end(grant: Grant) -> None:
    """Mark a grant as released."""
    grant._ended.append(None)
    grant._session.held.pop((grant._plugin, grant._number), None)


def lost_error(grant: Grant) -> LockLost:
    session = grant._session
    if session.lost:
        reason = (
            "its session has ended: it was not kept alive in time, its client was closed, "
            "or this is a forked child"
        )
    elif grant._owner in session.aborted:
        reason = "its owner was chosen to break a deadlock"
    else:
        reason = "it was revoked, by force or to break a deadlock"
    return LockLost(
        f"the lock {grant.name!r} is lost: {reason}; "
        "what it guards may have another holder, so stop using it"
    )


def forced_error(names: str) -> LockLost:
    """The error for a transaction that lost a lock to `force_release`."""
    return LockLost(
        f"the transaction's lock {names!r} was taken by force; "
        "what it guards may have had another holder, so check the work done under it"
    )


def timeout_error(name: str, timeout: float, outage: str | None) -> Timeout:
    why = outage or "'coterie locks ls' shows its holder"
    return Timeout(f"the lock {name!r} was not acquired within {timeout:g} s; {why}")


def converted_error(grant: Grant, result: object, timeout: float) -> BaseException:
    """The error for a failed upgrade or downgrade."""
    error = released_error(grant, result)
    if isinstance(error, LockLost):
        grant._session.revoke(grant._number)
    elif isinstance(error, Timeout):
        return Timeout(
            f"the lock {grant.name!r} was not upgraded in {timeout:g} s; it is still shared"
        )
    return error


def released_error(grant: Grant, result: object) -> BaseException:
    """The error for an unconfirmed release."""
    error = unexpected(result)
    return lost_error(grant) if isinstance(error, SessionExpired | LockLost) else error
