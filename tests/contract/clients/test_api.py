"""The public names of the client, as the contract in the documentation writes them."""

from __future__ import annotations

import asyncio
import inspect
import queue
import threading
from collections.abc import Callable
from typing import Any

import pytest

import coterie

# Without annotations: names, kinds and defaults are the contract.
SIGNATURES = {
    "Client": "(endpoints=None, *, name=None, session_ttl=10.0, timeout=5.0, keys=None)",
    "Client.lock": "(self, name, *, shared=False, timeout=None, lock_delay=0.0)",
    "Client.call": "(self, plugin, request, *, key=None, wait=0.0)",
    "Client.status": "(self)",
    "Client.locks": "(self, prefix='')",
    "Client.wait_graph": "(self)",
    "Client.rlock": "(self, name)",
    "Client.transaction": "(self)",
    "Client.run": "(self, function, *, attempts=10)",
    "Client.semaphore": "(self, name, value=1)",
    "Client.bounded_semaphore": "(self, name, value=1)",
    "Client.event": "(self, name, *, durable=None)",
    "Client.barrier": "(self, name, parties, *, timeout=None)",
    "Client.condition": "(self, lock, name=None)",
    "Client.election": "(self, name)",
    "Client.fence": "(self, name)",
    "Client.watch_locks": "(self, prefix='')",
    "Client.force_release": "(self, name)",
    "Transaction.lock": "(self, name, *, shared=False, timeout=None)",
    "Transaction.lock_all": "(self, names, *, shared=False, timeout=None)",
    "Transaction.commit": "(self)",
    "Transaction.abort": "(self)",
    "Lock.upgrade": "(self, timeout=None)",
    "Lock.downgrade": "(self)",
    "Client.close": "(self)",
    "Lock.acquire": "(self, blocking=True, timeout=-1)",
    "Lock.release": "(self)",
    "Lock.locked": "(self)",
    "Lock.ensure_held": "(self)",
    "Lock.on_lost": "(self, callback)",
    "Grant.ensure_held": "(self)",
    "Grant.on_lost": "(self, callback)",
    "Fence": "(name)",
    "Fence.check": "(self, token)",
}

BASES: dict[str, tuple[type[BaseException], ...]] = {
    "Timeout": (TimeoutError,),
    "Unavailable": (ConnectionError,),
    "LockLost": (RuntimeError,),
    "Full": (queue.Full, asyncio.QueueFull),
    "Empty": (queue.Empty, asyncio.QueueEmpty),
    "BrokenBarrier": (threading.BrokenBarrierError,),
    "BadName": (ValueError,),
    "PermissionDenied": (PermissionError,),
}


def named(path: str) -> Any:
    found: Any = coterie
    for part in path.split("."):
        found = getattr(found, part)
    return found


def signature(callable_: Any) -> str:
    found = inspect.signature(callable_)
    bare = [p.replace(annotation=inspect.Parameter.empty) for p in found.parameters.values()]
    return str(inspect.Signature(bare))


@pytest.mark.parametrize("path", SIGNATURES)
def test_the_signature_is_the_promised_one(path: str) -> None:
    assert signature(named(path)) == SIGNATURES[path]


@pytest.mark.parametrize(("sync", "aio"), [("Client", "AsyncClient"), ("Lock", "AsyncLock")])
def test_sync_and_async_are_the_same_but_for_await(sync: str, aio: str) -> None:
    def public(kind: Any) -> dict[str, Any]:
        return {name: value for name, value in inspect.getmembers(kind) if name[0] != "_"}

    ours, theirs = public(named(sync)), public(named(aio))
    assert ours.keys() == theirs.keys()
    for name in ours:
        if callable(ours[name]):
            assert signature(ours[name]) == signature(theirs[name]), name
    talking = {name for name, value in theirs.items() if inspect.iscoroutinefunction(value)}
    assert talking == (
        {"acquire", "release", "locked", "upgrade", "downgrade"}
        if aio == "AsyncLock"
        else {
            "caches",
            "call",
            "call_all",
            "close",
            "force_release",
            "locks",
            "queues",
            "run",
            "status",
            "wait_graph",
        }
    )


@pytest.mark.parametrize("name", BASES)
def test_errors_are_the_standard_librarys_too(name: str) -> None:
    kind = named(name)
    assert issubclass(kind, (coterie.CoterieError,)) and issubclass(kind, BASES[name])
    assert str(kind("what to do next")) == "what to do next"


@pytest.mark.parametrize(
    "wrong", [{"session_ttl": 0.5}, {"session_ttl": 1e9}, {"timeout": 0.0}, {"name": "a\n"}]
)
def test_wrong_settings_are_refused_at_once(wrong: dict[str, Any]) -> None:
    with pytest.raises(ValueError):
        coterie.Client(**wrong)


def test_a_missing_key_file_is_refused_by_the_first_call() -> None:
    client = coterie.Client("tcp://127.0.0.1:1", keys="directory")
    with client, pytest.raises(ValueError, match="cannot read the key file"):
        client.cache("prices").get("apple")


def test_a_fence_lets_rising_tokens_pass() -> None:
    fence = coterie.Fence("disk")
    for token in (3, 3, 5):
        fence.check(token)
    with pytest.raises(coterie.StaleToken, match="4 is stale"):
        fence.check(4)
    fence.check(5)


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.queue("q").put(b"", priority=1.5),
        lambda client: client.queue("q").get_many(1.5, timeout=0.1),
        lambda client: client.queue("q", max_deliveries=1.5),
        lambda client: client.queue("q", max_length=2.5),
    ],
)
def test_an_argument_that_would_fail_a_batch_is_refused_at_the_call(
    call: Callable[[coterie.Client], object],
) -> None:
    """What several callers ask of a queue in a turn is one operation."""
    with pytest.raises(TypeError):
        call(coterie.Client(["tcp://127.0.0.1:1"], timeout=0.1))


def test_a_lock_timeout_reports_a_missing_cluster() -> None:
    with coterie.Client(["tcp://127.0.0.1:1"]) as client:
        lock = client.lock("a", timeout=0.1)
        assert repr(lock) == "<Lock 'a'>"
        with pytest.raises(coterie.Timeout, match="try 'coterie status'"), lock:
            pass


def test_the_value_of_an_election_is_measured_where_it_is_given() -> None:
    async def run() -> None:
        async with coterie.AsyncClient(["tcp://127.0.0.1:1"]) as client:
            with pytest.raises(coterie.TooLarge):
                await client.election("a").campaign(bytes(65_537), timeout=0.1)

    asyncio.run(run())


def test_a_consumer_that_is_stopped_before_it_begins_ends() -> None:
    """Though it is the first that its client is used for, and there is no cluster."""

    async def stop_at_once() -> None:
        async with coterie.AsyncClient(["tcp://127.0.0.1:1"]) as client:
            consumer = client.queue("jobs").consume(print)
            await consumer.stop()
            await asyncio.wait_for(consumer.join(), 10)

    asyncio.run(stop_at_once())
    with coterie.Client(["tcp://127.0.0.1:1"]) as client:
        consumer = client.queue("jobs").consume(print)
        consumer.stop()
        joining = threading.Thread(target=consumer.join, daemon=True)
        joining.start()
        joining.join(10)
        assert not joining.is_alive()


@pytest.mark.parametrize("name", coterie.__all__)
def test_public_classes_and_methods_have_docstrings(name):
    members = {name: named(name), **vars(named(name))}
    for key, member in members.items():
        if key[0] != "_" and (callable(member) or isinstance(member, property)):
            assert member.__doc__, key
