"""Leader elections. Leadership is a `Grant`: it belongs to a session and has a fencing token."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from types import TracebackType
from typing import NamedTuple

from ...protocols.coordination.messages import (
    VALUE_BYTES_MAX,
    Campaign,
    Elected,
    ElectionState,
    InspectElection,
    Resign,
)
from ...protocols.errors import Code
from ...protocols.plugin import Failure
from ..arguments import Duration, check_name, timeout_limit
from ..core.core import Call
from ..core.policy import LINGER_US
from ..errors import CoterieError, Timeout, TooLarge, expect, result_of, unexpected
from ..runtime.channel import Channel, on_loop
from ..runtime.long_polls import long_poll
from ..runtime.pickling import Named
from ..runtime.sync_api import BlockingIterator, blocking
from .grant import Grant, end, lost_error
from .holder import Holder, Releaser


class Leader(NamedTuple):
    """An election's leader: its client's `name`, its campaign `value` and its fencing `token`.

    ```python
    if leader := client.election("scheduler").leader():
        print(leader.name, leader.token)
    ```
    """

    name: str
    value: bytes
    token: int


class AsyncElection(Named):
    """A leader election, from `AsyncClient.election`. `async with` campaigns, then resigns.

    ```python
    async with client.election("scheduler") as grant:
        while not grant.lost:
            await schedule_next()
    ```
    """

    def __init__(self, channel: Channel, name: str) -> None:
        check_name(name, "election")
        self.name = name
        self._channel = channel
        self._driver = channel.driver
        self._grant: Grant | None = None
        self._entered: dict[Holder, Grant] = {}
        """The grant that each `with` block received."""

    async def campaign(self, value: bytes = b"", timeout: Duration | None = None) -> Grant:
        """Wait in line to become leader and return the grant. Observers see `value`.

        Raises:
            Timeout: Not elected within `timeout` seconds.
            TooLarge: `value` exceeds 64 KiB.
            RuntimeError: This object is already the leader.
        """
        return await self._campaign_on_loop(value, timeout_limit(timeout))

    @on_loop(undo=lambda self, grant: self._undo_campaign(grant))
    async def _campaign_on_loop(self, value: bytes, limit: float) -> Grant:
        return await self._campaign(value, limit)

    async def _campaign(self, value: bytes, limit: float) -> Grant:
        if not isinstance(value, bytes):
            raise TypeError(f"an election's value must be bytes, not {value!r}")
        if len(value) > VALUE_BYTES_MAX:
            raise TooLarge(f"the value has {len(value)} bytes; the limit is {VALUE_BYTES_MAX}")
        if self._grant is not None and not self._grant.lost:
            raise RuntimeError("this election is won already; resign first")
        waits = limit != 0
        call = Call("coordination", Campaign(self.name, value, waits), None, waits)
        call.deadline = self._driver.now() + limit if waits and limit != -1 else None
        try:
            result = result_of(await self._driver.request(call))
        except Timeout:
            why = self._driver.outage or "leader() shows the leader"
            raise Timeout(f"not elected in {limit:g} s; {why}") from None
        if type(result) is not Elected or call.session is None:
            raise unexpected(result)
        self._grant = grant = Grant(
            self.name,
            "exclusive",
            result.token,
            result.leadership,
            call.session,
            self._driver.run_callbacks,
            result.leadership,
            None,
            "coordination",
            _now=self._driver.now,
        )
        return grant

    @on_loop(releases=True)
    async def resign(self) -> None:
        """Give up leadership. Raises RuntimeError if not the leader, or `LockLost` if leadership
        was lost."""
        await self._resign(self._grant)

    async def _resign(self, grant: Grant | None) -> None:
        if grant is None or grant._ended:
            raise RuntimeError("cannot resign: this election was not won")
        if self._grant is grant:
            self._grant = None
        if grant.lost:
            raise lost_error(grant)
        grant._session.unwatch(grant)
        end(grant)
        call = Call("coordination", Resign(self.name, grant._number), session=grant._session)
        result = await self._driver.request(call)
        if isinstance(result, Failure) and result.code in (Code.NOT_HELD, Code.SESSION_EXPIRED):
            raise lost_error(grant)
        result_of(result)

    async def leader(self) -> Leader | None:
        """Return the current leader, or None."""
        return _leader(await self._inspect(InspectElection(self.name)))

    def observe(self) -> AsyncIterator[Leader | None]:
        """Yield the current leader, then each change. None means that there is no leader."""
        return Observer(self._channel, self.name)

    async def __aenter__(self) -> Grant:
        holder = Holder(self._channel, True)
        try:
            holder.begin()
            return await self._enter(holder)
        except BaseException:
            holder.end()
            raise

    @on_loop(undo=lambda self, grant: self._undo_campaign(grant))
    async def _enter(self, holder: Holder) -> Grant:
        grant = self._entered[holder] = await self._campaign(b"", -1)
        return grant

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._exit(Releaser(self._channel), error)

    @on_loop(releases=True)
    async def _exit(self, releaser: Releaser, error: BaseException | None) -> None:
        # Resign this block's own grant: another caller may have been elected on this object since.
        # For an unknown block take the oldest, so that the leadership lasts until all have ended.
        blocks, grant = list(self._entered), None
        for holder in releaser.own(blocks, lambda holder: holder)[-1:] or blocks[:1]:
            holder.end()
            grant = self._entered.pop(holder)
        try:
            await self._resign(grant)
        except CoterieError as failure:
            if error is None:
                raise
            error.add_note(f"{type(failure).__name__}: {failure}")

    async def _inspect(self, query: InspectElection) -> ElectionState:
        call = Call("coordination", query)
        return expect(await self._channel.request(call), ElectionState)

    def _undo_campaign(self, grant: Grant) -> None:
        """Resign an election that was won after its caller was interrupted."""
        if self._grant is grant:
            self._grant = None
        end(grant)
        for entered in [entered for entered, led in self._entered.items() if led is grant]:
            del self._entered[entered]
        operation = Resign(self.name, grant._number)
        call = Call("coordination", operation, waits=True, session=grant._session)
        self._driver.submit(call)


class Observer(AsyncIterator["Leader | None"]):
    """Long-polls for leader changes."""

    def __init__(self, channel: Channel, name: str) -> None:
        self._channel = channel
        self._name = name
        self._after = -1

    async def __anext__(self) -> Leader | None:
        while True:
            query = InspectElection(self._name, self._after, LINGER_US)
            state = await long_poll(
                self._channel, "coordination", query, ElectionState, self._is_new
            )
            if self._is_new(state):
                self._after = state.token
                return _leader(state)

    def _is_new(self, state: ElectionState) -> bool:
        return state.token != self._after


def _leader(state: ElectionState) -> Leader | None:
    return Leader(state.client, state.value, state.token) if state.token else None


class Election:
    """A leader election, from `Client.election`. `with` campaigns, then resigns.

    ```python
    with client.election("scheduler") as grant:
        while not grant.lost:
            schedule_next()
    ```
    """

    def __init__(self, channel: Channel, impl: AsyncElection) -> None:
        self._channel = channel
        self.name = impl.name
        self._impl = impl

    campaign = blocking(AsyncElection.campaign)
    resign = blocking(AsyncElection.resign, releases=True)
    leader = blocking(AsyncElection.leader)
    __enter__ = blocking(AsyncElection.__aenter__)
    __exit__ = blocking(AsyncElection.__aexit__, releases=True)

    def observe(self) -> Iterator[Leader | None]:
        """Yield the current leader, then each change. None means that there is no leader."""
        return BlockingIterator(self._channel, self._impl.observe())
