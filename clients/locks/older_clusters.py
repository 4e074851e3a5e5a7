"""How a `with` block waits before cluster version 6, when a deadlock victim lost all its locks.

The block's owner must never become the victim, which is the youngest owner of a cycle. So it waits
only for a *proxy*: a new owner that holds nothing but a lock with a random name. The proxy requests
the wanted lock. Any cycle through the block then includes the proxy, which is younger.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

from msgspec.structs import replace

from ...bus import timers
from ...protocols.checking import NAME_BYTES_MAX
from ...protocols.errors import Code
from ...protocols.lock.messages import Acquire, Granted, Inspect, LockStates, Upgrade
from ...protocols.plugin import Failure, Message
from ..core.records import Call
from ..errors import Deadlock
from ..runtime.channel import Channel
from .grant import Grant

Request: TypeAlias = Callable[[Call], Awaitable[Any]]

UPGRADE_POLL_S = 0.05
VICTIM = "chosen to break a deadlock: leave the enclosing blocks, and begin anew"


class SafeWait:
    """Replaces one waiting call with several. `run` returns the deciding call and its result."""

    def __init__(self, channel: Channel, request: Request, call: Call) -> None:
        self._channel = channel
        self._request = request
        self._model = call
        self._calls: list[Call] = []

    async def run(self, outer: list[Grant]) -> tuple[Call, Any]:
        operation: Any = self._model.operation
        try:
            result = await self._request(self._call(replace(operation, wait=False)))
            if _would_block(result):
                if type(operation) is Upgrade:
                    result = await self._upgrade(operation)
                else:
                    result = await self._acquire(operation, outer)
            for call in self._calls[-2::-1]:
                self._channel.cancel(call)
            return self._calls[-1], result
        except BaseException:
            for call in self._calls[::-1]:
                self._channel.cancel(call)
            raise

    async def _acquire(self, acquire: Acquire, outer: list[Grant]) -> Any:
        name = _beside(acquire.name, "wait", self._channel.driver.host.random.randbytes(8).hex())
        proxy = self._call(Acquire(name))
        granted = await self._request(proxy)
        if type(granted) is not Granted or proxy.session is not self._model.session:
            # Perhaps that name is forbidden. A wait without an owner is safe, but in no cycle.
            return await self._request(self._call(replace(acquire, owner=0)))
        for owner in {grant._owner for grant in outer}:
            self._start(Acquire(name, shared=True, owner=owner))
        result = await self._request(self._call(replace(acquire, owner=granted.grant)))
        is_victim = isinstance(result, Failure) and result.code is Code.DEADLOCK
        return replace(result, text=VICTIM) if is_victim else result

    async def _upgrade(self, upgrade: Upgrade) -> Any:
        """No proxy can upgrade a grant, so poll. A second lock detects a second upgrade."""
        digest = hashlib.sha256(upgrade.name.encode()).hexdigest()[:16]
        turn = Acquire(_beside(upgrade.name, "upgrade", digest), wait=False)
        if _would_block(await self._request(self._call(turn))):
            return Deadlock(VICTIM)
        self._start(Acquire(upgrade.name))  # keeps new readers out
        deadline, now = self._model.deadline, self._channel.driver.now
        while True:
            await self._channel.run(lambda: timers.sleep(UPGRADE_POLL_S))
            result = await self._request(self._call(replace(upgrade, wait=False)))
            if not _would_block(result) or (deadline is not None and now() >= deadline):
                return result
            states = await self._request(Call("lock", Inspect(upgrade.name)))
            if type(states) is LockStates and any(lock.upgrades for lock in states.locks):
                return Deadlock(VICTIM)  # that holder is no block, and waits in the cluster
            self._calls.pop()

    def _start(self, acquire: Acquire) -> None:
        call = self._call(acquire)
        call.future = self._channel.future()
        self._channel.submit(call)

    def _call(self, operation: Message) -> Call:
        call = replace(self._model, operation=operation)
        if type(operation) is Acquire and not operation.owner:
            call.session = None  # it can start over in the next session
        self._calls.append(call)
        return call


def _beside(name: str, purpose: str, unique: str) -> str:
    """A name with the same prefix, so that the same permissions are likely to cover it."""
    suffix = f"/{purpose}-{unique}"
    return name.encode()[: NAME_BYTES_MAX - len(suffix)].decode(errors="ignore") + suffix


def _would_block(result: object) -> bool:
    return isinstance(result, Failure) and result.code is Code.WOULD_BLOCK
