"""The features of the sweep. Each prepares its data, times `count` calls, and checks their work."""

from __future__ import annotations

import contextlib
import random
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from functools import partial
from itertools import cycle, islice
from typing import Any, NamedTuple, TypeVar

from .apis.base import Awaited, result_of

T = TypeVar("T")

HOUR_S = 3600
BRIEF_DELAY_S = 0.001
BATCH_MAX, BATCH_BYTES_MAX = 1_000, 500_000
PREFETCH = 100
"""The most messages that a worker reads and acks at once. With groups, that is one for each."""
JOBS = 10
"""The waiting jobs among which `find` and `reschedule` choose."""


class Size(NamedTuple):
    """The input of one call. `items` counts what its feature has many of, such as keys."""

    label: str
    items: int = 1
    bytes: int = 100
    groups: int = 0


class Trial:
    """One run of a feature. It times calls of `api`, and uses `plain` for all others."""

    def __init__(self, api: object, plain: object, size: Size, calls: int, timed: Any) -> None:
        self.api, self.plain = Awaited(api), Awaited(plain)
        self.size, self.count = size, calls
        self.timed: contextlib.AbstractContextManager[None] = timed
        self.name = f"sweep{secrets.token_hex(6)}"
        self.value = random.randbytes(size.bytes // 2).hex().encode()

    def keys(self, count: int) -> list[str]:
        return [f"{self.name}-{number}" for number in range(count)]

    def bodies(self) -> list[bytes]:
        """A value for each item of each call. They differ, and are in ascending order."""
        return [b"%08d" % n + self.value[8:] for n in range(self.count * self.size.items)]

    def batches(self, items: Sequence[T], length: int = 0) -> Iterator[Sequence[T]]:
        """Split the items, by default into the longest batches that every interface takes."""
        length = length or min(BATCH_MAX, BATCH_BYTES_MAX // self.size.bytes)
        return (items[start : start + length] for start in range(0, len(items), length))

    async def store(self, keys: list[str]) -> None:
        for batch in self.batches(keys):
            await self.plain.set_many(dict.fromkeys(batch, self.value))

    async def remove(self, keys: list[str], value: bytes | None) -> None:
        """Check that each key has that value, or with None that it is absent. Then delete them."""
        for batch in self.batches(keys):
            found = await self.plain.get_many(batch)
            check(all(found.get(key) == value for key in batch), "a key has the wrong value")
            if value is not None:
                await self.plain.delete_many(batch)

    @contextlib.asynccontextmanager
    async def queue(self, left: int) -> AsyncIterator[str]:
        """Yield the name of a new queue, in which the block must leave that many messages."""
        await self.plain.create_queue(self.name)
        yield self.name
        held = await self.plain.delete_queue(self.name)
        check(held == left, f"the queue has {held} messages, not {left}")

    async def put_jobs(self, count: int) -> list[str]:
        for key in (keys := self.keys(count)):
            await self.plain.put(self.name, self.value, HOUR_S, key)
        return keys


def check(holds: object, otherwise: str) -> None:
    if not holds:
        raise RuntimeError(otherwise)


async def get(t: Trial) -> None:
    await t.store(keys := t.keys(t.count))
    with t.timed:
        for key in keys:
            check(await t.api.get(key) == t.value, "a read had the wrong value")
    await t.remove(keys, t.value)


async def set_one(t: Trial) -> None:
    keys = t.keys(t.count)
    with t.timed:
        for key in keys:
            await t.api.set(key, t.value)
    await t.remove(keys, t.value)


async def delete(t: Trial) -> None:
    await t.store(keys := t.keys(t.count))
    with t.timed:
        for key in keys:
            await t.api.delete(key)
    await t.remove(keys, None)


async def incr(t: Trial) -> None:
    await t.api.incr(t.name)
    with t.timed:
        for total in range(2, t.count + 2):
            check(await t.api.incr(t.name) == total, "a sum was wrong")


async def cas(t: Trial) -> None:
    """A read, and a write on the condition that the key has not changed since."""
    await t.store([t.name])
    values = t.bodies()
    with t.timed:
        for value in values:
            check(await t.api.update(t.name, value), "a write was refused")
    await t.remove([t.name], values[-1])


async def get_many(t: Trial) -> None:
    await t.store(keys := t.keys(t.size.items))
    values = dict.fromkeys(keys, t.value)
    with t.timed:
        for _ in range(t.count):
            check(await t.api.get_many(keys) == values, "a read had the wrong values")
    await t.remove(keys, t.value)


async def set_many(t: Trial) -> None:
    keys = t.keys(t.count * t.size.items)
    batches = [dict.fromkeys(batch, t.value) for batch in t.batches(keys, t.size.items)]
    with t.timed:
        for batch in batches:
            await t.api.set_many(batch)
    await t.remove(keys, t.value)


async def delete_many(t: Trial) -> None:
    await t.store(keys := t.keys(t.count * t.size.items))
    with t.timed:
        for batch in t.batches(keys, t.size.items):
            await t.api.delete_many(batch)
    await t.remove(keys, None)


async def memoize(t: Trial, *, hits: bool) -> None:
    def compute(key: str) -> bytes:
        computed.append(key)
        return t.value

    computed: list[str] = []
    call = await t.api.memoized(compute)
    await result_of(call(t.name))
    keys = [t.name] * t.count if hits else t.keys(t.count)
    with t.timed:
        for key in keys:
            check(await result_of(call(key)) == t.value, "a result was wrong")
    await result_of(call(keys[-1]))
    check(computed == [t.name, *([] if hits else keys)], "a result was not computed exactly once")


async def session(t: Trial, *, is_new: bool) -> None:
    key, values = await t.api.save_session(None, t.value), t.bodies()
    saved = {}
    with t.timed:
        for value in values:
            saved[await t.api.save_session(None if is_new else key, value)] = value
    check(len(saved) == (t.count if is_new else 1), "a session had the wrong key")
    key, value = saved.popitem()
    check(await t.api.pop_session(key) == value, "a session was not saved")


async def lock(t: Trial, *, kind: str) -> None:
    held, seen = Awaited(await t.api.lock(t.name, kind)), Awaited(await t.plain.lock(t.name, kind))
    await held.acquire()
    check(await seen.locked(), "the lock was not held")
    await held.release()
    with t.timed:
        for _ in range(t.count):
            check(await held.acquire(), "the lock was refused")
            await held.release()
    check(not await seen.locked(), "the lock was not released")


async def first_lock(t: Trial) -> None:
    """A new client connects, takes and releases a lock, and closes."""
    with t.timed:
        for _ in range(t.count):
            check(await t.api.first_lock(t.name), "the lock was refused")
    seen = Awaited(await t.plain.lock(t.name, "exclusive"))
    check(not await seen.locked(), "the lock was not released")


async def put(t: Trial, *, delay: float = 0, is_keyed: bool = False) -> None:
    keys = t.keys(t.count) if is_keyed else [None] * t.count
    async with t.queue(left=t.count) as queue:
        with t.timed:
            for key in keys:
                await t.api.put(queue, t.value, delay, key)


async def put_many(t: Trial) -> None:
    async with t.queue(left=t.count * t.size.items) as queue:
        with t.timed:
            for _ in range(t.count):
                await t.api.put_many(queue, [t.value] * t.size.items)


async def get_ack(t: Trial) -> None:
    bodies = t.bodies()
    async with t.queue(left=0) as queue:
        for batch in t.batches(bodies):
            await t.plain.put_many(queue, batch)
        with t.timed:
            for body in bodies:
                check(await t.api.take(queue) == body, "the wrong message arrived")


async def consume(t: Trial) -> None:
    """One worker drains a backlog, of which `items` messages count as a call."""
    bodies, groups = t.bodies(), t.size.groups or 1
    async with t.queue(left=0) as queue:
        for group in range(groups):
            for batch in t.batches(bodies[group::groups]):
                await t.plain.put_many(queue, batch, group=str(group) if t.size.groups else None)
        with t.timed:
            received = await t.api.consume(queue, len(bodies), t.size.groups or PREFETCH)
        check(sorted(received) == bodies, "a message did not arrive exactly once")


async def delayed(t: Trial) -> None:
    """Batches are put with a brief delay, and then consumed. `items` messages count as a call."""
    bodies = t.bodies()
    async with t.queue(left=0) as queue:
        with t.timed:
            for batch in t.batches(bodies):
                await t.api.put_many(queue, batch, BRIEF_DELAY_S)
            received = await t.api.consume(queue, len(bodies), PREFETCH)
        check(sorted(received) == bodies, "a message did not arrive exactly once")


async def find(t: Trial) -> None:
    async with t.queue(left=JOBS) as queue:
        keys = await t.put_jobs(JOBS)
        with t.timed:
            for key in islice(cycle(keys), t.count):
                check(await t.api.find(queue, key) == t.value, "the wrong job was found")


async def reschedule(t: Trial) -> None:
    async with t.queue(left=JOBS) as queue:
        keys = await t.put_jobs(JOBS)
        with t.timed:
            for key in islice(cycle(keys), t.count):
                check(await t.api.reschedule(queue, key, 2 * HOUR_S) == 1, "a job was not moved")


async def cancel(t: Trial) -> None:
    async with t.queue(left=0) as queue:
        keys = await t.put_jobs(t.count)
        with t.timed:
            for key in keys:
                check(await t.api.cancel(queue, key) == 1, "a job was not cancelled")


async def largest_groups(t: Trial) -> None:
    """Each call lists the `JOBS` largest of `items` tenants."""
    groups = t.keys(t.size.items)
    sizes = dict.fromkeys(groups, 1) | {name: 2 + n for n, name in enumerate(groups[:JOBS])}
    async with t.queue(left=0) as queue:
        for group, size in sizes.items():
            await t.plain.put_group(queue, group, [t.value] * size)
        with t.timed:
            for _ in range(t.count):
                largest = await t.api.largest_groups(queue, JOBS)
                check(largest == groups[:JOBS][::-1], "the wrong groups were listed")
        for group in groups:
            await t.plain.cancel_group(queue, group)


async def cancel_group(t: Trial) -> None:
    async with t.queue(left=0) as queue:
        for group in (groups := t.keys(t.count)):
            await t.plain.put_group(queue, group, [t.value] * t.size.items)
        with t.timed:
            for group in groups:
                check(await t.api.cancel_group(queue, group) == t.size.items, "jobs were left")


async def to_receipt(t: Trial, *, call: str) -> None:
    """Each message is received on another connection before the next one is sent."""
    send, bodies = getattr(t.api, call), t.bodies()
    async with contextlib.AsyncExitStack() as stack:
        receive = await t.api.subscribe(t.name, stack)
        with t.timed:
            for body in bodies:
                await send(t.name, body)
                check(await result_of(receive()) == body, "the wrong message arrived")


async def rate_limit(t: Trial, *, strategy: str) -> None:
    """Each key gets the `items` hits that its limit allows, and then the next key follows."""
    hit, left = await t.api.limiter(strategy, t.size.items)
    keys = [f"{t.name}-{number // t.size.items}" for number in range(t.count)]
    with t.timed:
        for key in keys:
            check(await result_of(hit(key)), "a hit within the limit was refused")
    check(await left(keys[0]) == max(0, t.size.items - t.count), "hits were miscounted")


async def tasks(t: Trial, *, has_options: bool = False) -> None:
    """A call enqueues `items` tasks, and reads their results.

    With options, each task has a key and a tenant of its own. The peers ignore both.
    """
    text, names = t.value.decode(), iter(t.keys(t.count * t.size.items))

    def enqueue() -> Any:
        if not has_options:
            return t.api.enqueue(text)
        name = next(names)
        return t.api.enqueue_with({"coterie_key": name, "coterie_group": name}, text)

    with t.timed:
        for _ in range(t.count):
            sent = [await enqueue() for _ in range(t.size.items)]
            for one in reversed(sent):  # Only the last one needs to be polled for.
                check(await t.api.result(one) == text, "a task had the wrong result")


async def chord(t: Trial) -> None:
    """A call runs `items` tasks and then a callback, and reads the results."""
    texts = t.keys(t.size.items)
    with t.timed:
        for _ in range(t.count):
            check(await t.api.chord(texts) == texts, "a chord had the wrong results")


class Feature(NamedTuple):
    run: Callable[[Trial], Awaitable[None]]
    sizes: tuple[Size, ...] = (Size(""),)


def counts(*numbers: int) -> tuple[Size, ...]:
    return tuple(Size(str(number), items=number) for number in numbers)


VALUES = (Size("100B"), Size("100kB", bytes=100_000))
BATCHES = counts(10, 1_000)
BACKLOGS = (Size("1000x100B", items=1_000), Size("50x100kB", items=50, bytes=100_000))
GROUPED = (Size("50in1", items=50, groups=1), Size("500in50", items=500, groups=50))
LIMITS = counts(10, 10_000)

FEATURES = {
    "get": Feature(get, VALUES),
    "set": Feature(set_one, VALUES),
    "delete": Feature(delete),
    "incr": Feature(incr),
    "cas": Feature(cas, VALUES),
    "get_many": Feature(get_many, BATCHES),
    "set_many": Feature(set_many, BATCHES),
    "delete_many": Feature(delete_many, BATCHES),
    "memoize_hit": Feature(partial(memoize, hits=True), VALUES),
    "memoize_miss": Feature(partial(memoize, hits=False), VALUES),
    "session_create": Feature(partial(session, is_new=True), VALUES),
    "session_save": Feature(partial(session, is_new=False), VALUES),
    "lock": Feature(partial(lock, kind="exclusive")),
    "shared_lock": Feature(partial(lock, kind="shared")),
    "semaphore": Feature(partial(lock, kind="semaphore")),
    "first_lock": Feature(first_lock),
    "put": Feature(put, VALUES),
    "put_many": Feature(put_many, BATCHES),
    "get_ack": Feature(get_ack, VALUES),
    "consume": Feature(consume, BACKLOGS),
    "groups": Feature(consume, GROUPED),
    "delayed": Feature(delayed, BACKLOGS),
    "keyed_put": Feature(partial(put, delay=HOUR_S, is_keyed=True), VALUES),
    "find": Feature(find, VALUES),
    "reschedule": Feature(reschedule),
    "cancel": Feature(cancel),
    "cancel_group": Feature(cancel_group, BATCHES),
    "largest_groups": Feature(largest_groups, counts(10, 200)),
    "publish": Feature(partial(to_receipt, call="publish"), VALUES),
    "send": Feature(partial(to_receipt, call="send"), VALUES),
    "fixed_window": Feature(partial(rate_limit, strategy="fixed-window"), LIMITS),
    "moving_window": Feature(partial(rate_limit, strategy="moving-window"), LIMITS),
    "sliding_window": Feature(partial(rate_limit, strategy="sliding-window-counter"), LIMITS),
    "task": Feature(tasks, VALUES),
    "burst": Feature(tasks, counts(50)),
    "tenant_burst": Feature(partial(tasks, has_options=True), counts(50)),
    "chord": Feature(chord, counts(5, 50)),
}
