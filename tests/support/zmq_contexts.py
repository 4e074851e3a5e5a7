"""ZeroMQ contexts and event loops that clean up after a failed test."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest
import zmq

contexts: list[zmq.Context[Any]] = []


def new_context(io_threads: int = 1) -> zmq.Context[Any]:
    contexts.append(zmq.Context(io_threads))
    return contexts[-1]


@pytest.fixture(autouse=True)
def end_contexts() -> Iterator[None]:
    """A test that died before it closed its sockets must not hang in the context's end."""
    yield
    while contexts:
        contexts.pop().destroy(linger=0)


def run(test: Callable[[], Awaitable[None]]) -> None:
    """Run a test on a loop where any exception in a callback fails it."""
    failures: list[dict[str, Any]] = []

    async def guarded() -> None:
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: failures.append(context)
        )
        await test()

    asyncio.run(guarded())
    assert not failures
