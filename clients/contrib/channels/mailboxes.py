"""The messages that wait in this process. Any thread may add them, and any event loop take them."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

from ....bus.unpatched import unpatched
from ...runtime.clock import now


class Letter(NamedTuple):
    expires_at: float
    data: bytes


class Mailboxes:
    """A channel takes memory only while it has messages or receivers."""

    def __init__(self, expiry_s: float, capacity_of: Callable[[str], int]) -> None:
        self._expiry_s = expiry_s
        self._capacity_of = capacity_of
        # Re-entrant, because the garbage collector may close a receiver's coroutine.
        self._lock = unpatched("_thread", "RLock")()
        self._letters: dict[str, deque[Letter]] = {}
        self._receivers: dict[str, list[asyncio.Future[None]]] = {}

    def __bool__(self) -> bool:
        return bool(self._letters)

    def __contains__(self, channel: str) -> bool:
        return channel in self._letters

    def put(self, channels: Iterable[str], data: bytes) -> int:
        """Add a message to each channel that has room, and return how many had none."""
        moment = now()
        letter = Letter(moment + self._expiry_s, data)
        full = 0
        woken: dict[asyncio.AbstractEventLoop, list[asyncio.Future[None]]] = {}
        with self._lock:
            for channel in channels:
                letters = self._unexpired(channel, moment)
                # A named channel's queue has the limit, and each message here was asked for.
                if letters and "!" in channel and len(letters) >= self._capacity_of(channel):
                    full += 1
                    continue
                letters.append(letter)
                self._letters[channel] = letters
                for receiver in self._receivers.pop(channel, ()):
                    woken.setdefault(receiver.get_loop(), []).append(receiver)
        for loop, receivers in woken.items():
            with contextlib.suppress(RuntimeError):  # The loop has closed.
                loop.call_soon_threadsafe(_wake, receivers)
        return full

    def take(self, channel: str) -> bytes | None:
        with self._lock:
            letters = self._unexpired(channel, now())
            if len(letters) == 1:
                del self._letters[channel]
            return letters.popleft().data if letters else None

    async def get(self, channel: str) -> bytes:
        """Wait for a message. It is taken in the step that returns it, so cancelling loses none."""
        while True:
            with self._lock:
                if (data := self.take(channel)) is not None:
                    return data
                receiver = asyncio.get_running_loop().create_future()
                self._receivers.setdefault(channel, []).append(receiver)
            try:
                await receiver
            except BaseException:
                self._withdraw(channel, receiver)
                raise

    def _withdraw(self, channel: str, receiver: asyncio.Future[None]) -> None:
        with self._lock:
            others = [one for one in self._receivers.pop(channel, ()) if one is not receiver]
            if others:
                self._receivers[channel] = others

    def _unexpired(self, channel: str, moment: float) -> deque[Letter]:
        letters = self._letters.get(channel)
        if letters is None:
            return deque()
        while letters and letters[0].expires_at <= moment:
            letters.popleft()
        if not letters:
            del self._letters[channel]
        return letters

    def expire(self) -> None:
        moment = now()
        with self._lock:
            for channel in list(self._letters):
                self._unexpired(channel, moment)

    def clear(self) -> None:
        with self._lock:
            self._letters.clear()


def _wake(receivers: list[asyncio.Future[None]]) -> None:
    for receiver in receivers:
        if not receiver.done():
            receiver.set_result(None)
