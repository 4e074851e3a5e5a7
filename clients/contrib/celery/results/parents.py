# mypy: disable-error-code="import-untyped"
"""Makes it cheap to wait for the end of a long chain or a large chord.

While `get()` waits, Celery's `on_interval` callback looks for a failure among the result's parents.
It reads every unfinished one, with a request each.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from typing import Any

from celery.result import ResultSet

from .caches import Caches

_batch: ContextVar[_Batch | None] = ContextVar("batch", default=None)


def unfinished_parents(result: Any) -> Iterator[str]:
    """Yield the ids of the tasks that Celery's callback reads."""
    while (result := getattr(result, "parent", None)) is not None:
        nodes = [result]
        for node in nodes:
            if isinstance(node, ResultSet):
                nodes.extend(node.results)
            elif not node.on_ready.ready:
                yield node.id


class _Batch:
    def __init__(self, caches: Caches, keys: Iterable[str]) -> None:
        self.caches = caches
        self.unread = set(keys)
        self.values: dict[str, bytes | None] = {}


@contextlib.contextmanager
def reading_together(caches: Caches, keys: Iterable[str]) -> Iterator[None]:
    """In the block, the first `read` of one of the keys fetches all. Each value is used once."""
    token = _batch.set(_Batch(caches, keys))
    try:
        yield
    finally:
        _batch.reset(token)


def read(caches: Caches, key: str) -> bytes | None:
    batch = _batch.get()
    if batch is None or batch.caches is not caches or key not in batch.unread:
        return caches.get(key)
    if not batch.values:
        keys = list(batch.unread)
        batch.values = dict(zip(keys, caches.get_many(keys), strict=True))
    batch.unread.remove(key)
    return batch.values.pop(key)
