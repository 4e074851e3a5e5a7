"""Received messages. Each delivery is settled at most once."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from types import TracebackType
from typing import Any, Literal

from msgspec.structs import replace

from ...bus.signals import reraise_if_from_signal
from ...protocols.queue.bounds import VISIBILITY_MAX_US
from ...protocols.queue.messages import (
    ACK,
    CAUSE_BYTES_MAX,
    EXTEND,
    NACK,
    REASON_BYTES_MAX,
    REJECTED,
    RELEASE,
    UNATTENDED,
    Retry,
    Settlement,
    clip,
)
from ..arguments import Duration, check_lease
from ..codecs import Encoder
from ..core.queues.automatic import BATCH_ROWS
from ..core.queues.records import (
    DEFAULT_SETTINGS,
    PLUGIN,
    RETRY,
    Lease,
    QueueState,
    Receipt,
    SettleRequest,
)
from ..core.records import Call
from ..errors import CoterieError, Indeterminate, StaleLease, result_of
from ..runtime.channel import Channel
from ..runtime.driver import Driver
from ..runtime.interrupts import guarded, interrupt_details
from ..runtime.pickling import refuse_pickling
from ..runtime.sync_api import blocking
from .acks import UNCONFIRMED_MAX, PendingAck, UnconfirmedAcks
from .jitter import with_jitter
from .keeping import Batch, RunningBlocks
from .refusals import carry_out, refusal
from .requests import check_delay, make_row
from .sharing import join_settlement
from .signals import is_exit_by_signal
from .start_check import MARGIN_S, StartCheck

NACK_S, NACK_MAX_S = 1.0, 60.0
INTERRUPTS = (KeyboardInterrupt, GeneratorExit)
"""These do not count as a delivery. SystemExit does, or a poison message would loop forever."""
HOW_TO_STOP = "a handler's exit fails only its message; to end the worker, call consumer.stop()"

_SAME: Any = ...
"""The default of `retry`'s body, which may be None."""

CONFIRMED_MIN_US = 1_000_000
"""The shortest extension before a block. It must outlast its own response."""

ACKS_AT_ONCE = 16_000
"""Of one `ack_many`. Well below the client's limit of pending settlements."""


class BaseMessage:
    """The state of a message. Both APIs inherit it, which saves a wrapper object per message."""

    __slots__ = (
        "__weakref__",
        "_batch",
        "_body",
        "_channel",
        "_encoder",
        "_lease",
        "_loads",
        "_nack",
        "_retry_delays",
        "_unacked",
        "_worker",
        "deliveries",
        "id",
        "token",
    )

    __reduce__ = refuse_pickling

    def __init__(
        self,
        channel: Channel,
        lease: Lease,
        unacked: dict[Receipt, object],
        encoder: Encoder | None = None,
    ) -> None:
        delivery = lease.delivery
        self._channel = channel
        self._lease = lease
        self._batch: Batch | None = None
        self._unacked = unacked
        self._body: Any = delivery.body
        self._encoder = encoder
        self._loads = None if encoder is None else encoder.loads
        self._worker: object = None
        """The consumer's thread or task, if the message was given to a handler."""
        self._retry_delays: Sequence[float] = ()
        self._nack: Literal["stored", "stale", "unconfirmed"] | None = None
        """How the report of a failed block ended."""
        self.id: str = str(delivery.id)
        self.deliveries: int = delivery.deliveries
        self.token: int = delivery.token

    @property
    def is_last_delivery(self) -> bool:
        """Whether a nack or an expired lease would make this message a dead letter."""
        return self._lease.delivery.last

    @property
    def body(self) -> Any:
        """The payload. A codec decodes it on first access, so a malformed body raises in the
        handler, where the message can still be settled."""
        if (loads := self._loads) is not None:
            self.body = loads(self.raw)
        return self._body

    @body.setter
    def body(self, body: Any) -> None:
        self._body, self._loads = body, None

    @property
    def raw(self) -> bytes:
        """The payload as stored, without decoding."""
        return self._lease.delivery.body

    @property
    def headers(self) -> dict[str, str]:
        """A copy of the headers given to `put`."""
        return dict(self._lease.delivery.headers)

    @property
    def enqueued_at(self) -> float:
        """The Unix time of the `put`, by the producer's clock."""
        return self._lease.delivery.wall_us / 1e6

    @property
    def key(self) -> str | None:
        """The key given to `put`."""
        return self._lease.delivery.key or None

    @property
    def group(self) -> str | None:
        """The group given to `put`."""
        return self._lease.delivery.group or None

    @property
    def due_at(self) -> float:
        """The Unix time that `put`, `reschedule` or `retry` last gave it, or else `enqueued_at`."""
        delivery = self._lease.delivery
        return (delivery.given_due_us or delivery.wall_us) / 1e6

    @property
    def cancelled(self) -> bool:
        """Whether `cancel(running=True)` has reached it. The job should then stop. However it ends,
        it does not run again."""
        queues = self._channel.driver.plugins.get(PLUGIN)
        return queues is not None and bool(queues.marks.is_cancelled(self._lease))

    def _is_marked(self) -> bool:
        queues = self._channel.driver.plugins.get(PLUGIN)
        return queues is not None and bool(queues.marks.is_marked(self._lease))

    def __repr__(self) -> str:
        return f"<message {self.id} of {self._lease.queue.name!r}, delivery {self.deliveries}>"

    def _is_in_doubt(self) -> bool:
        """Whether another worker may get the message before a block's first extension."""
        if self._worker is not None or self._lease.receipt.settled:
            return False
        return self._channel.driver.now() + MARGIN_S >= self._lease.held_until

    async def _confirm_lease(self) -> None:
        """Extend the lease until it is certain. That also works for one that has expired, unless
        the message has been passed on."""
        settings = self._lease.queue.settings or DEFAULT_SETTINGS
        length_us = max(settings.visibility_us, CONFIRMED_MIN_US)
        try:
            while self._is_in_doubt():
                await self._settle(EXTEND, length_us)
                length_us = min(2 * length_us, VISIBILITY_MAX_US)  # for a slow response
        except StaleLease:
            # It stays unsettled, or a second `with` would skip this check and run its block.
            self._unacked.pop(self._lease.receipt, None)
            raise StaleLease(
                f"the lease of {self!r} ended before its block began, and another worker may have "
                "it; skip it, and enter the block sooner or raise the queue's visibility"
            ) from None
        except BaseException as error:
            if self._is_interrupt(error) and not self._lease.receipt.settled:
                self._channel.commit(self._release_nowait)
            raise

    def _keep(self) -> None:
        """Have the client extend the lease, and those of its batch, while the block runs."""
        self._lease.receipt.in_block = True
        if self._batch is not None:
            self._batch.running[self._lease.receipt] = None
        elif self._worker is not None or self._lease.receipt.auto_extend:
            return
        self._channel.driver.state(RunningBlocks).add(self, self._lease)

    async def _refuse_as_noted(self) -> None:
        if self._lease.receipt.refusal is not None:
            await carry_out(self, self._lease.receipt.refusal)

    def _row(self, verb: int, argument_us: int = 0, reason: str = "") -> Settlement:
        receipt = self._lease.receipt
        if receipt.settled and verb != receipt.retried:
            raise StaleLease("this message is settled already; a message is settled once")
        if reason:
            reason = clip(reason, REASON_BYTES_MAX)
        return Settlement(receipt.id, receipt.token, verb, argument_us, reason)

    def _request(self, verb: int, argument_us: int = 0, reason: str = "") -> SettleRequest:
        row = self._row(verb, argument_us, reason)
        return SettleRequest(key=self._lease.queue.name, rows=[row], leases=[self._lease])

    async def _settle(self, verb: int, argument_us: int = 0, reason: str = "") -> None:
        if verb == EXTEND or type(self) is Message:
            await self._settle_alone(self._request(verb, argument_us, reason))
            return
        driver, row = self._channel.driver, self._row(verb, argument_us, reason)
        future = driver.future()
        join_settlement(driver, future, self._lease, row)
        driver.flush_soon()
        if (result := await future) is None:
            self._mark_settled()
        else:
            self._on_result(verb, result)

    async def _retry(
        self,
        body: bytes,
        delay: Duration,
        reason: str = "",
        *,
        headers: Mapping[str, str] | None = None,
        has_run: bool = True,
    ) -> None:
        """With `headers`, those replace the message's own."""
        delivery, wall = self._lease.delivery, self._channel.driver.host.wall
        row = make_row(body, delay, headers=headers, wall=wall)
        kept = delivery.headers if headers is None else row.headers
        request = self._request(RETRY)
        request.retry = Retry(
            self._lease.queue.name,
            delivery.id,
            delivery.token,
            replace(row, headers=kept, wall_us=delivery.wall_us),
            row.wall_us + row.delay_us,
            clip(reason, CAUSE_BYTES_MAX),
            has_run,
        )
        await self._settle_alone(request)

    async def _settle_alone(self, request: SettleRequest) -> None:
        channel, row = self._channel, request.rows[0]
        request.future = channel.future()
        try:
            channel.commit(channel.submit, request)
            self._on_result(row.verb, await request.future)
        except CoterieError:
            raise
        except BaseException:
            if not isinstance(request.future, asyncio.Future):  # a thread was interrupted
                channel.submit(request)  # a no-op if the commit was reached
                if row.verb != EXTEND:
                    self._mark_settled()
            raise

    def _on_result(self, verb: int, result: object) -> None:
        try:
            if result is not None:
                result_of(result)
        except StaleLease:
            if verb != EXTEND:
                self._mark_settled()  # redelivered, so `task_done` must skip it
            if not (verb == ACK and self._lease.receipt.acked):
                raise
        except Indeterminate:
            if verb not in (ACK, EXTEND):  # `task_done` may repeat an ack.
                self._unacked.pop(self._lease.receipt, None)
            raise
        if verb != EXTEND:
            self._mark_settled()

    def _mark_settled(self) -> None:
        receipt = self._lease.receipt
        receipt.settled, receipt.auto_extend, receipt.retried = True, False, None
        self._unacked.pop(receipt, None)

    async def _ack_in_background(self) -> None:
        channel = self._channel
        channel.attach()
        acks = channel.driver.state(UnconfirmedAcks)
        can_spare = self._lease.can_spare_a_delivery
        is_awaited = acks.is_full() or not can_spare
        ack = PendingAck(acks, self._lease, self._row(ACK, 0 if is_awaited else UNATTENDED))
        # The first half of the window is confirmed while the second fills.
        is_urgent = is_awaited or len(acks.pending) == UNCONFIRMED_MAX // 2
        join = channel.join_soon if is_urgent else channel.join_later
        channel.commit(self._send_ack, acks, join, ack)
        if not can_spare:
            await ack.wait(channel)
        if is_awaited or len(acks.pending) > UNCONFIRMED_MAX:  # other threads may have added theirs
            await acks.wait_for_room(channel, self._lease.queue)

    def _send_ack(
        self, acks: UnconfirmedAcks, join: Callable[[PendingAck], None], ack: PendingAck
    ) -> None:
        acks.pending.append(ack)  # a duplicate only takes a place in the window
        join(ack)
        self._mark_settled()

    def _is_interrupt(self, error: BaseException) -> bool:
        """Whether the error is no failure of the job. All that a handler does itself is one."""
        if self._worker is None:
            return isinstance(error, INTERRUPTS) or is_cancelled(error, self._channel.caller())
        if not isinstance(self._worker, asyncio.Task):
            return False
        return is_cancelled(error, self._worker) or is_exit_by_signal(error)

    def _retry_delay_us(self) -> int:
        retries = self.deliveries - 1
        if delays := self._retry_delays:
            delay_s = delays[min(retries, len(delays) - 1)]
        else:
            delay_s = min(NACK_MAX_S, NACK_S * 2.0 ** min(16, retries))
        return round(with_jitter(delay_s, self.token) * 1e6)

    async def _fail_after(self, cleanup: Awaitable[None], error: Exception) -> None:
        """Take the message from its task, and nack it after that task's cleanup. An earlier nack
        would start the retry, or the next message of its group, beside the cleanup."""
        if self._lease.receipt.settled:
            return await cleanup
        request = self._request(NACK, self._retry_delay_us(), describe(error))
        self._lease.receipt.settled = True
        try:
            await cleanup
        finally:
            self._mark_settled()
            self._nack = "unconfirmed"
            try:
                await self._settle_alone(request)
                self._nack = "stored"
            except StaleLease:
                self._nack = "stale"
            except CoterieError:
                pass  # the nack is being retried

    def _release_nowait(self) -> None:
        request = self._request(RELEASE)
        self._channel.submit_soon(request)  # a duplicate is stale and harmless
        self._mark_settled()


class AsyncMessage(BaseMessage):
    """A message leased from an `AsyncQueue`.

    `async with message` extends its lease while the block runs, and acknowledges it on success. On
    an exception it is redelivered after a delay of 1 to 75 s; on cancellation it is released.
    Settling it twice raises `StaleLease`, as does a settlement or a new block after it was
    redelivered. An interrupted settlement continues in the background.

    ```python
    async with await client.queue("jobs").get() as message:
        print(message.id, message.body)
    ```

    Attributes:
        id (str): The id that `put` returned.
        deliveries (int): How often it has been delivered, including this time.
        token (int): Identifies this lease, and increases with each delivery.
    """

    __slots__ = ()

    async def ack(self, *, wait: bool = True) -> None:
        """Acknowledge the message. Once this returns, it is never delivered again.

        Raises `StaleLease` if it was already redelivered. After `Indeterminate`, the client goes on
        sending the ack, and you may call this again to wait for it.

        Without `wait`, the ack is sent within 15 ms, and is unconfirmed as a consumer's is. A crash
        or a blocked event loop can then redeliver the message. A failure goes to the hook that gets
        a handler's errors.
        """
        if self._lease.receipt.refusal is not None:
            await self._refuse_as_noted()
        await (self._settle(ACK) if wait else self._ack_in_background())

    @refusal
    async def nack(self, delay: Duration = 0.0, *, reason: str = "") -> None:
        """Report a failed attempt. The message is redelivered after at least `delay` seconds.

        It keeps 500 bytes of `reason`, which is read as "type: text".
        """
        delay = check_delay("delay", delay)
        if not isinstance(reason, str):
            raise TypeError(f"reason must be a string, not {reason!r}")
        await self._settle(NACK, round(delay * 1e6), clip(reason, CAUSE_BYTES_MAX))

    @refusal
    async def release(self, delay: Duration = 0.0) -> None:
        """Return the message to the queue without counting this delivery. It is redelivered after
        at least `delay` seconds."""
        await self._settle(RELEASE, round(check_delay("delay", delay) * 1e6))

    @refusal
    async def retry(self, body: Any = _SAME, delay: Duration = 0.0, *, reason: str = "") -> None:
        """Make the same job wait again, with a new `body` if one is given. It uses up no delivery,
        so keep a count of the attempts in the body.

        With a `reason`, as for `nack`, the queue counts a failure. Raises `Full` if the nodes have
        no room for a larger body. The message is then still yours to settle.
        """
        if not isinstance(reason, str):
            raise TypeError(f"reason must be a string, not {reason!r}")
        if body is _SAME:
            body = self.raw
        elif self._encoder is not None:
            body = self._encoder.encode(body)
        await self._retry(body, delay, reason)

    @refusal
    async def reject(self, reason: str = "") -> None:
        """Move the message to the dead letters, with about the first 1,000 bytes of `reason`."""
        if not isinstance(reason, str):
            raise TypeError(f"reason must be a string, not {reason!r}")
        await self._settle(REJECTED, 0, reason)

    async def extend(self, seconds: Duration) -> None:
        """Make the lease expire `seconds` from now (at most 12 hours)."""
        seconds = check_lease("seconds", seconds)
        await self._settle(EXTEND, round(seconds * 1e6))

    async def may_start(self, *, wait: bool = True) -> bool:
        """Whether a job that has waited in this program may still start.

        It may not if its queue is paused, its lease is lost, it was cancelled or replaced, or it
        would exceed one of its rates. Then `release` the message.
        Without `wait`, the result is also False if only the cluster could tell.
        """
        if self._lease.receipt.settled or self._is_marked():
            return False
        check = self._channel.driver.state(StartCheck)
        is_held = check.is_certain(self._lease) or (
            wait and await check.ask(self._channel, self._lease)
        )
        return is_held and check.keeps_pace(self._lease)

    async def __aenter__(self) -> AsyncMessage:
        if self._is_in_doubt():
            await self._confirm_lease()
        self._keep()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._batch is not None:
            self._batch.running.pop(self._lease.receipt, None)
        if self._lease.receipt.settled:
            self._unacked.pop(self._lease.receipt, None)
            return
        if error is None and self._lease.receipt.refusal is not None:
            await self._refuse_as_noted()
        elif error is None:
            try:
                await self._settle(ACK)
            except Indeterminate:
                self._unacked.pop(self._lease.receipt, None)
                raise
        elif self._is_interrupt(error):
            self._channel.commit(self._release_nowait)
        else:
            self._nack = "unconfirmed"
            try:
                await self._settle(NACK, self._retry_delay_us(), describe(error))
                self._nack = "stored"
            except CoterieError as failure:
                if isinstance(failure, StaleLease):
                    self._nack = "stale"
                error.add_note(f"{type(failure).__name__}: {failure}")


class Message(BaseMessage):
    """A message leased from a `Queue`.

    `with message` extends its lease while the block runs, and those from the same `get_many`. It
    acknowledges the message on success. After an exception, the message is redelivered in 1 to 75
    s. On Ctrl-C or cancellation it is released.

    A message's first settlement stands, and the client retries it through an outage of any length.
    The caller waits for that for the client's `timeout`, and then gets `Indeterminate`.

    Settling a message twice raises `StaleLease`, as does a settlement or a new block after it was
    redelivered. An interrupted settlement continues in the background.

    ```python
    with client.queue("jobs").get() as message:
        print(message.id, message.body)
    ```

    Attributes:
        id (str): The id that `put` returned.
        deliveries (int): How often it has been delivered, including this time.
        token (int): Identifies this lease, and increases with each delivery.
    """

    __slots__ = ()

    @property
    def _impl(self) -> BaseMessage:
        return self  # the coroutines below use only what `BaseMessage` defines

    ack = blocking(AsyncMessage.ack, releases=True)
    nack = blocking(AsyncMessage.nack, releases=True)
    release = blocking(AsyncMessage.release, releases=True)
    retry = blocking(AsyncMessage.retry, releases=True)
    _retry_with = blocking(BaseMessage._retry, releases=True)
    reject = blocking(AsyncMessage.reject, releases=True)
    extend = blocking(AsyncMessage.extend, releases=True)
    may_start = blocking(AsyncMessage.may_start)
    _wait_for_lease = blocking(BaseMessage._confirm_lease)
    __exit__ = blocking(AsyncMessage.__aexit__, releases=True)

    @guarded(recover=lambda message: message.__exit__(*interrupt_details()))
    def __enter__(self) -> Message:
        if self._is_in_doubt():
            self._wait_for_lease()
        self._keep()
        return self


def describe(error: BaseException) -> str:
    """The reason of the nack for an exception."""
    while isinstance(error, BaseExceptionGroup):  # A task group's own text names no cause.
        error = error.exceptions[0]
    try:
        text = str(error)[:CAUSE_BYTES_MAX]
    except Exception as failure:
        reraise_if_from_signal(failure)
        text = "<str() failed>"
    if isinstance(error, SystemExit):
        text = f"{text:.200} ({HOW_TO_STOP})".lstrip()
    return clip(f"{type(error).__name__}: {text}", CAUSE_BYTES_MAX)


def is_cancelled(error: BaseException, task: object) -> bool:
    """Whether `task` itself was cancelled, as opposed to something it awaited."""
    return (
        isinstance(error, asyncio.CancelledError)
        and isinstance(task, asyncio.Task)
        and task.cancelling() > 0
    )


async def ack_all(driver: Driver, messages: Sequence[BaseMessage]) -> None:
    """Acknowledge messages together, so that each queue gets as few operations as possible."""
    failures: list[CoterieError] = []
    for end in range(ACKS_AT_ONCE, len(messages) + ACKS_AT_ONCE, ACKS_AT_ONCE):
        batches = _ack_batches(messages[end - ACKS_AT_ONCE : end], failures)
        try:
            if batches:
                await _submit_together(driver, list(batches))
        except asyncio.CancelledError:
            with contextlib.suppress(CoterieError):  # the client has closed
                driver.submit_together(list(_ack_batches(messages[end:], failures)))
            raise
        for batch, acked in batches.items():
            results = batch.result if type(batch.result) is list else [batch.result] * len(acked)
            for message, result in zip(acked, results, strict=True):
                try:
                    message._on_result(ACK, result)
                except CoterieError as error:
                    failures.append(error)
    if failures:
        failures[0].add_note(f"{len(failures)} of {len(messages)} messages were not acked")
        raise failures[0]


def _ack_batches(
    messages: Sequence[BaseMessage], failures: list[CoterieError]
) -> dict[SettleRequest, list[BaseMessage]]:
    """Return the requests with their messages. Those that are settled add to `failures`."""
    batches: dict[SettleRequest, list[BaseMessage]] = {}
    latest: dict[QueueState, SettleRequest] = {}
    for message in messages:
        try:
            row, queue = message._row(ACK), message._lease.queue
        except StaleLease as error:
            failures.append(error)
            continue
        batch = latest.get(queue)
        if batch is None or len(batch.rows) == BATCH_ROWS:
            batch = latest[queue] = SettleRequest(key=queue.name, rows=[], leases=[])
            batches[batch] = []
        batch.rows.append(row)
        batch.leases.append(message._lease)
        batches[batch].append(message)
    return batches


async def _submit_together(driver: Driver, requests: Sequence[Call]) -> None:
    future, left = driver.future(), len(requests)

    def on_done(call: Call) -> None:
        nonlocal left
        left -= 1
        if not left and not future.done():
            future.set_result(None)

    for request in requests:
        request.future, request.done = future, on_done
    driver.submit_together(requests)
    await future
