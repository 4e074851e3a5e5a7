"""CPython's own tests of `queue.Queue`, run on ours against real nodes.

They come with the interpreter (its `test` package; Debian has it as libpython3-testsuite). They
put any object, where ours takes bytes; so an adapter of a few lines stands in between. A queue of
a cluster has no `shutdown` (Python 3.13): it is there for whoever comes next.
"""

from __future__ import annotations

import json
import unittest
from collections.abc import Iterator
from itertools import count
from typing import Any, ClassVar

import pytest

import coterie

queue_tests = pytest.importorskip(
    "test.test_queue",
    reason="this interpreter has no test.test_queue; Debian: apt-get install libpython3-testsuite",
)
names = (f"cpython/{number}" for number in count())


class Queue:
    """What those tests take for a `queue.Queue`."""

    client: ClassVar[coterie.Client]

    def __init__(self, maxsize: int = 0) -> None:
        self.maxsize = maxsize
        self._queue = self.client.queue(
            next(names), visibility=3600, max_length=maxsize or None, on_full="block"
        )

    def put(self, item: object, *how: Any, **more: Any) -> None:
        self._queue.put(json.dumps(item).encode(), *how, **more)

    def get(self, *how: Any, **more: Any) -> Any:
        return json.loads(self._queue.get(*how, **more).body)

    def put_nowait(self, item: object) -> None:
        self._queue.put_nowait(json.dumps(item).encode())

    def get_nowait(self) -> Any:
        return json.loads(self._queue.get_nowait().body)

    def __getattr__(self, name: str) -> Any:  # qsize, empty, full, task_done, join
        return getattr(self._queue, name)


@pytest.fixture(scope="module", autouse=True)
def client(cluster: coterie.LocalCluster) -> Iterator[coterie.Client]:
    with cluster.client(name="cpython") as client:
        Queue.client = client
        yield client
        del Queue.client


class TestQueue(queue_tests.BaseQueueTestMixin, unittest.TestCase):  # type: ignore[misc]
    """CPython's class, with our queue as the one it tests."""

    queue = coterie  # its Full and Empty
    type2test = Queue


for _name in [name for name in dir(TestQueue) if name.startswith("test_shutdown")]:
    setattr(TestQueue, _name, None)
