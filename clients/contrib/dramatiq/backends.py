"""The result backend and the rate-limiter backend, each on one durable cache."""

from __future__ import annotations

import functools
import hashlib
import os
import secrets
from collections.abc import Callable
from typing import Any

from dramatiq import Encoder
from dramatiq.rate_limits import RateLimiterBackend
from dramatiq.results import ResultBackend, ResultMissing, ResultTimeout
from dramatiq.results.backend import DEFAULT_TIMEOUT
from dramatiq.results.result import wrap_exception, wrap_result

from ...cache.keys import key as stored_key
from ..site import site_at
from ..workers.jobs import text_of
from .cluster import call, current, finishing, poll
from .counters import Counter, Update

COUNTERS_MAX = 1_000
"""Counters whose recent collisions a backend remembers."""


class CoterieResultBackend(ResultBackend):
    """Stores results for Dramatiq's `Results` middleware."""

    def __init__(
        self,
        url: str = "coterie://",
        *,
        namespace: str = "dramatiq-results",
        encoder: Encoder | None = None,
        **options: Any,
    ) -> None:
        super().__init__(namespace=namespace, encoder=encoder, **options)
        self.cache = site_at(url).cache("dramatiq.results")

    def get_result(self, message: Any, *, block: bool = False, timeout: int | None = None) -> Any:
        name = stored_key(self.build_message_key(message))
        wait_ms = DEFAULT_TIMEOUT if timeout is None else timeout
        if not (data := poll(lambda: self.cache.get(name), wait_ms if block else 0)):
            raise (ResultTimeout if block else ResultMissing)(message)
        return self.unwrap_result(self.encoder.decode(data))  # type: ignore[no-untyped-call]

    def store_result(self, message: Any, result: Any, ttl: int) -> None:
        self._write(message, wrap_result(result), ttl)  # type: ignore[no-untyped-call]

    def store_exception(self, message: Any, exception: Exception, ttl: int) -> None:
        wrapped = wrap_exception(Exception())  # type: ignore[no-untyped-call]
        wrapped["exn"] |= {"type": type(exception).__name__, "msg": text_of(exception)}
        self._write(message, wrapped, ttl)

    def _write(self, message: Any, wrapped: Any, ttl_ms: int) -> None:
        name = stored_key(self.build_message_key(message))
        data = self.encoder.encode(wrapped)
        call(lambda: self.cache.set(name, data, ttl=ttl_ms / 1000))


def _member_id(key: str) -> bytes | None:
    """Return an id for a message's arrival at a barrier, which is the same in each run."""
    message = finishing() or current.get()
    if not hasattr(message, "identity"):
        return None
    text = message.identity
    if message.options.get("group_completion_uuid") != key:
        message.barrier_waits[key] += 1
        text += f"/{message.message_id}/{message.barrier_waits[key]}"
    return hashlib.blake2b(text.encode(), digest_size=8).digest()


class CoterieRateLimiterBackend(RateLimiterBackend):
    """Counters for Dramatiq's rate limiters, barriers and group callbacks.

    A message that runs again counts once at a barrier, which would otherwise open early.
    """

    def __init__(self, url: str = "coterie://") -> None:
        self.cache = site_at(url).cache("dramatiq.limits", codec="msgpack")
        # By process too, because a forked child must not wait for its parent's threads.
        self._counter = functools.lru_cache(COUNTERS_MAX)(lambda key, _: Counter(self.cache, key))

    def add(self, key: str, value: int, ttl: int) -> bool:
        return self._update(key, ttl, lambda old: value if old is None else None)

    def incr(self, key: str, amount: int, maximum: int, ttl: int) -> bool:
        return self._add_if(key, amount, ttl, lambda new: new <= maximum)

    def decr(self, key: str, amount: int, minimum: int, ttl: int) -> bool:
        # Only a barrier stops at 1. A limiter gives back what each run has taken.
        member = _member_id(key) if minimum == 1 else None
        return self._add_if(key, -amount, ttl, lambda new: new >= minimum, member)

    def incr_and_sum(
        self, key: str, keys: Callable[[], list[str]], amount: int, maximum: int, ttl: int
    ) -> bool:
        written = 0

        def fits(new: int) -> bool:
            nonlocal written
            written = new
            others = self.cache.get_many([stored_key(one) for one in keys() if one != key])
            return bool(new + sum(count for count, _ in others.values()) <= maximum)

        if not self._add_if(key, amount, ttl, fits):
            return False
        # Another process may have raised another key meanwhile. One of the two sees both writes.
        if call(lambda: fits(written)):
            return True
        self.decr(key, amount, 0, ttl)
        return False

    def wait(self, key: str, timeout: int | None) -> bool:
        return poll(lambda: stored_key(key) in self.cache, timeout)

    def wait_notify(self, key: str, ttl: int) -> None:
        call(lambda: self.cache.set(stored_key(key), (0, ()), ttl=ttl / 1000))

    def _add_if(
        self,
        key: str,
        amount: int,
        ttl_ms: int,
        allows: Callable[[int], bool],
        member: bytes | None = None,
    ) -> bool:
        def change(old: int | None) -> int | None:
            new = (old or 0) + amount
            return new if allows(new) else None

        return self._update(key, ttl_ms, change, member)

    def _update(
        self,
        key: str,
        ttl_ms: int,
        change: Callable[[int | None], int | None],
        member: bytes | None = None,
    ) -> bool:
        update = Update(change, ttl_ms / 1000, member or secrets.token_bytes(8), bool(member))
        return call(lambda: self._counter(key, os.getpid()).apply(update))
