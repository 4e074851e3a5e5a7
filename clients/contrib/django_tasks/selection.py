"""The queues that a worker runs."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from .backend import CoterieBackend
from .records import Record

ALL = "*"
PEEKED = 20
"""How many of a queue's next messages are searched for a task."""


class Selection:
    """Raises ValueError for a name that the backend's `QUEUES` lacks, or if nothing is left.

    `scheduled` are the queues of periodic tasks, which get no task until a worker runs them.
    """

    def __init__(
        self,
        backend: CoterieBackend,
        wanted: Collection[str],
        excluded: Collection[str],
        scheduled: Collection[str],
    ) -> None:
        known, listed = set(backend.queues), set(wanted) - {ALL}
        if known and not known.issuperset({*listed, *excluded}):
            raise ValueError(f"a queue must be one of {', '.join(sorted(known))}")
        wants_all = ALL in wanted or not wanted
        if wants_all:
            listed |= known or {"default", *scheduled}
        self.is_open = wants_all and not known
        """Whether tasks may have any queue's name, so that `discover` finds more."""
        self.names = sorted(listed - set(excluded))
        if not (self.names or self.is_open):
            raise ValueError("--exclude-queues leaves no queue to run")
        self._backend = backend
        self._excluded = excluded

    def discover(self) -> None:
        """Add the queues in which a task waits, or which have a schedule that may need deleting.

        The namespace may have other programs' queues.
        """
        if not self.is_open:
            return
        site = self._backend.site
        for found in site.client.queues(site.url.prefix):
            name = found["name"].removeprefix(site.url.prefix)
            is_new = name and name not in self.names and name not in self._excluded
            if is_new and self._has_task(name, found):
                self.names.append(name)

    def _has_task(self, name: str, stats: Mapping[str, Any]) -> bool:
        if not (stats["ready"] or stats["schedules"]):
            return False
        queue = self._backend.site.queue(name)
        bodies = [one.body for one in queue.peek(PEEKED)] if stats["ready"] else []
        bodies += [one.body for one in queue.schedules()] if stats["schedules"] else []
        for body in bodies:
            record = Record.decode_if_task(body)
            # The name differs for a task of a nested namespace, such as `shop.eu` in `shop`.
            if record and record.queue_name == name and record.is_for(self._backend.alias):
                return True
        return False
