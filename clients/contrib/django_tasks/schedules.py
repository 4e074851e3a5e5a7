"""The periodic tasks in the option `SCHEDULES`."""

from __future__ import annotations

from collections.abc import Mapping

from django.conf import settings  # type: ignore[import-untyped]
from django.utils.module_loading import import_string  # type: ignore[import-untyped]

from ...cache.keys import key
from ...queues.message import Message
from ...queues.views import PeekedMessage
from .._shared.workers import schedules
from .._shared.workers.jobs import Put
from .._shared.workers.schedules import OPTIONS, Entry, run_id
from .records import Record, time_text


def as_run(record: Record, message: Message | PeekedMessage) -> None:
    """Give the record of a schedule's message the id and the time of this run."""
    if "enqueued_at" not in record.times and (task_id := run_id(record.queue_name, message)):
        record.id = task_id
        record.times["enqueued_at"] = time_text(message.enqueued_at)


class Schedules(schedules.Schedules):
    """The periodic tasks of one backend. Their records have no id and no times."""

    setting = "SCHEDULES"

    def __init__(self, backend: str, entries: Mapping[str, Entry]) -> None:
        header = "django-schedule-version"
        super().__init__(backend, entries, header, "tasks.schedules", settings.TIME_ZONE)
        self._backend = backend
        self.find_tasks(self._put_of)

    def key_of(self, queue_name: str, name: str) -> str:
        """A name is unique within its backend. Workers of release 0.9 use this key too."""
        return key(name)

    def _put_of(self, entry: Entry) -> tuple[str, Put]:
        options = {name: entry[name] for name in OPTIONS if name in entry}
        task = import_string(entry["task"]).using(backend=self._backend, **options)
        record = Record.of(task, entry.get("args", ()), entry.get("kwargs", {}), "", self._backend)
        put = Put.of(record.encode(), priority=record.priority, group=record.group or None)
        return record.queue_name, put
