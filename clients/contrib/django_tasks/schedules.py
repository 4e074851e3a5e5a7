"""Makes the queues' schedules equal to the option `SCHEDULES` of the workers that run.

The cluster puts the runs, so they need no process. But if each worker declared its own settings at
its start, the two releases of a rolling deploy would undo each other's changes. So a key in a cache
says which *version* of a schedule is in force. Workers with that version renew the key. Once the
last has stopped, the key expires, and the others declare their version or delete the schedule.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from django.conf import settings  # type: ignore[import-untyped]
from django.utils.module_loading import import_string  # type: ignore[import-untyped]

from ...cache.keys import key
from ...queues import cron_text
from ...queues.message import Message
from ...queues.schedules import zone_name
from ...queues.views import PeekedMessage
from .._shared.site import Site
from .._shared.workers.jobs import describe
from . import ids
from .records import Record, time_text

RENEW_S, VERSION_TTL_S = 10.0, 30.0
RUN_HEADER, VERSION_HEADER = "coterie-schedule", "django-schedule-version"
TIMES = ("cron", "every", "timezone")
OPTIONS = ("queue_name", "priority", "group")
KEYS = ("task", "args", "kwargs", *TIMES, *OPTIONS)


class Periodic(NamedTuple):
    """An entry of `SCHEDULES`. Its record has no times, and its id is the schedule's version."""

    record: Record
    times: dict[str, Any]

    @classmethod
    def parse(cls, backend: str, entry: Mapping[str, Any]) -> Periodic:
        if unknown := entry.keys() - KEYS:
            raise ValueError(f"unknown key {min(unknown)!r}; use {', '.join(KEYS)}")
        if "task" not in entry or ("cron" in entry) == ("every" in entry):
            raise ValueError("it needs 'task', and either 'cron' or 'every'")
        times = {name: entry[name] for name in TIMES if name in entry}
        if "cron" in entry:
            given = zone_name(entry.get("timezone"))
            _, zone = cron_text.read(entry["cron"], given, settings.TIME_ZONE)
            times.setdefault("timezone", zone)
        elif "timezone" in entry:
            raise ValueError("an interval has no time zone; remove it, or use 'cron'")
        options = {name: entry[name] for name in OPTIONS if name in entry}
        task = import_string(entry["task"]).using(backend=backend, **options)
        record = Record.of(task, entry.get("args", ()), entry.get("kwargs", {}), "", backend)
        record.id = ids.digest(f"{record.encode()!r}{times!r}", 32)
        return cls(record, times)


def as_run(record: Record, message: Message | PeekedMessage) -> None:
    """Give the record of a schedule's message the id and the time of this run."""
    if "enqueued_at" not in record.times and (name := message.headers.get(RUN_HEADER)):
        record.id = ids.id_of_run(record.queue_name, name, message.enqueued_at)
        record.times["enqueued_at"] = time_text(message.enqueued_at)


class Schedules:
    """The periodic tasks of one backend. Raises ValueError for a bad entry."""

    def __init__(self, backend: str, entries: Mapping[str, Mapping[str, Any]]) -> None:
        self._prefix = f"{backend}:"
        self._own: dict[str, Periodic] = {}
        for name, entry in entries.items():
            try:
                self._own[f"{self._prefix}{name}"] = Periodic.parse(backend, entry)
            except Exception as error:
                raise ValueError(f"SCHEDULES[{name!r}]: {describe(error)}") from error

    @property
    def queue_names(self) -> set[str]:
        return {one.record.queue_name for one in self._own.values()}

    def apply(self, site: Site, queue_name: str) -> None:
        """Renew, declare and delete the schedules of one queue. Call it every `RENEW_S`."""
        queue = site.queue(queue_name)
        own = {name: one for name, one in self._own.items() if one.record.queue_name == queue_name}
        # A worker takes the key before it declares, so the keys must be read after the schedules.
        stored = {
            one.name: one.headers[VERSION_HEADER]
            for one in queue.schedules()
            if one.name.startswith(self._prefix) and VERSION_HEADER in one.headers
        }
        in_force = _renew(site, own, {*stored, *own})
        for name in stored.keys() - own.keys():
            if in_force.get(name) != stored[name]:
                queue.unschedule(name)
        for name, (record, times) in own.items():
            if in_force.get(name) == record.id != stored.get(name):
                queue.schedule(
                    name,
                    record.encode(),
                    priority=record.priority,
                    group=record.group or None,
                    headers={VERSION_HEADER: record.id},
                    **times,
                )


def _renew(site: Site, own: Mapping[str, Periodic], names: Collection[str]) -> dict[str, str]:
    """Take the free keys of `own` and renew its others. Return the versions in force, by name."""
    if not names:
        return {}
    cache = site.cache("tasks.schedules")
    found = cache.get_many(map(key, names))
    in_force = {name: found[key(name)].decode() for name in names if key(name) in found}
    renewed = {}
    for name, (record, _) in own.items():
        if in_force.get(name) == record.id:
            renewed[key(name)] = record.id.encode()
        elif name not in in_force and cache.add(key(name), record.id.encode(), ttl=VERSION_TTL_S):
            in_force[name] = record.id
    cache.set_many(renewed, ttl=VERSION_TTL_S)
    return in_force
