"""What one client holds, across all its lock, semaphore and event objects."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol, TypeVar
from weakref import WeakKeyDictionary, WeakValueDictionary

from ...protocols.coordination.messages import ClearEvent, ReleasePermits, SetEvent
from ...protocols.lock.messages import ENCLOSING_MAX
from ...protocols.plugin import Message
from ..core.records import Session
from ..runtime.channel import Channel
from ..runtime.driver import Driver
from ..runtime.state import ClientState
from .grant import Grant
from .holder import Holder, caller_of, running_generator_blocks

SIGNALLED_MAX = 1_000


class Block(Protocol):
    """A grant or a transaction that a `with` statement holds."""

    @property
    def _holder(self) -> Any: ...

    @property
    def _number(self) -> int: ...

    @property
    def _session(self) -> Session | None: ...


B = TypeVar("B", bound=Block)


class Permit(NamedTuple):
    """A held permit. One that is `inherited` was acquired before a fork, or before the client was
    reopened."""

    session: Session
    number: int
    holder: Holder
    inherited: bool = False


class Holdings(ClientState):
    """A client's locks by caller, its re-entrant locks and its permits."""

    def __init__(self, driver: Driver) -> None:
        self.by_caller: WeakKeyDictionary[object, list[Grant]] = WeakKeyDictionary()
        self.transactions: WeakKeyDictionary[object, list[Block]] = WeakKeyDictionary()
        """The open `with` blocks of transactions, by caller."""
        self.rlocks: WeakValueDictionary[str, Any] = WeakValueDictionary()
        self.rlocks_held: dict[str, object] = {}
        self.permits: dict[str, list[Permit]] = {}
        """Permits held, by semaphore name, oldest first."""
        self._signalled: set[tuple[type, str]] = set()
        """Events set and semaphores raised here, which the end of the session could reset."""

    def after_fork(self) -> None:
        for lock in list(self.rlocks.values()):
            lock._held.clear()
        for permits in self.permits.values():
            permits[:] = [permit._replace(inherited=True) for permit in permits]
        self._signalled.clear()
        self.rlocks_held.clear()

    def on_coordination(self, operation: Message) -> None:
        if type(operation) is ClearEvent:
            self._signalled.discard((SetEvent, operation.name))
        elif (type(operation) is SetEvent and not (operation.durable or operation.kept)) or (
            type(operation) is ReleasePermits and not operation.permits
        ):
            overflow = len(self._signalled) >= SIGNALLED_MAX
            self._signalled.add((type(operation), "" if overflow else operation.name))

    def needs_session(self, session: Session) -> bool:
        permits = any(one.session is session for held in self.permits.values() for one in held)
        return permits or bool(self._signalled)


def blocks_of(channel: Channel, caller: object) -> list[Grant]:
    """Return the list of the blocks that a thread or task has entered, for whatever request."""
    if caller is None:
        return []
    return channel.driver.state(Holdings).by_caller.setdefault(caller, [])


def held_locks_of(channel: Channel) -> list[Grant]:
    """Return the locks of the blocks that cannot end while the calling code waits."""
    return _enclosing(channel.driver.state(Holdings).by_caller, caller_of(channel))


def enclosing_owners(channel: Channel, own: int) -> tuple[int, ...]:
    """Return the latest owners, other than `own`, that cannot end while the calling code waits."""
    transactions = _enclosing(channel.driver.state(Holdings).transactions, caller_of(channel))
    owners = {grant._owner for grant in held_locks_of(channel) if not grant.lost}
    owners.update(one._number for one in transactions if one._session and not one._session.lost)
    return tuple(sorted(owners - {own})[-ENCLOSING_MAX:])


def _enclosing(by_caller: Mapping[object, list[B]], caller: object) -> list[B]:
    def entered_by(caller: object) -> list[B]:
        return [] if caller is None else by_caller.get(caller, [])[:]

    blocks = [block for block in entered_by(caller) if block._holder.waits_for(caller)]
    for holder in running_generator_blocks(caller):
        if not holder.waits_for(caller):
            blocks += [block for block in entered_by(holder.caller) if block._holder is holder]
    return blocks


def may_be_nested(channel: Channel, caller: object) -> bool:
    """A cheap test that rules out enclosing owners for most blocks."""
    holdings = channel.driver.state(Holdings)
    return caller is not None and bool(
        holdings.by_caller.get(caller)
        or holdings.transactions.get(caller)
        or running_generator_blocks(caller)
    )
