# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""The Celery result backend, on a durable cache.

A result's `get()` polls, so its `on_message` callback can miss a state that lasts under 50 ms.
A topic announces finished tasks, which ends the wait sooner. A group's `get()` polls every
`interval` seconds.
"""

from __future__ import annotations

import contextlib
import copy
import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from datetime import timedelta
from functools import cached_property, partial
from typing import Any
from weakref import WeakValueDictionary

from celery import current_task, exceptions, states
from celery.app.task import Context
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import Signature
from celery.result import result_from_tuple
from kombu.exceptions import EncodeError
from kombu.utils.encoding import bytes_to_str, ensure_bytes

from ....bus.timers import monotonic
from ...errors import TRANSIENT_ERRORS, Full, TooLarge
from .._shared.large_values import check_size
from .cluster import cluster_at, stored_name
from .deferred import CHORDS, RESULTS, Deferred, broker_identity, name_for_site
from .options import refuse_slips, require_encryption
from .results import packed_bodies, parents
from .results.chords import Chord
from .results.store import CHUNK_BYTES, Store
from .retries import Retries, WorkerStopping, in_worker, logger, wait_for_room

POLL_S = 0.05
INTERVAL_MAX_S = 1.0
"""The Redis backend calls `on_interval` this often, whatever the caller's `interval`."""
READS_PER_S = 5_000
"""Of one waiting caller. At a fixed interval, its reads would be quadratic in a group's size."""

CHORD_START, CHORD_PART = "chord start", "chord part"
"""The targets of a chord's deferred writes. That of a deferred result is its state."""
PART_FIELDS = ("id", "group", "group_index", "retries", "first_chord_addition")
"""What a chord reads of a part's request, besides the body."""

_failing_chain = ContextVar("failing_chain", default=False)
_awaited: ContextVar[Any] = ContextVar("awaited", default=None)
"""What `get()` waits for. Celery's `wait_for`, which subclasses override, takes an id."""
_bodies: WeakValueDictionary[str, Any] = WeakValueDictionary()
"""By group, the bodies of the chords that this process is starting."""


def _check_size(result: bytes) -> None:
    try:
        check_size(len(result), "result")
    except TooLarge as error:
        raise EncodeError(str(error)) from error  # Celery records this one as the task's failure


def _nested_steps(steps: Iterable[Any]) -> Iterator[Any]:
    """Yield the members of these groups and chains, and the bodies of these chords."""
    for step in steps:
        if step.get("subtask_type"):
            body = step["kwargs"].get("body")
            members = [body] if body else step["kwargs"].get("tasks", ())
            yield from members
            yield from _nested_steps(members)


class Backend(KeyValueStoreBackend):  # type: ignore[misc]
    """Stores results, groups and chord progress until `result_expires`.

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
        cache = cluster.cache("results")
        failure_expires = app.conf.get("result_failure_expires")  # since Celery 5.7
        self.failure_expires = (
            self.expires if failure_expires is None else self.prepare_expires(failure_expires)
        )
        self._cluster = cluster
        self._lease_s = cluster.lease
        self._keyprefix = transport_options.get("global_keyprefix") or ""
        self.deferred_results = Deferred(cluster, name_for_site(RESULTS, self._keyprefix))
        self._retries = Retries.for_backend(app.conf)
        self._store = Store(cache, self._retries)
        # Waiting for a result has a timeout of its own, also within a task.
        self._reader = Store(cache, Retries(app.conf, always=False, limit=None))
        self._custom_set = type(self).set is not Backend.set
        """A subclass that encodes values in `set` and `get` must see each result and group."""

    @cached_property
    def deferred_chords(self) -> Deferred:
        """The queue in which a chord's writes wait while the cache is full.

        Each broker has its own, because the worker that repeats a write may send the chord's body.
        It is lazy, because a process that only reads results may lack the broker's library.
        """
        name = name_for_site(CHORDS, self._keyprefix, *broker_identity(self.app))
        return Deferred(self._cluster, name)

    def __reduce__(self) -> Any:
        return super().__reduce__((), {"url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> Any:
        return self.url

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, TRANSIENT_ERRORS)

    def get(self, key: str | bytes) -> Any:
        return parents.read(self._reader, bytes_to_str(key))

    def mget(self, keys: Iterable[str | bytes]) -> list[bytes | None]:
        return self._reader.get_many_large([bytes_to_str(key) for key in keys])

    def read(self, key: str) -> Any:
        """Like `get`, but a worker waits out an outage."""
        return self._retries.call(self.get, key)

    def set(self, key: str | bytes, value: str | bytes, expires: float | None = None) -> None:
        ttl = self.expires if expires is None else expires
        _check_size(data := ensure_bytes(value))
        self._store.set_large(bytes_to_str(key), data, ttl)

    def _set_with_state(self, key: str, value: str | bytes, state: str) -> None:
        self.set(key, value)  # a subclass's `set` may not take `expires`
        if (ttl := self._expires_for(state)) != self.expires:
            self._store.touch_large(key, ttl)

    def _expires_for(self, state: str) -> Any:
        return self.failure_expires if state == states.FAILURE else self.expires

    def delete(self, key: str | bytes) -> None:
        self._store.delete_large(bytes_to_str(key))

    def incr(self, key: str | bytes) -> int:
        return self._store.incr(bytes_to_str(key), 1, None)

    def expire(self, key: str | bytes, value: float | timedelta | None) -> bool:
        """Return whether the key exists. As on Redis, a time that is not positive deletes it."""
        seconds = value.total_seconds() if isinstance(value, timedelta) else value
        if seconds is None or seconds > 0:
            return self._store.touch_large(bytes_to_str(key), seconds)
        existed = self._store.get(bytes_to_str(key)) is not None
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
        interval: float | None = POLL_S,
        no_ack: bool = True,
        on_interval: Any = None,
        on_message: Any = None,
    ) -> Any:
        """Poll until the task is ready, and pass each new state to `on_message`."""
        self._ensure_not_eager()
        deadline = monotonic() + (math.inf if timeout is None else timeout)
        reported = repr({"status": states.PENDING, "result": None})
        check_at = -math.inf
        with self._cluster.announcements.listening(self._topic(task_id)) as pause:
            while True:
                meta = self.get_task_meta(task_id)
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
                pause(min(interval or POLL_S, POLL_S, deadline - now))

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

    def _topic(self, task_id: str) -> str:
        return stored_name(f"celery.results.{bytes_to_str(task_id)}", self._cluster.prefix)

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
        store = partial(self._store_state, task_id, value, state, getattr(request, "task", None))
        try:
            store()
        except Full as refusal:
            if state in states.READY_STATES and in_worker():
                self._defer_result(task_id, ensure_bytes(value), state, refusal)
            elif request is not None and in_worker():
                # The task goes on, and its next state replaces this one.
                logger.error("The state %s of task %s is not stored: %s", state, task_id, refusal)
            else:
                raise
        return result

    def _defer_result(self, task_id: str, value: bytes, state: str, refusal: Full) -> None:
        """Drop a result that cannot be deferred either. Its chord and callbacks have own copies."""
        ttl = self._expires_for(state)
        try:
            self._retries.call(self.deferred_results.add, state, value, refusal, ttl)
        except Full as error:
            logger.error("The result of task %s is lost (%s): %s", task_id, state, error)

    def _store_state(self, task_id: str, value: Any, state: str, task_name: str | None) -> None:
        """Store a task's encoded state unless it has succeeded. The first state takes one call."""
        key, data, ttl = (
            self.get_key_for_task(task_id),
            ensure_bytes(value),
            self._expires_for(state),
        )
        if self._custom_set:
            self._retries.call(self._store_through_set, task_id, value, state)
        elif len(data) > CHUNK_BYTES or not self._store.add(key, data, ttl):
            old = self.decode(self._store.get_large(key))
            if old is None or old["status"] != states.SUCCESS:
                self._store.set_large(key, data, ttl)
        if state in states.READY_STATES:
            self._cluster.announcements.announce(self._topic(task_id), task_name)

    def _store_through_set(self, task_id: str, value: Any, state: str) -> None:
        if super()._get_task_meta_for(task_id)["status"] != states.SUCCESS:
            self._set_with_state(self.get_key_for_task(task_id), value, state)

    def _store_or_defer(
        self, store: Callable[[], None], target: str, body: Callable[[], str | bytes]
    ) -> None:
        """Store a chord's write. Only a worker defers it, and waits if that is refused too."""

        def attempt() -> None:
            try:
                store()
            except Full as refusal:
                if not in_worker():
                    raise
                self._retries.call(self.deferred_chords.add, target, ensure_bytes(body()), refusal)

        wait_for_room(attempt)

    def store_deferred(self, target: str, body: bytes) -> None:
        """Repeat a write that was refused. Raises `Full`."""
        record = self.decode(body)
        if target == CHORD_START:
            group = record["results"] and result_from_tuple(record["results"], self.app)
            chord_body = packed_bodies.unpack(self.app, record["body"])
            self._chord(record["group"]).start_late(group, record["size"], chord_body)
        elif target == CHORD_PART:
            self._end_deferred_part(record)
        else:
            self._store_state(record["task_id"], self.encode(record), target, None)

    def _end_deferred_part(self, record: Any) -> None:
        state, result = record["state"], record["result"]
        if state in states.EXCEPTION_STATES:
            result = self.exception_to_python(result)
        request = Context(record["request"], chord=packed_bodies.unpack(self.app, record["body"]))
        self._end_part(request, state, result, record["cancels"])

    def mark_as_failure(self, task_id: str, exc: Any, *args: Any, **options: Any) -> Any:
        if isinstance(exc, WorkerStopping):  # before 5.7, Celery takes it for the task's error
            raise exc
        request = options.get("request")
        if isinstance(exc, TooLarge) and (chain := getattr(request, "chain", None)):
            # The result fits no message. Celery fails the chain's later steps, but not the tasks
            # within a group, for which `get()` would wait for ever.
            options["request"] = copy.copy(request)
            options["request"].chain = [*chain, *_nested_steps(chain)]
        return super().mark_as_failure(task_id, exc, *args, **options)

    def store_group(self, group_id: str, group: Any, ttl: float | None) -> None:
        value = ensure_bytes(self.encode({"result": group.as_tuple()}))
        if self._custom_set:
            self.set(self.get_key_for_group(group_id), value)
        else:
            self._store.set_large(self.get_key_for_group(group_id), value, ttl)

    def _save_group(self, group_id: str, result: Any) -> Any:
        self.store_group(group_id, result, self.expires)
        return result

    def _restore_group(self, group_id: str) -> Any:
        if (value := self.read(self.get_key_for_group(group_id))) is None:
            return None
        return {"result": result_from_tuple(self.decode(value)["result"], self.app)}

    def apply_chord(self, header_result_args: Any, body: Any, **_: Any) -> None:
        group_id, results = header_result_args[:2]
        if isinstance(body, Signature):
            _bodies[group_id] = body

        def record() -> Any:
            group = self.app.GroupResult(group_id, list(results))
            return self._start_record(group_id, body, results=group.as_tuple())

        self._store_or_defer(partial(self._chord(group_id).start, results), CHORD_START, record)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        store = partial(self._chord(group_id).set_size, chord_size)
        if (body := _bodies.get(group_id)) is None:
            with contextlib.suppress(Full):  # A group in a header knows only a part of the size.
                store()
        else:
            record = partial(self._start_record, group_id, body, size=chord_size)
            self._store_or_defer(store, CHORD_START, record)

    def _start_record(self, group_id: str, body: Any, results: Any = None, size: int = 0) -> Any:
        packed = packed_bodies.pack(self.app, body)
        return self.encode({"group": group_id, "results": results, "size": size, "body": packed})

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        self._chord(chord_id).add(str(result.id))

    def on_chord_part_return(
        self, request: Any, state: str, result: Any, *, stored: bool = False, **_: Any
    ) -> None:
        """`stored` means that an earlier delivery produced the result."""
        if not (request.group and request.id):
            return
        redelivered = (request.delivery_info or {}).get("redelivered")
        cancels = not stored and bool(redelivered or state != states.SUCCESS)

        def record() -> Any:
            fields = {name: value for name, value in vars(request).items() if name in PART_FIELDS}
            outcome = {"state": state, "result": self.encode_result(result, state)}
            body = packed_bodies.pack(self.app, request.chord)
            return self.encode({"request": fields, "body": body, "cancels": cancels, **outcome})

        store = partial(self._end_part, request, state, result, cancels)
        try:
            self._store_or_defer(store, CHORD_PART, record)
        except TooLarge as error:
            raise EncodeError(f"{error}, or make the chord's body immutable") from error

    def _end_part(self, request: Any, state: str, result: Any, cancels: bool) -> None:
        chord = self._chord(request.group)
        if cancels:
            chord.cancel_additions(request)
        chord.part_returned(request, state, result)

    def on_chord_part_lost(self, request: Any) -> None:
        """Record that a part's process died before it stored a result."""
        self._chord(request.group).cancel_additions(request)

    def _chord(self, group_id: str) -> Chord:
        return Chord(self, self._store, group_id, self._lease_s)
