# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""The Celery result backend, on a durable cache."""

from __future__ import annotations

import hashlib
from contextvars import ContextVar
from typing import Any

from celery.backends.base import KeyValueStoreBackend
from kombu.exceptions import EncodeError
from kombu.utils.encoding import bytes_to_str, ensure_bytes

from ...errors import TooLarge
from .cluster import TRANSIENT_ERRORS, cluster_at, update

POLL_S = 0.05
DIGEST_BYTES = 12
FINISHED = b"finished"
_chord_part: ContextVar[str] = ContextVar("chord_part")


class Backend(KeyValueStoreBackend):  # type: ignore[misc]
    """Stores results, groups and chord progress until `result_expires`."""

    key_t = staticmethod(bytes_to_str)
    supports_autoexpire = supports_native_join = implements_incr = True

    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        super().__init__(app, url=url or "coterie://", **options)
        self._results = cluster_at(self.url).cache("results")

    def __reduce__(self) -> Any:
        return super().__reduce__((), {"url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> Any:
        return self.url

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, TRANSIENT_ERRORS)

    def get(self, key: str) -> Any:
        return self._results.get(key)

    def mget(self, keys: list[str]) -> Any:
        return self._results.get_many(keys)

    def set(self, key: str, value: str | bytes) -> None:
        try:
            self._results.set(key, ensure_bytes(value), ttl=self.expires or None)
        except TooLarge as error:
            raise EncodeError(str(error)) from error  # Celery records this one as a failure

    def delete(self, key: str) -> None:
        if key.startswith(self.chord_keyprefix):
            self.set(key, FINISHED)  # or a redelivered part would fail the finished chord
        else:
            self._results.delete(key)

    def expire(self, key: str, value: float | None) -> None:
        # A result was stored with the default expiry; rewriting it costs a commit each.
        default = getattr(self, "chord_expires", self.expires) == self.expires
        if not (default and key.startswith(self.task_keyprefix)):
            self._results.touch(key, value or None)

    def wait_for(self, *args: Any, interval: float = POLL_S, **options: Any) -> Any:
        return super().wait_for(*args, interval=min(interval, POLL_S), **options)

    def _apply_chord_incr(self, header_result_args: Any, body: Any, **options: Any) -> None:
        self._results.delete(self.get_key_for_chord(header_result_args[0]))
        super()._apply_chord_incr(header_result_args, body, **options)

    def on_chord_part_return(self, request: Any, state: str, result: Any, **options: Any) -> None:
        if request.group and self.get(self.get_key_for_chord(request.group)) != FINISHED:
            _chord_part.set(str(request.id))
            super().on_chord_part_return(request, state, result, **options)

    def incr(self, key: str) -> int:
        """Count a chord's distinct parts, so that a redelivered one cannot complete it early."""
        part = hashlib.blake2b(_chord_part.get().encode(), digest_size=DIGEST_BYTES).digest()
        parts = update(
            self._results, key, lambda old: old if part in old or old == FINISHED else old + part
        )
        return len(parts) // DIGEST_BYTES
