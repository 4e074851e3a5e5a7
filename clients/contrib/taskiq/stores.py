"""The result backend and the schedule source, on durable caches."""

from __future__ import annotations

import contextlib
from datetime import timedelta
from functools import partial
from typing import Any, TypeVar

from pydantic import BaseModel
from taskiq import AsyncResultBackend, ScheduledTask, ScheduleSource, TaskiqResult
from taskiq.abc.serializer import TaskiqSerializer
from taskiq.depends.progress_tracker import TaskProgress
from taskiq.exceptions import ResultGetError
from taskiq.serializers import JSONSerializer

from ....protocols.mesi.messages import RESULTS_SUFFIX
from ...arguments import to_seconds
from ...cache.cache import AsyncCache
from ...cache.keys import key
from ...errors import CoterieError, TooLarge
from .._shared.changes import Changes
from .._shared.migration.results import AsyncEarlierResults
from .._shared.site import Site
from .._shared.workers.waiting import STORING, WORKER, Patience, logger
from .deliveries import current, in_worker
from .labels import IS_NEEDED

T = TypeVar("T")

MOVED_AT_ONCE = 100


class ResultIsMissingError(ResultGetError):
    """The task has not finished, or its result has expired."""

    __template__ = "The task has no result: wait for it with wait_result(), or raise the ttl"


class CoterieResultBackend(AsyncResultBackend[T]):
    """Keeps results and progress for `ttl`, or with None for as long as possible.

    If their cache is full, the oldest end earlier.
    """

    def __init__(
        self,
        url: str = "coterie://",
        *,
        ttl: float | timedelta | str | None = "24h",
        serializer: TaskiqSerializer | None = None,
    ) -> None:
        if ttl is not None and not to_seconds(ttl) > 0:  # A worker would only log the error.
            raise ValueError(f"ttl must be above 0, or None to keep the results, not {ttl!r}")
        self.ttl = ttl
        self.serializer = serializer or JSONSerializer()
        self._site = Site(url)

    async def shutdown(self) -> None:
        await self._site.close_async_client()

    async def set_result(self, task_id: str, result: TaskiqResult[T]) -> None:
        try:
            await self._write("results", task_id, result, is_needed=IS_NEEDED in result.labels)
        except CoterieError as error:
            if delivery := current.get():
                delivery.on_refused(error)
            if isinstance(error, TooLarge):  # Tell the caller, who would otherwise wait in vain.
                changes = {"is_err": True, "return_value": None, "error": error}
                failed = result.model_copy(update=changes)
                await self._write("results", task_id, failed, is_needed=IS_NEEDED in result.labels)
            raise

    async def is_result_ready(self, task_id: str) -> bool:
        return await self._read("results", task_id) is not None

    def changes(self, task_id: str) -> Changes:
        """Return what wakes a caller that waits for this task's result."""
        return Changes((self._kept("results"), key(task_id)), (self._reader(), key(task_id)))

    async def get_result(self, task_id: str, with_logs: bool = False) -> TaskiqResult[T]:
        if (data := await self._read("results", task_id)) is None:
            raise ResultIsMissingError
        result = TaskiqResult[Any].model_validate(self.serializer.loadb(data))
        if not with_logs:
            result.log = None
        return result

    async def set_progress(self, task_id: str, progress: TaskProgress[Any]) -> None:
        await self._write("progress", task_id, progress)

    async def get_progress(self, task_id: str) -> TaskProgress[Any] | None:
        if (data := await self._read("progress", task_id)) is None:
            return None
        return TaskProgress[Any].model_validate(self.serializer.loadb(data))

    async def allow_eviction(self, task_ids: list[str]) -> None:
        """Move results that a pipeline has read to the cache that evicts."""
        kept, recent = self._kept("results"), self._recent()

        async def move(names: list[str]) -> None:
            with contextlib.suppress(TooLarge):  # The others are stored, and it would evict much.
                await recent.set_many(await kept.get_many(names), ttl=self.ttl)
            await kept.delete_many(names)

        for start in range(0, len(task_ids), MOVED_AT_ONCE):
            names = [key(one) for one in task_ids[start : start + MOVED_AT_ONCE]]
            await STORING.call_async(partial(move, names))

    def _recent(self) -> AsyncCache:
        return self._site.async_result_cache("taskiq.results")

    def _reader(self) -> AsyncCache:
        """As `_recent`, but without its settings, because only a write creates the cache."""
        return self._site.async_cache(f"taskiq.results{RESULTS_SUFFIX}")

    def _kept(self, kind: str) -> AsyncCache:
        return self._site.async_cache(f"taskiq.{kind}")

    async def _read(self, kind: str, task_id: str) -> bytes | None:
        async def read() -> bytes | None:
            earlier = await AsyncEarlierResults(self._kept(kind)).get(key(task_id))
            return earlier or await self._reader().get(_name_of(kind, task_id))

        return await Patience(in_worker()).call_async(read)

    async def _write(
        self, kind: str, task_id: str, value: BaseModel, *, is_needed: bool = False
    ) -> None:
        data = self.serializer.dumpb(value.model_dump(mode="json"))

        async def write() -> None:
            if is_needed:
                await self._kept(kind).set(key(task_id), data, ttl=self.ttl)
            else:
                await self._recent().set(_name_of(kind, task_id), data, ttl=self.ttl)
                await AsyncEarlierResults(self._kept(kind)).supersede(key(task_id))

        await (STORING if in_worker() else Patience()).call_async(write)


def _name_of(kind: str, task_id: str) -> str:
    """Progress shares the results' cache, which would otherwise take twice the memory."""
    return key(task_id) if kind == "results" else key(kind, task_id)


class CoterieScheduleSource(ScheduleSource):
    """Keeps schedules that programs add and delete. Sources with different `name`s are separate."""

    def __init__(self, url: str = "coterie://", *, name: str = "schedules") -> None:
        self.name = name
        self._site = Site(url)

    async def shutdown(self) -> None:
        await self._site.close_async_client()

    def _cache(self) -> AsyncCache:
        return self._site.async_cache(f"taskiq.{self.name}")

    async def add_schedule(self, schedule: ScheduledTask) -> None:
        cache, data = self._cache(), schedule.model_dump_json().encode()
        await Patience(in_worker()).call_async(lambda: cache.set(key(schedule.schedule_id), data))

    async def delete_schedule(self, schedule_id: str) -> None:
        await self._cache().delete(key(schedule_id))

    async def get_schedules(self) -> list[ScheduledTask]:
        """Waits out an outage. After an error, the scheduler would drop these for a minute."""
        schedules = []
        for name, data in (await WORKER.call_async(self._read_all)).items():
            try:
                schedules.append(ScheduledTask.model_validate_json(data))
            except ValueError:
                logger.exception("Skipping the schedule %s, which cannot be decoded", name)
        return schedules

    async def _read_all(self) -> dict[str, bytes]:
        cache = self._cache()
        return await cache.get_many([name async for name in cache])

    async def post_send(self, task: ScheduledTask) -> None:
        if task.time is not None and task.cron is None and task.interval is None:
            await WORKER.call_async(lambda: self.delete_schedule(task.schedule_id))
