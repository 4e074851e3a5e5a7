"""The ways to fill a site: at least one for each type of operation that adds state."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Awaitable, Callable
from typing import Any

from .....clients.errors import Full, SessionExpired, StaleToken
from .....clients.queues.queue import AsyncQueue
from .....nodes.admin.administration import Administration
from .....protocols.coordination import messages as coordination
from .....protocols.lock import messages as lock
from .....protocols.mesi import messages as mesi
from .....protocols.queue import messages as queue
from .....protocols.session.messages import OpenSession
from .....protocols.topic.messages import UpdateFeed
from .....protocols.users.messages import AddUser, RemoveUser, User
from ..stepwise.cluster import MIB
from ..workloads.base import key_in
from .data import JOBS_GROUP, value_of
from .lot import Kind, Lot
from .records import PLUGIN, Drop, Find, Store

PER_ITEM = 100
"""The locks of one transaction, and the messages of one item."""

LONGEST_SESSION_S = 3_600
LONGEST_LEASE_S = 12 * 3_600
LEASES_AT_ONCE = 1_000
WITHHELD_S = 3.0
"""A queue that gives no ready message for this long counts as having refused."""

EDITED_MESSAGES, EDITED_BYTES = 2_000, 1_000

EVICTING_BATCHES = 200
"""Of 400 items each, which stays below the 100,000 at which such a table forgets some."""

TOKEN = 2


# Locks and sessions


async def _lock(lot: Lot, name: str) -> object:
    held = lot.client.lock(name)
    await held.acquire()
    return held


async def _is_locked(lot: Lot, name: str) -> bool:
    return await lot.client.lock(name).locked()


async def _lock_many(lot: Lot, name: str) -> object:
    transaction = lot.client.transaction()
    await transaction.lock_all([name, *(f"{name}/{number}" for number in range(1, PER_ITEM))])
    return transaction


async def _open_session(lot: Lot, name: str) -> str:
    """Over HTTP, where a session needs no connection of its own."""
    opened = await lot.request("POST", "/session", {"ttl": LONGEST_SESSION_S, "name": name[:64]})
    return f"/session/{opened['session']}"


async def _has_session(lot: Lot, name: str) -> bool:
    try:
        await lot.request("PUT", lot.items[name])
    except SessionExpired:
        return False
    return True


async def _add_user(lot: Lot, name: str) -> User:
    user_name = f"hoard-{hashlib.sha256(name.encode()).hexdigest()[:16]}"
    rules = tuple(f"queue:{number:0200}:write" for number in range(PER_ITEM))
    user = User(user_name, rules, token_hash=hashlib.sha256(name.encode()).digest())
    await lot.administer(lambda cluster: cluster.change_users(AddUser(user, _revision(cluster))))
    return user


def _revision(cluster: Administration) -> int:
    return cluster.users().revision


async def _stored_user(lot: Lot, name: str) -> User | None:
    listed = await lot.administer(Administration.users)
    return next((user for user in listed.users if user.name == lot.items[name].name), None)


async def _has_user(lot: Lot, name: str) -> bool:
    return await _stored_user(lot, name) is not None


async def _remove_user(lot: Lot, name: str) -> None:
    if user := await _stored_user(lot, name):
        await lot.administer(lambda cluster: cluster.change_users(RemoveUser(user.name, user.id)))


# Other primitives


async def _has_permit(lot: Lot, name: str) -> bool:
    return not await lot.client.semaphore(name, 0).locked()


async def _has_leader(lot: Lot, name: str) -> bool:
    return await lot.client.election(name).leader() is not None


async def _has_fence(lot: Lot, name: str) -> bool:
    try:
        await lot.client.fence(name).check(TOKEN - 1)
    except StaleToken:
        return True
    return False


def _events(*, durable: bool | None) -> Kind:
    return Kind(
        [coordination.SetEvent],
        add=lambda lot, name: lot.client.event(name, durable=durable).set(),
        has=lambda lot, name: lot.client.event(name).is_set(),
        free=lambda lot, name: lot.client.event(name).clear(),
        batches_max=float("inf") if durable else EVICTING_BATCHES,
    )


def _idle(operation: type, use: Callable[[Lot, str], Awaitable[object]]) -> Kind:
    """Primitives that nobody holds or waits for. The cluster may forget them."""
    return Kind([operation], add=use, has=None, batches_max=EVICTING_BATCHES)


def _waits(operation: type, wait: Callable[[Lot, str], Awaitable[Any]]) -> Kind:
    """Calls that wait. They return nothing, so a later call shows whether they are refused."""

    async def add(lot: Lot, name: str) -> None:
        lot.leave_waiting(await wait(lot, name))
        await asyncio.sleep(0)
        await lot.client.barrier(f"{name}/passed", 1).wait()

    return Kind([operation], add, has=None, batch=200)


async def _event_wait(lot: Lot, name: str) -> object:
    return lot.client.event(name).wait()


async def _barrier_wait(lot: Lot, name: str) -> object:
    return lot.client.barrier(name, 2).wait()


async def _condition_wait(lot: Lot, name: str) -> object:
    condition = lot.client.condition(lot.client.lock(name))
    await condition.acquire()
    return condition.wait()


# Queues


def _queues(operation: type, **settings: Any) -> Kind:
    async def has(lot: Lot, name: str) -> bool:
        return await lot.client.queue(name).qsize() == 1

    return Kind(
        [operation, queue.Put],
        add=lambda lot, name: lot.client.queue(name, **settings).put(bytes(100)),
        has=has,
        free=lambda lot, name: lot.client.queue(name).delete(),
        batch=100,
    )


def _long_queue(lot: Lot, **settings: Any) -> AsyncQueue:
    """It is in the partition whose snapshots the faults force."""
    return lot.client.queue(f"{lot.name}/{key_in([JOBS_GROUP], lot.name, 'jobs')}", **settings)


def _messages(add: Callable[[Lot, str], Awaitable[object]], per_item: int, batch: int) -> Kind:
    async def has(lot: Lot, name: str) -> bool:
        stats = await _long_queue(lot).stats()
        stored: int = stats["ready"] + stats["leased"] + stats["delayed"]
        return stored >= per_item * len(lot.items)

    return Kind(
        [queue.Put],
        add,
        has,
        free_lot=lambda lot: _long_queue(lot).delete(),
        batch=batch,
        batches_per_lot=90,  # A queue has at most 100,000 leases.
    )


async def _put_in_group(lot: Lot, name: str) -> None:
    await _long_queue(lot).put(b"job", group=name, dedup_id=name)


async def _put_delayed(lot: Lot, name: str) -> None:
    await _long_queue(lot).put_many([bytes(200)] * PER_ITEM, delay=7 * 86_400)


async def _put_with_key(lot: Lot, name: str) -> None:
    await _long_queue(lot).put(b"job", key=name, group=name, delay=7 * 86_400)


def _edits(operation: type, edit: Callable[[AsyncQueue, list[str]], Awaitable[object]]) -> Kind:
    """Changes every other message of the last batch, whose bodies have gone to disk since."""

    async def add(lot: Lot, name: str) -> list[str]:
        if lot.items:
            await edit(_long_queue(lot), next(reversed(lot.items.values()))[::2])
        return await _long_queue(lot).put_many([bytes(EDITED_BYTES)] * EDITED_MESSAGES)

    kind = _messages(add, per_item=EDITED_MESSAGES // 2, batch=1)
    return kind._replace(operations=[operation, queue.Put])


async def _schedule(lot: Lot, name: str) -> None:
    await _long_queue(lot).schedule(name, bytes(4_000), every=7 * 86_400)


async def _has_schedules(lot: Lot, name: str) -> bool:
    return bool((await _long_queue(lot).stats())["schedules"] >= len(lot.items))


async def _lease(lot: Lot, name: str) -> object:
    """Builds up a backlog, so that there is more to lease once puts are refused."""
    jobs = _long_queue(lot, visibility=LONGEST_LEASE_S)
    with contextlib.suppress(Full):
        await jobs.put_many([b"job"] * (2 * LEASES_AT_ONCE))
    return await jobs.get_many(LEASES_AT_ONCE, timeout=WITHHELD_S)


async def _has_leases(lot: Lot, name: str) -> bool:
    stats = await _long_queue(lot).stats()
    return bool(stats["leased"] >= sum(map(len, lot.items.values())))


# Caches and plugins


def _values(
    operation: type, write: Callable[[Any, str, bytes], Awaitable[object]], size: int, **given: Any
) -> Kind:
    async def has(lot: Lot, name: str) -> bool:
        return bool(await lot.client.cache(lot.name).get(name) == value_of(name, size))

    return Kind(
        [operation],
        lambda lot, name: write(lot.client.cache(lot.name, **given), name, value_of(name, size)),
        has,
        free_lot=lambda lot: lot.client.cache(lot.name).clear(),
        batch=_batch_of(size),
    )


def _batch_of(size: int) -> int:
    return max(1, MIB // 2 // (size + 600))


async def _set(cache: Any, key: str, value: bytes) -> None:
    await cache.set(key, value)


async def _set_with_others(cache: Any, key: str, value: bytes) -> None:
    await cache.set_many(dict.fromkeys([key, *(f"{key}/{n}" for n in range(1, PER_ITEM))], value))


async def _has_counter(lot: Lot, name: str) -> bool:
    return bool(await lot.client.cache(lot.name).get(name) == b"1")


async def _has_count(lot: Lot, name: str) -> bool:
    return (await lot.client.cache(lot.name).count(name, 0)).total == 1


def _records(size: int) -> Kind:
    async def has(lot: Lot, name: str) -> bool:
        return (await lot.client.call(PLUGIN, Find(name))).size == size

    return Kind(
        [Store],
        add=lambda lot, name: lot.client.call(PLUGIN, Store(name, value_of(name, size))),
        has=has,
        free=lambda lot, name: lot.client.call(PLUGIN, Drop(name)),
        batch=_batch_of(size),
    )


KINDS = {
    "locks": Kind([lock.Acquire], _lock, _is_locked, batch=800),
    "transactions": Kind([lock.BeginTransaction, lock.AcquireAll], _lock_many, _is_locked, batch=8),
    "sessions": Kind(
        [OpenSession],
        _open_session,
        _has_session,
        free=lambda lot, name: lot.request("DELETE", lot.items[name]),
    ),
    "users": Kind([AddUser], _add_user, _has_user, _remove_user, batch=1, batches_max=20),
    "semaphores": Kind(
        [coordination.AcquirePermit],
        add=lambda lot, name: lot.client.semaphore(name).acquire(),
        has=lambda lot, name: lot.client.semaphore(name).locked(),
    ),
    "permits": Kind(
        [coordination.ReleasePermits],
        add=lambda lot, name: lot.client.semaphore(name, 0).release(),
        has=_has_permit,
    ),
    "events": _events(durable=None),
    "durable-events": _events(durable=True),
    "cleared-events": _idle(
        coordination.ClearEvent, lambda lot, name: lot.client.event(name).clear()
    ),
    "reset-barriers": _idle(
        coordination.ResetBarrier, lambda lot, name: lot.client.barrier(name, 2).reset()
    ),
    "broken-barriers": Kind(
        [coordination.BreakBarrier],
        add=lambda lot, name: lot.client.barrier(name, 2).abort(),
        has=lambda lot, name: lot.client.barrier(name, 2).broken,
    ),
    "event-waits": _waits(coordination.WaitEvent, _event_wait),
    "barrier-waits": _waits(coordination.WaitBarrier, _barrier_wait),
    "condition-waits": _waits(coordination.WaitCondition, _condition_wait),
    "elections": Kind(
        [coordination.Campaign],
        add=lambda lot, name: lot.client.election(name).campaign(bytes(4_000)),
        has=_has_leader,
        batch=100,
    ),
    "fences": Kind(
        [coordination.CheckFence],
        add=lambda lot, name: lot.client.fence(name).check(TOKEN),
        has=_has_fence,
        free_lot=lambda lot: lot.client.fence(f"{lot.name}/").delete(prefix=True),
        batch=1_000,
    ),
    "queues": _queues(queue.Declare),
    "declared-queues": _queues(queue.DeclareSettings, max_deliveries=3),
    "grouped-jobs": _messages(_put_in_group, per_item=1, batch=500),
    "delayed-jobs": _messages(_put_delayed, per_item=PER_ITEM, batch=10),
    "keyed-jobs": _messages(_put_with_key, per_item=1, batch=500),
    "cancelled-jobs": _edits(queue.CancelMessages, lambda jobs, ids: jobs.cancel(ids)),
    "moved-jobs": _edits(
        queue.RescheduleMessages, lambda jobs, ids: jobs.reschedule(ids, delay=7 * 86_400)
    ),
    "schedules": _messages(_schedule, per_item=0, batch=100)._replace(
        operations=[queue.PutSchedule], has=_has_schedules
    ),
    "leases": _messages(_lease, per_item=1, batch=1)._replace(has=_has_leases),
    "subscriptions": Kind(
        [UpdateFeed],
        add=lambda lot, name: lot.client.topic(name).subscribe(),
        has=None,
        batch=1_000,
    ),
    "small-values": _values(mesi.Set, _set, 400),
    "large-values": _values(mesi.Set, _set, MIB),
    "batched-values": _values(mesi.SetMany, _set_with_others, 400)._replace(batch=5),
    "added-values": _values(mesi.Add, lambda cache, key, value: cache.add(key, value), 64 << 10),
    "swapped-values": _values(mesi.Cas, lambda cache, key, value: cache.cas(key, value, 0), 4_000),
    "written-back": _values(mesi.WriteBack, _set, 4_000, near=100, write_back=True),
    "volatile-values": _values(mesi.Set, _set, 256 << 10, durable=False)._replace(
        has=None, batches_max=EVICTING_BATCHES
    ),
    "counters": Kind(
        [mesi.Increment],
        add=lambda lot, name: lot.client.cache(lot.name).incr(name),
        has=_has_counter,
        free_lot=lambda lot: lot.client.cache(lot.name).clear(),
    ),
    "bounded-counts": Kind(
        [mesi.Count],
        add=lambda lot, name: lot.client.cache(lot.name).count(name, id=b"once"),
        has=_has_count,
        free_lot=lambda lot: lot.client.cache(lot.name).clear(),
    ),
    "cache-settings": Kind(
        [mesi.Configure],
        add=lambda lot, name: lot.client.cache(name, max_bytes=MIB).delete("key"),
        has=None,
        free=lambda lot, name: lot.client.cache(name).delete_settings(),
        batch=20,
    ),
    "small-records": _records(20),
    "large-records": _records(500_000),
}
