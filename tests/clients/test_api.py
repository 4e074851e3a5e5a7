"""The public names of the client, as the contract in the documentation writes them."""

from __future__ import annotations

import asyncio
import os
import queue
import threading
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


def test_keys_that_were_not_written_are_named() -> None:
    failure = errors.Indeterminate("no answer")
    with pytest.raises(errors.Indeterminate) as raised:
        all_written(["a", "b", "c"], [1, failure, errors.Unavailable("no leader")])
    assert raised.value is failure and "'b', 'c'" in raised.value.__notes__[0]


@pytest.mark.parametrize("without_effect", [errors.Unavailable, errors.Busy])
def test_a_partly_applied_batch_is_indeterminate(without_effect) -> None:
    silent = without_effect("no leader")
    assert first_failure([silent, silent]) is silent
    assert first_failure([1, 2]) is None
    found = first_failure([1, silent])
    assert isinstance(found, errors.Indeterminate) and "no leader" in str(found)
    refused = errors.TooLarge("a megabyte")
    assert first_failure([1, refused, silent]) is refused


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


@pytest.mark.slow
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


@pytest.mark.slow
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
