"""The public names of the client, as the contract in the documentation writes them."""

from __future__ import annotations

import asyncio
import inspect
import os
import queue
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coterie
from coterie.clients import errors
from coterie.clients.cache.requests import all_written, first_failure
from coterie.clients.runtime import context, driver
from coterie.protocols.errors import KINDS, Code, definite
from coterie.protocols.plugin import Failure

from support.processes import until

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
    "Client.event": "(self, name, *, durable=False)",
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


@pytest.mark.parametrize("code", list(Code))
def test_every_code_has_a_public_error_that_keeps_its_promise(code: Code) -> None:
    error = errors.error_of(Failure(code, "text"))
    assert type(error) is errors.CLASSES[code] and str(error) == "text"
    if not definite(code):
        assert isinstance(error, coterie.Indeterminate)
    assert errors.error_of(Failure(code)).args[0]
    assert code in KINDS


def test_making_a_client_does_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    threads = set(threading.enumerate())
    monkeypatch.setenv("COTERIE_ENDPOINTS", "tcp://127.0.0.1:1, tcp://127.0.0.1:2")
    for kind in (coterie.Client, coterie.AsyncClient):
        client = kind()
        client.lock("a")
        assert client._driver.core is None if kind is coterie.AsyncClient else True
        assert client.session_id is None and client.name
    assert set(threading.enumerate()) <= threads


def test_endpoints_come_from_argument_environment_or_default(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def endpoints(given: Any = None) -> tuple[str, ...]:
        return coterie.AsyncClient(given)._driver.settings.endpoints

    monkeypatch.setenv("COTERIE_ENDPOINTS", "tcp://h:1,tcp://h:2")
    assert endpoints() == ("tcp://h:1", "tcp://h:2")
    assert endpoints("tcp://a:1") == ("tcp://a:1",)
    assert endpoints(["tcp://a:1", "tcp://b:2"]) == ("tcp://a:1", "tcp://b:2")
    monkeypatch.delenv("COTERIE_ENDPOINTS")
    monkeypatch.setenv("TMPDIR", os.devnull)  # a running `coterie up` would add its nodes
    assert endpoints() == ("tcp://127.0.0.1:7001",)
    for bad in ("", "127.0.0.1", "http://h:1", ["tcp://h"], "tcp://h:99999"):
        with pytest.raises(ValueError):
            endpoints(bad)


@pytest.mark.parametrize(
    "wrong", [{"session_ttl": 0.5}, {"session_ttl": 1e9}, {"timeout": 0.0}, {"name": "a\n"}]
)
def test_wrong_settings_are_refused_at_once(wrong: dict[str, Any]) -> None:
    with pytest.raises(ValueError):
        coterie.Client(**wrong)


def test_a_missing_key_file_is_refused() -> None:
    with pytest.raises(ValueError, match="cannot read the key file"):
        coterie.Client(keys="directory")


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


def test_keys_that_were_not_written_are_named() -> None:
    failure = errors.Indeterminate("no answer")
    with pytest.raises(errors.Indeterminate) as raised:
        all_written(["a", "b", "c"], [1, failure, errors.Unavailable("no leader")])
    assert raised.value is failure and "'b', 'c'" in raised.value.__notes__[0]


def test_a_partly_applied_batch_is_indeterminate() -> None:
    silent = errors.Unavailable("no leader")
    assert first_failure([silent, silent]) is silent
    assert first_failure([1, 2]) is None
    found = first_failure([1, silent])
    assert isinstance(found, errors.Indeterminate) and "no leader" in str(found)
    refused = errors.TooLarge("a megabyte")
    assert first_failure([1, refused, silent]) is refused


def test_the_value_of_an_election_is_measured_where_it_is_given() -> None:
    async def run() -> None:
        async with coterie.AsyncClient(["tcp://127.0.0.1:1"]) as client:
            with pytest.raises(coterie.TooLarge):
                await client.election("a").campaign(bytes(65_537), timeout=0.1)

    asyncio.run(run())


def test_a_consumer_reports_a_fatal_error_to_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.clients.core.queues.streams.STREAMS_MAX", 0)
    received: list[object] = []

    async def consume() -> None:
        asyncio.get_running_loop().set_exception_handler(
            lambda _, reported: received.append(reported)
        )
        async with coterie.AsyncClient(["tcp://127.0.0.1:1"]) as client:
            with pytest.raises(coterie.Busy):
                await asyncio.wait_for(client.queue("jobs").consume(print).join(), 10)

    asyncio.run(consume())
    [reported] = received
    assert isinstance(reported, dict) and isinstance(reported["exception"], coterie.Busy)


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


def test_running_out_of_descriptors_raises_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(driver, "shared", context.SharedContext())
    monkeypatch.setattr(context, "SOCKETS_MAX", 2)

    async def run() -> None:
        nodes = ["tcp://127.0.0.1:1", "tcp://127.0.0.1:2"]
        async with coterie.AsyncClient(nodes, timeout=0.1) as client, asyncio.timeout(10):
            with pytest.raises(coterie.Unavailable):
                await client.queue("jobs").put(b"a")

    asyncio.run(run())


def test_closing_ends_what_another_thread_asks_of_all_nodes() -> None:
    client = coterie.Client(["tcp://127.0.0.1:1"], timeout=60.0)
    reported: queue.Queue[BaseException] = queue.Queue()

    def call() -> None:
        try:
            client.cache("a").size()
        except coterie.CoterieError as error:
            reported.put(error)

    requesting = threading.Thread(target=call, daemon=True)
    requesting.start()
    while client._driver.core is None:  # until it asks
        requesting.join(0.001)
    client.close()
    assert "closed" in str(reported.get(timeout=10))


@pytest.mark.parametrize("name", coterie.__all__)
def test_public_classes_and_methods_have_docstrings(name):
    members = {name: named(name), **vars(named(name))}
    for key, member in members.items():
        if key[0] != "_" and (callable(member) or isinstance(member, property)):
            assert member.__doc__, key


@pytest.mark.parametrize("near", [0, 10])
@pytest.mark.parametrize("method", ["get", "get_many", "delete"])
def test_close_wakes_a_thread_blocked_in_a_cache_call(method, near):
    client = coterie.Client(["tcp://127.0.0.1:1"], timeout=20.0)
    with ThreadPoolExecutor() as pool:
        argument = ["k"] if method == "get_many" else "k"
        call = pool.submit(getattr(client.cache("a", near=near), method), argument)
        until(lambda: client._driver._in_flight, "the call is in flight")
        client.close()
        assert "closed" in str(call.exception(10))
