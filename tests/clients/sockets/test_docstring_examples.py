"""The examples in the docstrings of the public classes run against a real node."""

import ast
import asyncio
import contextlib
import inspect
import re
import time
from concurrent.futures import ThreadPoolExecutor
from types import FunctionType

import pytest

import coterie

from support.clusters import new_cluster
from support.processes import until

CLASSES = [name for name in coterie._MODULES if name[0].isupper()]
APPLICATION = (
    "download",
    "handle",
    "in_stock",
    "save_order",
    "transfer",
    "update_config",
    "write_page",
    "write_report",
)
"""Functions that the examples leave to the reader."""


class Finished(Exception):
    """Ends an example that would loop forever."""


def finish(*_):
    raise Finished


@pytest.fixture(scope="module")
def node():
    with new_cluster(1) as cluster:
        yield cluster


@pytest.fixture
def client(node):
    with node.client() as client:
        yield client


@pytest.fixture
def scope(client):
    """The names that the examples take for granted."""
    queue = client.queue("jobs")
    queue.put_many([b"first", b"second"])
    cache = client.cache("examples")
    cache.set_many({"log": b"", "key": b""})
    with client.lock("report") as grant:
        pass
    return dict.fromkeys(APPLICATION, lambda *_, **__: True) | {
        "barrier": client.barrier("alone", parties=1),
        "cache": cache,
        "client": client,
        "coterie": coterie,
        "error": coterie.CorruptLog("damaged"),
        "grant": grant,
        "message": queue.get(),
        "pages": [1],
        "queue": queue,
        "schedule_next": finish,
        "time": time,
    }


def run(example, scope, node):
    example = example.replace("tcp://127.0.0.1:7001", node.endpoints[0])
    example = example.replace("parties=3", "parties=1")
    example = re.sub(r"(.*consumer)\.join\(\)", r"\1.stop()\n\g<0>", example)
    code = compile(example, "example", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)

    async def run_async():
        async with node.async_client() as client:
            await FunctionType(code, scope | {"client": client})()

    if code.co_flags & inspect.CO_COROUTINE:
        asyncio.run(run_async())
    else:
        FunctionType(code, scope)()


def examples_of(public):
    return re.findall(r"```python\n(.+?)```", inspect.getdoc(public), re.DOTALL)


@pytest.mark.slow
@pytest.mark.parametrize("public", [name for name in CLASSES if name != "LockEvent"])
def test_an_example_raises_only_what_it_says(public, scope, node):
    for example in examples_of(getattr(coterie, public)):
        outcome = contextlib.suppress(Finished)
        if error := re.search(r"# raises (\w+)", example):
            outcome = pytest.raises(getattr(coterie, error[1]))
        with outcome:
            run(example, scope, node)


@pytest.mark.slow
def test_the_watch_example_prints_an_event(node):
    [example] = examples_of(coterie.LockEvent)
    with ThreadPoolExecutor() as pool, node.client() as client:
        watching = pool.submit(run, example, {"client": client, "print": finish}, node)

        def lock_is_seen():
            with client.lock("orders/1"):
                return watching.done()

        until(lock_is_seen, "the example sees a lock")
    assert isinstance(watching.exception(), Finished)
