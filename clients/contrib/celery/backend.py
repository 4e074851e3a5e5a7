# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""The Celery result backend, on two durable caches (results/caches.py).

A result's `get()` watches its key, so its `on_message` callback can miss a state that is replaced
at once. A group's `get()` polls every `interval` seconds.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from datetime import timedelta
from functools import cached_property
from typing import Any, get_args

from celery import current_task, exceptions, states
from celery.backends.base import KeyValueStoreBackend
from celery.result import result_from_tuple
from kombu.exceptions import EncodeError
from kombu.utils.encoding import bytes_to_str, ensure_bytes

from ....bus.timers import monotonic
from ...cache.cache import Cache
from ...errors import TRANSIENT_ERRORS, TooLarge
from .._shared.large_values import check_size
from .._shared.workers.cancellations import Cause
from . import _prepare_late
from .cluster import cluster_at
from .deferred import Deferred
from .migration import deferred_writes
from .options import refuse_slips, require_encryption
from .results import parents
from .results.caches import READY, SUCCEEDED, UNFINISHED, Caches
from .results.chords import Chord
from .results.store import CHUNK_BYTES, Store
from .results.unrun import with_whole_chain
from .retries import Retries, WorkerStopping, install_late

INTERVAL_MIN_S, INTERVAL_MAX_S = 0.05, 1.0
"""The Redis backend calls `on_interval` once a second, whatever the caller's `interval`."""
READS_PER_S = 5_000
"""Of one waiting caller. At a fixed interval, its reads would be quadratic in a group's size."""

_failing_chain = ContextVar("failing_chain", default=False)
_awaited: ContextVar[Any] = ContextVar("awaited", default=None)
"""What `get()` waits for. Celery's `wait_for`, which subclasses override, takes an id."""


def _check_size(result: bytes) -> None:
    try:
        check_size(len(result), "result")
    except TooLarge as error:
        raise EncodeError(str(error)) from error  # Celery records this one as the task's failure


class Backend(KeyValueStoreBackend):  # type: ignore[misc]
    """Stores results, groups and chord progress until `result_expires`.

    If their cache is full, the oldest results end earlier.

    ```python
    app = celery.Celery("tasks", backend="coterie://127.0.0.1:7001")
    ```
    """

    key_t = staticmethod(bytes_to_str)
    supports_autoexpire = True
    supports_native_join = True
    supports_failure_expires = True
    supports_result_compression = True

    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        super().__init__(app, url=url or "coterie://", **options)
        cluster = cluster_at(self.url)
        require_encryption("redis_backend_use_ssl", app.conf.get("redis_backend_use_ssl"), cluster)
        transport_options = app.conf.result_backend_transport_options or {}
        refuse_slips(transport_options)
        if install_late(app):
            _prepare_late(app)
        failure_expires = app.conf.get("result_failure_expires")  # since Celery 5.7
        self.failure_expires = (
            self.expires if failure_expires is None else self.prepare_expires(failure_expires)
        )
        self._cluster = cluster
        self._lease_s = cluster.lease
        self._retries = Retries.for_backend(app.conf)
        results = cluster.result_cache("results")
        self._caches = self._open_caches(results, self._retries)
        # Waiting for a result has a timeout of its own, also within a task.
        once = Retries(app.conf, always=False, limit=None)
        # Without the settings, because only a write creates the cache.
        self._reader = self._open_caches(cluster.client.cache(results.name), once)
        self._custom_set = type(self).set is not Backend.set
        """A subclass that encodes values in `set` and `get` must see each result and group."""

    def _open_caches(self, recent: Cache, retries: Retries) -> Caches:
        kept = self._cluster.cache("results")
        return Caches(Store(recent, retries), Store(kept, retries), self._finality_of)

    def _finality_of(self, value: bytes) -> int:
        state = None if self._custom_set else self.decode(value).get("status")
        if state == states.SUCCESS:
            return SUCCEEDED
        return READY if state in states.READY_STATES else UNFINISHED

    def _is_cancelled(self, value: bytes) -> bool:
        """Whether a task was revoked because its queue has deleted it."""
        if self.decode(value).get("status") != states.REVOKED:
            return False
        return str(self.decode_result(value)["result"]) in get_args(Cause)

    @cached_property
    def deferred_results(self) -> Deferred:
        return Deferred(self._cluster, deferred_writes.queue_of_results(self.app))

    @cached_property
    def deferred_chords(self) -> Deferred:
        return Deferred(self._cluster, deferred_writes.queue_of_chords(self.app))

    def store_deferred(self, target: str, body: bytes) -> None:
        """Repeat a write that release 0.9 has left in one of these two queues."""
        deferred_writes.store(self, target, body)

    def __reduce__(self) -> Any:
        return super().__reduce__((), {"url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> Any:
        return self.url

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, TRANSIENT_ERRORS)

    def get(self, key: str | bytes) -> Any:
        return parents.read(self._reader, bytes_to_str(key))

    def mget(self, keys: Iterable[str | bytes]) -> list[bytes | None]:
        return self._reader.get_many([bytes_to_str(key) for key in keys])

    def read(self, key: str) -> Any:
        """Like `get`, but a worker waits out an outage."""
        return self._retries.call(self.get, key)

    def set(self, key: str | bytes, value: str | bytes, expires: float | None = None) -> None:
        ttl = self.expires if expires is None else expires
        _check_size(data := ensure_bytes(value))
        if (name := bytes_to_str(key)).startswith(bytes_to_str(self.task_keyprefix)):
            self._caches.set_state(name, data, ttl)
        else:
            self._caches.kept.set_large(name, data, ttl)

    def _set_with_state(self, key: str, value: str | bytes, state: str) -> None:
        self.set(key, value)  # a subclass's `set` may not take `expires`
        if (ttl := self._expires_for(state)) != self.expires:
            self._caches.touch(key, ttl)

    def _expires_for(self, state: str) -> Any:
        return self.failure_expires if state == states.FAILURE else self.expires

    def delete(self, key: str | bytes) -> None:
        self._caches.delete(bytes_to_str(key))

    def incr(self, key: str | bytes) -> int:
        return self._caches.kept.incr(bytes_to_str(key), 1, None)

    def expire(self, key: str | bytes, value: float | timedelta | None) -> bool:
        """Return whether the key exists. As on Redis, a time that is not positive deletes it."""
        seconds = value.total_seconds() if isinstance(value, timedelta) else value
        if seconds is None or seconds > 0:
            return self._caches.touch(bytes_to_str(key), seconds)
        existed = self._caches.get(bytes_to_str(key)) is not None
        self.delete(key)
        return existed

    def wait_for_pending(
        self, result: Any, callback: Any = None, propagate: bool = True, **options: Any
    ) -> Any:
        token = _awaited.set(result)
        try:
            result._maybe_set_cache(self.wait_for(result.id, **options))
        finally:
            _awaited.reset(token)
        return result.maybe_throw(propagate=propagate, callback=callback)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float | None = INTERVAL_MIN_S,
        no_ack: bool = True,
        on_interval: Any = None,
        on_message: Any = None,
    ) -> Any:
        """Wait until the task is ready, and pass each new state to `on_message`."""
        self._ensure_not_eager()
        deadline = monotonic() + (math.inf if timeout is None else timeout)
        reported = repr({"status": states.PENDING, "result": None})
        check_at = -math.inf
        meta = self.get_task_meta(task_id)
        with self._reader.changes(bytes_to_str(self.get_key_for_task(task_id))) as changes:
            while True:
                if on_message and repr(meta) != reported:  # exceptions are never equal
                    reported = repr(meta)
                    on_message(meta)
                is_ready, now = meta["status"] in states.READY_STATES, monotonic()
                # Also after a failure: `get` raises a failed parent's exception from here, which
                # must come before the `ChordError` that it caused.
                is_due = is_ready or now >= min(check_at, deadline)
                if on_interval and is_due and meta["status"] != states.SUCCESS:
                    check_at = self._check_parents(on_interval, interval or 0)
                if is_ready:
                    return meta
                self._cluster.outbox.raise_failure()  # The task may never have been queued.
                if now >= deadline:
                    raise exceptions.TimeoutError("The operation timed out.")
                wake_at = min(max(check_at, now + INTERVAL_MIN_S), now + INTERVAL_MAX_S, deadline)
                if changes.wait(wake_at - now) or wake_at == deadline:
                    meta = self.get_task_meta(task_id)

    def _check_parents(self, on_interval: Any, interval: float) -> float:
        """Call `on_interval`, and return when it is due again."""
        keys = list(map(self.get_key_for_task, parents.unfinished_parents(_awaited.get())))
        with parents.reading_together(self._reader, keys):
            on_interval()
        return monotonic() + max(min(interval, INTERVAL_MAX_S), len(keys) / READS_PER_S)

    def iter_native(
        self,
        result: Any,
        timeout: float | None = None,
        interval: float | None = 0.5,
        no_ack: bool = True,
        on_message: Any = None,
        on_interval: Any = None,
    ) -> Iterator[Any]:
        """Replace Celery's pause between two polls of a group, which ignores the group's size."""
        polled_at = monotonic()
        deadline = polled_at + (timeout or math.inf)  # Celery decides what 0 means
        unfinished = {part.id for part in result.results}

        def pace() -> None:
            nonlocal polled_at
            if on_interval:
                on_interval()
            if not unfinished:  # Celery 5.4 also pauses after the last part
                return
            self._cluster.outbox.raise_failure()  # A part may never have been queued.
            if polled_at >= deadline:  # not the time now: parts may finish during a slow callback
                raise exceptions.TimeoutError(f"Operation timed out ({timeout})")
            pause = max(0.5 if interval is None else interval, len(unfinished) / READS_PER_S)
            time.sleep(max(0, min(pause, deadline - monotonic())))
            polled_at = monotonic()

        for part in super().iter_native(result, timeout, 0, no_ack, on_message, pace):
            unfinished.discard(part[0])
            yield part

    def _get_task_meta_for(self, task_id: str) -> Any:
        # If this read fails before a redelivered task starts, Celery fails the task unrun.
        if self.app.conf.worker_deduplicate_successful_tasks and not current_task:
            return self._retries.call(super()._get_task_meta_for, task_id)
        return super()._get_task_meta_for(task_id)

    def get_state(self, task_id: str) -> Any:
        if _failing_chain.get():
            return states.PENDING
        return self._retries.call(super().get_state, task_id)

    def _fail_chain(self, *args: Any, **options: Any) -> None:
        """Celery 5.7 skips a part that is stored as failed, though it may not be counted yet."""
        token = _failing_chain.set(True)
        try:
            super()._fail_chain(*args, **options)
        finally:
            _failing_chain.reset(token)

    def _store_result(
        self,
        task_id: str,
        result: Any,
        state: str,
        traceback: str | None = None,
        request: Any = None,
        **_: Any,
    ) -> Any:
        meta = self._get_result_meta(result, state, traceback, request)
        value = self.encode({**meta, "task_id": bytes_to_str(task_id)})
        # The limit is on the result alone: the list of a task's children may be as long as a group.
        if len(value) > CHUNK_BYTES:
            _check_size(ensure_bytes(self.encode(result)))
        try:
            self.store_state(task_id, value, state)
        except TooLarge as error:
            raise EncodeError(str(error)) from error  # as in `_check_size`
        return result

    def store_state(self, task_id: str, value: Any, state: str) -> None:
        """Store a task's encoded state unless it has succeeded."""
        if self._custom_set:
            self._retries.call(self._store_through_set, task_id, value, state)
        else:
            key = self.get_key_for_task(task_id)
            # Celery stores RETRY after its send. By then a cancelled job may have been ended.
            stays = self._is_cancelled if state == states.RETRY else None
            self._caches.advance_state(key, ensure_bytes(value), self._expires_for(state), stays)

    def _store_through_set(self, task_id: str, value: Any, state: str) -> None:
        if super()._get_task_meta_for(task_id)["status"] != states.SUCCESS:
            self._set_with_state(self.get_key_for_task(task_id), value, state)

    def mark_as_failure(self, task_id: str, exc: Any, *args: Any, **options: Any) -> Any:
        if isinstance(exc, WorkerStopping):  # before 5.7, Celery takes it for the task's error
            raise exc
        request = options.get("request")
        if isinstance(exc, TooLarge) and getattr(request, "chain", None):
            options["request"] = with_whole_chain(request)  # The result fits no message.
        return super().mark_as_failure(task_id, exc, *args, **options)

    def store_group(self, group_id: str, group: Any, ttl: float | None) -> None:
        value = ensure_bytes(self.encode({"result": group.as_tuple()}))
        if self._custom_set:
            self.set(self.get_key_for_group(group_id), value)
        else:
            self._caches.kept.set_large(self.get_key_for_group(group_id), value, ttl)

    def _save_group(self, group_id: str, result: Any) -> Any:
        self.store_group(group_id, result, self.expires)
        return result

    def _restore_group(self, group_id: str) -> Any:
        if (value := self.read(self.get_key_for_group(group_id))) is None:
            return None
        return {"result": result_from_tuple(self.decode(value)["result"], self.app)}

    def apply_chord(self, header_result_args: Any, body: Any, **_: Any) -> None:
        group_id, results = header_result_args[:2]
        self.chord_of(group_id).start(results)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        self.chord_of(group_id).set_size(chord_size)

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        self.chord_of(chord_id).add(str(result.id))

    def on_chord_part_return(
        self, request: Any, state: str, result: Any, *, stored: bool = False, **_: Any
    ) -> None:
        """`stored` means that an earlier delivery produced the result."""
        if not (request.group and request.id):
            return
        redelivered = (request.delivery_info or {}).get("redelivered")
        cancels = not stored and bool(redelivered or state != states.SUCCESS)
        try:
            self.chord_of(request.group).end_part(request, state, result, cancels)
        except TooLarge as error:
            raise EncodeError(f"{error}, or make the chord's body immutable") from error

    def on_chord_part_lost(self, request: Any) -> None:
        """Record that a part's process died before it stored a result."""
        self.chord_of(request.group).cancel_additions(request)

    def chord_of(self, group_id: str) -> Chord:
        return Chord(self, self._caches, group_id, self._lease_s)
