"""The result backend and the rate-limiter backend, on durable caches. Only results are evicted."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable
from typing import Any

from dramatiq import Encoder
from dramatiq.rate_limits import RateLimiterBackend
from dramatiq.results import ResultBackend, ResultMissing, ResultTimeout
from dramatiq.results.backend import DEFAULT_TIMEOUT
from dramatiq.results.result import wrap_exception, wrap_result

from ...cache.counts import Count
from ...cache.keys import key as stored_key
from .._shared.changes import Changes
from .._shared.migration.results import EarlierResults
from .._shared.site import site_at
from .._shared.workers.jobs import text_of
from .._shared.workers.waiting import STORING
from .barriers import FIRST_ID, Barriers
from .cluster import call, current, finishing, in_worker, wait_for

_NOTHING = 0, ()
"""The value of a count without additions."""


class CoterieResultBackend(ResultBackend):
    """Stores results for Dramatiq's `Results` middleware. The oldest make room for new ones."""

    def __init__(
        self,
        url: str = "coterie://",
        *,
        namespace: str = "dramatiq-results",
        encoder: Encoder | None = None,
        **options: Any,
    ) -> None:
        super().__init__(namespace=namespace, encoder=encoder, **options)
        site = site_at(url)
        self.cache = site.result_cache("dramatiq.results")
        self._reader = site.client.cache(self.cache.name)  # Only a write creates the cache.
        self._earlier = EarlierResults(site.cache("dramatiq.results"))

    def get_result(self, message: Any, *, block: bool = False, timeout: int | None = None) -> Any:
        name = stored_key(self.build_message_key(message))
        wait_ms = DEFAULT_TIMEOUT if timeout is None else timeout

        def read() -> Any:
            return self._earlier.get(name) or self._reader.get(name)

        changes = Changes((self._earlier.cache, name), (self._reader, name))
        if not (data := wait_for(read, changes, wait_ms if block else 0)):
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

        def write() -> None:
            self.cache.set(name, data, ttl=ttl_ms / 1000)
            self._earlier.supersede(name)

        call(lambda: STORING.call(write) if in_worker() else write())


def _new_id() -> bytes:
    """Identify a write, so that it counts once if its response is lost."""
    return secrets.token_bytes(8)


def _whole(number: float) -> int:
    """Clamp a number to a count's 64 bits. Dramatiq allows any, such as an infinite limit."""
    return int(min(max(number, -(2**63)), 2**63 - 1))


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
        self._barriers = Barriers(self.cache)

    def add(self, key: str, value: int, ttl: int) -> bool:
        name, write = stored_key(key), _new_id()

        def add_once() -> bool:
            # A limiter tries this before each `incr`, so it must cost only a read.
            if (stored := self.cache.get(name)) is None:
                if self.cache.add(name, (_whole(value), (write, FIRST_ID)), ttl=ttl / 1000):
                    return True
                stored = self.cache.get(name, _NOTHING)
            return write in stored[1]

        return call(add_once)

    def incr(self, key: str, amount: int, maximum: int, ttl: int) -> bool:
        return self._count(key, amount, ttl, maximum=_whole(maximum)).counted

    def decr(self, key: str, amount: int, minimum: int, ttl: int) -> bool:
        # Only a barrier stops at 1. A limiter gives back what each run has taken.
        if minimum != 1:
            return self._count(key, -amount, ttl, minimum=_whole(minimum)).counted
        member = _member_id(key) or _new_id()
        return call(lambda: self._barriers.arrive(key, member, amount, ttl / 1000))

    def incr_and_sum(
        self, key: str, keys: Callable[[], list[str]], amount: int, maximum: int, ttl: int
    ) -> bool:
        def room_beside_others() -> int:
            others = self.cache.get_many([stored_key(one) for one in keys() if one != key])
            return _whole(maximum - sum(total for total, _ in others.values()))

        if not (count := self._count(key, amount, ttl, maximum=call(room_beside_others))):
            return False
        # Another process may have raised another key meanwhile. One of the two sees both writes.
        if count.total <= call(room_beside_others):
            return True
        self.decr(key, amount, 0, ttl)
        return False

    def wait(self, key: str, timeout: int | None) -> bool:
        name = stored_key(key)
        return wait_for(lambda: name in self.cache, Changes((self.cache, name)), timeout)

    def wait_notify(self, key: str, ttl: int) -> None:
        call(lambda: self.cache.set(stored_key(key), _NOTHING, ttl=ttl / 1000))

    def _count(self, key: str, by: int, ttl_ms: int, **bounds: Any) -> Count:
        name, write = stored_key(key), _new_id()
        return call(lambda: self.cache.count(name, by, ttl=ttl_ms / 1000, id=write, **bounds))
