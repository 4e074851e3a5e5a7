"""The result backend and the rate-limiter backend, each on one durable cache."""

from __future__ import annotations

import contextlib
import hashlib
import secrets
from collections.abc import Callable
from typing import Any

from dramatiq import Encoder
from dramatiq.rate_limits import RateLimiterBackend
from dramatiq.results import ResultBackend, ResultMissing, ResultTimeout
from dramatiq.results.backend import DEFAULT_TIMEOUT
from dramatiq.results.result import wrap_exception, wrap_result

from ...cache.keys import key as stored_key
from ..retrying import text_of
from ..urls import parse_worker_url
from .cluster import call, client_at, finishing, poll

WRITES_MAX = 64
"""How many of its latest writes a counter remembers."""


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
        self.cache = client_at(url).cache(f"{parse_worker_url(url).prefix}dramatiq.results")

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
        call(self.cache.set, name, self.encoder.encode(wrapped), ttl=ttl_ms / 1000)


def _member_of(key: str) -> bytes | None:
    """The id of the write, if it counts a finished member of a group."""
    message = finishing()
    if hasattr(message, "identity") and message.options.get("group_completion_uuid") == key:
        return hashlib.blake2b(message.identity.encode(), digest_size=8).digest()
    return None


def _mark(key: str, write: bytes) -> str:
    return stored_key("counted", key, write.hex())


class CoterieRateLimiterBackend(RateLimiterBackend):
    """Counters for Dramatiq's rate limiters, barriers and group callbacks.

    A write whose response is lost must not count twice, or a barrier would open early. So each
    counter is stored with the ids of its latest writes. Nor may a group's member count twice if it
    runs again. Its write has the same id each time, and gets a key once the counter drops that id.
    """

    def __init__(self, url: str = "coterie://") -> None:
        name = f"{parse_worker_url(url).prefix}dramatiq.limits"
        self.cache = client_at(url).cache(name, codec="msgpack")

    def add(self, key: str, value: int, ttl: int) -> bool:
        return self._update(key, ttl, lambda old: value if old is None else None)

    def incr(self, key: str, amount: int, maximum: int, ttl: int) -> bool:
        return self._add_if(key, amount, ttl, lambda new: new <= maximum)

    def decr(self, key: str, amount: int, minimum: int, ttl: int) -> bool:
        return self._add_if(key, -amount, ttl, lambda new: new >= minimum)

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
        if call(fits, written):
            return True
        self.decr(key, amount, 0, ttl)
        return False

    def wait(self, key: str, timeout: int | None) -> bool:
        return poll(lambda: stored_key(key) in self.cache, timeout)

    def wait_notify(self, key: str, ttl: int) -> None:
        call(self.cache.set, stored_key(key), (0, ()), ttl=ttl / 1000)

    def _add_if(self, key: str, amount: int, ttl_ms: int, allows: Callable[[int], bool]) -> bool:
        def change(old: int | None) -> int | None:
            new = (old or 0) + amount
            return new if allows(new) else None

        return self._update(key, ttl_ms, change)

    def _update(self, key: str, ttl_ms: int, change: Callable[[int | None], int | None]) -> bool:
        """Atomically replace a count with `change(count)`, unless that is None."""
        name, member, ttl_s = stored_key(key), _member_of(key), ttl_ms / 1000
        write = member or secrets.token_bytes(8)

        def is_applied(writes: list[bytes]) -> bool:
            may_be_dropped = member and len(writes) == WRITES_MAX
            return write in writes or bool(may_be_dropped and _mark(key, write) in self.cache)

        def attempt() -> bool:
            while True:
                try:
                    (old, writes), version, _ = self.cache.get_with_meta(name)
                except KeyError:
                    if (new := change(None)) is None:
                        return False
                    if self.cache.add(name, (new, [write]), ttl=ttl_s):
                        return True
                    continue
                if not is_applied(writes):
                    if (new := change(old)) is None:
                        self._ensure_expiry(name, ttl_s)
                        return False
                    if member and len(writes) == WRITES_MAX:
                        self.cache.set(_mark(key, writes[-1]), (0, ()), ttl=ttl_s)
                    if self.cache.cas(name, (new, [write, *writes][:WRITES_MAX]), version) is None:
                        continue
                self.cache.touch(name, ttl_s)
                return True

        return call(attempt)

    def _ensure_expiry(self, name: str, ttl_s: float) -> None:
        """`cas` removes the expiry, and its caller may have died before it could set a new one."""
        with contextlib.suppress(KeyError):
            if self.cache.ttl(name) is None:
                self.cache.touch(name, ttl_s)
