"""What a worker does for a queue beside running its jobs."""

from __future__ import annotations

import threading
from collections.abc import Callable

from ....queues.views import PeekedMessage
from ..site import Site
from .cancellations import Cancellations, Cause
from .jobs import describe
from .schedules import RENEW_S, Schedules
from .waiting import in_thread, logger


class Upkeep:
    """Keeps a queue's schedules, and ends its cancelled tasks, from now until `stop`.

    `end` is that of `Cancellations`.
    """

    def __init__(
        self,
        site: Site,
        name: str,
        schedules: Schedules,
        end: Callable[[PeekedMessage, Cause], None],
    ) -> None:
        self._is_stopped = threading.Event()
        self._cancellations = Cancellations(site, name, end)
        self._cancellations.start()
        in_thread(lambda: self._keep_schedules(site, name, schedules))

    def stop(self) -> None:
        """It does not wait."""
        self._is_stopped.set()
        self._cancellations.stop()

    def _keep_schedules(self, site: Site, name: str, schedules: Schedules) -> None:
        while not self._is_stopped.is_set():
            try:
                schedules.apply(site, name)
            except Exception as error:
                if not self._is_stopped.is_set():  # Its client may be closed.
                    logger.error("The schedules of %r were not updated: %s", name, describe(error))
            self._is_stopped.wait(RENEW_S)
