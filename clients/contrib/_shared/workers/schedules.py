"""Makes the queues' schedules equal to those in the settings of the workers that run.

The cluster puts the runs, so they need no process. But if each worker declared its own settings at
its start, the two releases of a rolling deploy would undo each other's changes. So a key in a cache
says which *version* of a schedule is in force. Workers with that version renew the key. Once the
last has stopped, the key expires, and the others declare their version or delete the schedule.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from hashlib import blake2b
from typing import Any, NamedTuple, TypeAlias

from .....protocols.queue.messages import SCHEDULE_HEADER
from ....cache.cache import Cache
from ....cache.keys import key
from ....queues import cron_text
from ....queues.message import Message
from ....queues.requests import make_row
from ....queues.schedules import schedule_row, zone_name
from ....queues.tasks.django_ids import id_of_run
from ....queues.views import PeekedMessage
from ..site import Site
from .jobs import Put, describe

RENEW_S, VERSION_TTL_S = 10.0, 30.0
TIMES = ("cron", "every", "timezone")
OPTIONS = ("queue_name", "priority", "group")
KEYS = ("task", "args", "kwargs", *TIMES, *OPTIONS)

Entry: TypeAlias = Mapping[str, Any]


class Periodic(NamedTuple):
    """What each run of a schedule puts, and when."""

    queue_name: str
    put: Put
    times: dict[str, Any]

    @property
    def version(self) -> str:
        fields = self.queue_name, self.put.body, self.put.priority, self.put.group, self.times
        return blake2b(ascii(fields).encode(), digest_size=16).hexdigest()


def run_id(queue_name: str, message: Message | PeekedMessage) -> str | None:
    """Return the task id of a schedule's run, or None for any other message.

    All runs have one body, so the id comes from the run's time. It is the same in each delivery.
    """
    name = message.headers.get(SCHEDULE_HEADER)
    return id_of_run(queue_name, name, message.enqueued_at) if name else None


class Schedules:
    """The periodic tasks of one application. Raises ValueError for a bad entry.

    `owner` begins their names in the cluster. `cache` names the cache of the versions in force.
    """

    setting = "schedules"

    def __init__(
        self, owner: str, entries: Mapping[str, Entry], header: str, cache: str, zone: str = "UTC"
    ) -> None:
        if not isinstance(entries, Mapping):
            raise TypeError(f"{self.setting} must be a dict, with a name for each periodic task")
        self._prefix = f"{owner}:"
        self._header = header
        self._cache = cache
        self._entries: dict[str, tuple[Entry, dict[str, Any]]] = {}
        self._own: dict[str, Periodic] = {}
        for name, entry in entries.items():
            with self._naming(name):
                self._entries[name] = entry, _times_of(entry, zone)

    def find_tasks(self, put_of: Callable[[Entry], tuple[str, Put]]) -> None:
        """Make each entry's message. `put_of` returns it after the name of its queue."""
        for name, (entry, times) in self._entries.items():
            with self._naming(name):
                queue_name, put = put_of(entry)
                row = make_row(put.body, priority=put.priority, group=put.group)
                schedule_row(f"{self._prefix}{name}", row, *map(times.get, TIMES))  # It checks.
                self._own[f"{self._prefix}{name}"] = Periodic(queue_name, put, times)

    @property
    def queue_names(self) -> set[str]:
        return {one.queue_name for one in self._own.values()}

    def apply(self, site: Site, queue_name: str) -> None:
        """Renew, declare and delete the schedules of one queue. Call it every `RENEW_S`."""
        queue = site.queue(queue_name)
        own = {name: one for name, one in self._own.items() if one.queue_name == queue_name}
        # A worker takes the key before it declares, so the keys must be read after the schedules.
        stored = {
            one.name: one.headers[self._header]
            for one in queue.schedules()
            if one.name.startswith(self._prefix) and self._header in one.headers
        }
        if not (stored or own):
            return
        keys = {name: self.key_of(queue_name, name) for name in {*stored, *own}}
        in_force = _renew(site.cache(self._cache), own, keys)
        for name in stored.keys() - own.keys():
            if in_force.get(name) != stored[name]:
                queue.unschedule(name)
        for name, one in own.items():
            if in_force.get(name) == one.version != stored.get(name):
                queue.schedule(
                    name,
                    one.put.body,
                    priority=one.put.priority,
                    group=one.put.group,
                    headers={self._header: one.version},
                    **one.times,
                )

    def key_of(self, queue_name: str, name: str) -> str:
        """Two applications with queues of their own may give a schedule the same name."""
        return key(queue_name, name)

    @contextlib.contextmanager
    def _naming(self, name: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            raise ValueError(f"{self.setting}[{name!r}]: {describe(error)}") from error


def _times_of(entry: Entry, default_zone: str) -> dict[str, Any]:
    if unknown := entry.keys() - KEYS:
        raise ValueError(f"unknown key {min(unknown)!r}; use {', '.join(KEYS)}")
    if "task" not in entry or ("cron" in entry) == ("every" in entry):
        raise ValueError("it needs 'task', and either 'cron' or 'every'")
    if not isinstance(entry.get("args", ()), list | tuple):
        raise TypeError(f"args must be a list, not {entry['args']!r:.100}")
    times = {name: entry[name] for name in TIMES if name in entry}
    if "cron" in entry:
        _, zone = cron_text.read(entry["cron"], zone_name(entry.get("timezone")), default_zone)
        times.setdefault("timezone", zone)
    elif "timezone" in entry:
        raise ValueError("an interval has no time zone; remove it, or use 'cron'")
    return times


def _renew(cache: Cache, own: Mapping[str, Periodic], keys: Mapping[str, str]) -> dict[str, str]:
    """Take the free keys of `own` and renew its others. Return the versions in force, by name."""
    found = cache.get_many(keys.values())
    in_force = {name: found[keys[name]].decode() for name in keys if keys[name] in found}
    renewed = {}
    for name, one in own.items():
        version = one.version
        if in_force.get(name) == version:
            renewed[keys[name]] = version.encode()
        elif name not in in_force and cache.add(keys[name], version.encode(), ttl=VERSION_TTL_S):
            in_force[name] = version
    cache.set_many(renewed, ttl=VERSION_TTL_S)
    return in_force
