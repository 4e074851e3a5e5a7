"""Cluster-wide events."""

from __future__ import annotations

from ...protocols.coordination.messages import (
    ClearEvent,
    EventState,
    InspectEvent,
    SetEvent,
    WaitEvent,
)
from ...protocols.plugin import Message
from ..arguments import Duration, check_flag, check_name, timeout_limit
from ..core.core import Call
from ..errors import Timeout, expect
from ..runtime.channel import Channel
from ..runtime.pickling import Named
from ..runtime.sync_api import blocking
from .holdings import Holdings


class AsyncEvent(Named):
    """A cluster-wide `asyncio.Event`, from `AsyncClient.event`.

    ```python
    ready = client.event("ready")
    await ready.set()  # in one process
    await ready.wait(timeout=30)  # in the others
    ```
    """

    def __init__(self, channel: Channel, name: str, durable: bool | None = None) -> None:
        check_name(name, "event")
        self.name = name
        self._channel = channel
        self._is_kept = durable is None
        self._durable = durable is not None and check_flag("durable", durable)
        channel.driver.state(Holdings)  # which notes the events that are set

    async def is_set(self) -> bool:
        """Return whether the event is set."""
        return await self._state(InspectEvent(self.name))

    async def set(self) -> None:
        """Set the event. All current waiters wake, even if it is cleared right away."""
        await self._state(SetEvent(self.name, self._durable, self._is_kept))

    async def clear(self) -> None:
        """Unset the event, so that later calls to `wait` block."""
        await self._state(ClearEvent(self.name))

    async def wait(self, timeout: Duration | None = None) -> bool:
        """Wait until the event is set. Return False if `timeout` seconds pass first."""
        limit = timeout_limit(timeout)
        if limit == 0:
            return await self._state(WaitEvent(self.name, False))
        call = Call("coordination", WaitEvent(self.name), None, True)
        call.deadline = None if limit == -1 else self._channel.driver.now() + limit
        try:
            return _is_set(await self._channel.request(call))
        except Timeout:
            return False

    async def _state(self, operation: Message) -> bool:
        return _is_set(await self._channel.request(Call("coordination", operation)))


def _is_set(result: object) -> bool:
    state = expect(result, EventState)
    return state.is_set


class Event:
    """A cluster-wide `threading.Event`, from `Client.event`.

    ```python
    ready = client.event("ready")
    ready.set()  # in one process
    ready.wait(timeout=30)  # in the others
    ```
    """

    def __init__(self, impl: AsyncEvent) -> None:
        self.name = impl.name
        self._impl = impl

    is_set = blocking(AsyncEvent.is_set)
    set = blocking(AsyncEvent.set)
    clear = blocking(AsyncEvent.clear)
    wait = blocking(AsyncEvent.wait)
