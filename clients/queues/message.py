"""A message in a program's hands.

The law: it is settled once. Whoever acts on a message that was delivered again since is told so.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol

from ...protocols.queue.messages import ACK, EXTEND, NACK, REJECTED, RELEASE, Settlement
from ..arguments import check_lease, check_seconds
from ..core.records import Call
from ..errors import Busy, CoterieError, StaleLease, result_of
from ..runtime.clock import now
from ..runtime.faces import awaited, waited
from .core.records import Lease, SettleRequest

if TYPE_CHECKING:
    from ..runtime.driver import Driver
    from ..runtime.loop_thread import LoopThread

NACK_S, NACK_MAX_S = 1.0, 60.0
REASON_BYTES_MAX = 1_024


class Owner(Protocol):
    """The queue object that a message was got from."""

    def _is_settled(self, message: Received) -> None: ...


class Received:
    """What both kinds of message share."""

    __slots__ = ("_held", "_owner", "_settled", "body", "deliveries", "id", "token")

    def __init__(self, held: Lease, owner: Owner) -> None:
        delivery = held.delivery
        self._held = held
        self._owner = owner
        self._settled = False
        self.body: bytes = delivery.body
        self.id: str = str(delivery.id)
        self.deliveries: int = delivery.deliveries
        self.token: int = delivery.token

    @property
    def headers(self) -> dict[str, str]:
        """What the producer said beside the body."""
        return dict(self._held.delivery.headers)

    @property
    def enqueued_at(self) -> float:
        """When it was put, in seconds of the producer's wall clock since 1970."""
        return self._held.delivery.wall_us / 1e6

    def __repr__(self) -> str:
        name = self._held.queue.name
        return f"<message {self.id} of {name!r}, delivery {self.deliveries}>"

    def _settling(self, verb: int, argument_us: int = 0, reason: str = "") -> SettleRequest:
        if self._settled:
            raise StaleLease("this message is settled already; a message is settled once")
        held = self._held
        known, delivery = held.queue, held.delivery
        row = Settlement(delivery.id, delivery.token, verb, argument_us, reason)
        return SettleRequest(key=known.name, row=row, lease=held)

    def _was_settled(self) -> None:
        self._settled = True
        self._held.auto_extend = False
        self._owner._is_settled(self)

    def _growing_delay(self) -> float:
        return min(NACK_MAX_S, NACK_S * 2.0 ** min(16, self.deliveries - 1))


def is_interrupted(error: BaseException) -> bool:
    """Whether somebody stopped the work. All else is the work's own end, and counts: a message that
    makes every program exit must not go round for ever."""
    return isinstance(error, (KeyboardInterrupt, GeneratorExit))


def is_cancelled(error: BaseException) -> bool:
    """Whether this task itself was cancelled, and not one that it waited for."""
    task = asyncio.current_task()
    return isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling() > 0


def ack(self: Received) -> SettleRequest:
    """Done with. Confirmed, it is never delivered again; raises `StaleLease` if it was already.
    Unconfirmed (`Indeterminate`), or said after its lease ran out, it may be: delivery is at least
    once. Interrupted, it goes on by itself, as do those below."""
    return self._settling(ACK)


def nack(self: Received, delay: float = 0.0) -> SettleRequest:
    """Not done: it is delivered again, `delay` seconds from now at the earliest."""
    check_seconds("delay", delay)
    return self._settling(NACK, round(delay * 1e6))


def release(self: Received) -> SettleRequest:
    """Not even tried: it is delivered again at once, and this delivery is not counted."""
    return self._settling(RELEASE)


def reject(self: Received, reason: str = "") -> SettleRequest:
    """Never to be delivered again: it goes to the dead letters, with the reason."""
    if not isinstance(reason, str):
        raise TypeError(f"a reason is a string, not {reason!r}")
    if len(reason.encode()) > REASON_BYTES_MAX:
        raise ValueError(f"a reason has at most {REASON_BYTES_MAX} bytes")
    return self._settling(REJECTED, 0, reason)


def extend(self: Received, seconds: float) -> SettleRequest:
    """Keep it for so many seconds from now on."""
    check_lease("seconds", seconds)
    return self._settling(EXTEND, round(seconds * 1e6))


def settled(self: Received, settling: SettleRequest, result: Any) -> None:
    """The settlement is done. Raises `StaleLease` if the message was delivered again."""
    extends = settling.row.verb == EXTEND
    try:
        if result is not None:
            result_of(result)
    except StaleLease:
        if not extends:
            self._was_settled()  # by another: `task_done` shall name the next one
        raise
    if extends:
        self._held.expires_at = now() + settling.row.argument_us / 1e6
    else:
        self._was_settled()


async def ack_all(driver: Driver, messages: Sequence[Received]) -> None:
    """Ack messages together: what one turn says of a queue is one operation. Those that can be are
    acked; for the others the first error is raised, with a note of how many they are."""
    settlings: list[SettleRequest] = []
    failures: list[CoterieError] = []
    asked: list[Received] = []
    for message in messages:
        try:
            settlings.append(message._settling(ACK))
            asked.append(message)
        except StaleLease as error:
            failures.append(error)
    future, left = driver.future(), len(settlings)

    def ended(call: Call) -> None:
        nonlocal left
        left -= 1
        if not left and not future.done():
            future.set_result(None)

    for settling in settlings:
        settling.future, settling.done = future, ended
        try:
            driver.submit(settling)
        except Busy as error:
            settling.result = error
            ended(settling)
    if settlings:
        await future
    for message, settling in zip(asked, settlings, strict=True):
        try:
            settled(message, settling, settling.result)
        except CoterieError as error:
            failures.append(error)
    if failures:
        failures[0].add_note(f"of {len(messages)} messages {len(failures)} were not acked")
        raise failures[0]


def go_on(self: Message, settling: SettleRequest) -> None:
    """A settlement was interrupted: see that it is made, without waiting. Said twice, it is stale
    the second time, and does nothing."""
    if not self._settled and not settling.completed:
        row = settling.row
        self._channel.submit_soon(self._settling(row.verb, row.argument_us, row.reason))
        if row.verb != EXTEND:
            self._was_settled()


class AsyncMessage(Received):
    """A message for asyncio. `async with` acks it at the end; on an exception it is delivered again
    after a delay that grows (1 s … 60 s); cancelled, it is released."""

    __slots__ = ("_driver",)

    def __init__(self, held: Lease, owner: Owner, driver: Driver) -> None:
        super().__init__(held, owner)
        self._driver = driver

    ack = awaited(ack, settled)
    nack = awaited(nack, settled)
    release = awaited(release, settled)
    reject = awaited(reject, settled)
    extend = awaited(extend, settled)

    async def __aenter__(self) -> AsyncMessage:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._settled:
            return
        if error is None:
            await self.ack()
        elif is_interrupted(error) or is_cancelled(error):
            self._let_go()
        else:
            try:
                await self.nack(self._growing_delay())
            except CoterieError as failure:
                error.add_note(f"{type(failure).__name__}: {failure}")

    def _let_go(self) -> None:
        """Give it back, uncounted, without waiting."""
        if not self._settled:
            self._driver.submit_soon(self._settling(RELEASE))
            self._was_settled()


class Message(Received):
    """A message. `with` acks it at the end; on an exception it is delivered again after a delay
    that grows (1 s … 60 s); interrupted by Ctrl-C, it is released."""

    __slots__ = ("_channel",)

    def __init__(self, held: Lease, owner: Owner, runner: LoopThread) -> None:
        super().__init__(held, owner)
        self._channel = runner

    ack = waited(ack, settled, go_on)
    nack = waited(nack, settled, go_on)
    release = waited(release, settled, go_on)
    reject = waited(reject, settled, go_on)
    extend = waited(extend, settled, go_on)

    def __enter__(self) -> Message:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            if self._settled:
                return
            if error is None:
                self.ack()
            elif is_interrupted(error):
                self._let_go()
            else:
                self.nack(self._growing_delay())
        except CoterieError as failure:
            if error is None:
                raise
            error.add_note(f"{type(failure).__name__}: {failure}")
        except BaseException:  # a signal's handler, before `ack` or `nack` could begin
            if error is not None:
                self._let_go()
            elif not self._settled:
                go_on(self, self._settling(ACK))
            raise

    def _let_go(self) -> None:
        """Give it back, uncounted, without waiting."""
        if not self._settled:
            self._channel.submit_soon(self._settling(RELEASE))
            self._was_settled()
