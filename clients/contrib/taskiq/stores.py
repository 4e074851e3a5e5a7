"""The result backend and the schedule source, on durable caches."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, TypeVar

from pydantic import BaseModel
from taskiq import AsyncResultBackend, ScheduledTask, ScheduleSource, TaskiqResult
from taskiq.abc.serializer import TaskiqSerializer
from taskiq.depends.progress_tracker import TaskProgress
from taskiq.exceptions import ResultGetError
from taskiq.serializers import JSONSerializer

from ...arguments import to_seconds
from ...cache.cache import AsyncCache
from ...cache.keys import key
from ...errors import CoterieError, TooLarge
from .._shared.site import Site
from .._shared.workers.waiting import ROOM_WAIT_S, WORKER, Patience, logger
from .deliveries import current, in_worker

T = TypeVar("T")


class ResultIsMissingError(ResultGetError):
    """The task has not finished, or its result has expired."""

    __template__ = "The task has no result: wait for it with wait_result(), or raise the ttl"


class CoterieResultBackend(AsyncResultBackend[T]):
    """Keeps results and progress for `ttl`, or with None until they are deleted."""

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
            await self._write("results", task_id, result)
        except CoterieError as error:
            if delivery := current.get():
                delivery.on_refused(error)
            if isinstance(error, TooLarge):  # Tell the caller, who would otherwise wait in vain.
                changes = {"is_err": True, "return_value": None, "error": error}
                await self._write("results", task_id, result.model_copy(update=changes))
            raise

    async def is_result_ready(self, task_id: str) -> bool:
        return await self._read("results", task_id) is not None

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

    async def _read(self, kind: str, task_id: str) -> bytes | None:
        cache = self._site.async_cache(f"taskiq.{kind}")
        data: bytes | None = await Patience(in_worker()).call_async(lambda: cache.get(key(task_id)))
        return data

    async def _write(self, kind: str, task_id: str, value: BaseModel) -> None:
        cache = self._site.async_cache(f"taskiq.{kind}")
        data = self.serializer.dumpb(value.model_dump(mode="json"))
        patience = Patience(True, ROOM_WAIT_S) if in_worker() else Patience()
        await patience.call_async(lambda: cache.set(key(task_id), data, ttl=self.ttl))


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
