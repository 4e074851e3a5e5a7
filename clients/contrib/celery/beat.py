# mypy: disable-error-code="import-untyped"
"""A beat scheduler that runs on several hosts, of which the elected one sends tasks."""

from __future__ import annotations

import contextlib
import logging
from datetime import datetime
from typing import Any

from celery import beat

from ...errors import CoterieError, LockLost, SessionExpired, Timeout
from ...runtime.grant import Grant
from .cluster import TRANSIENT_ERRORS, cluster_at

logger = logging.getLogger("coterie.celery")

CAMPAIGN_S = 5.0
RETRY_S = 1.0


class Scheduler(beat.Scheduler):  # type: ignore[misc]
    """Runs `beat_schedule`, and keeps each entry's last run in the cluster for the next leader."""

    def __init__(self, app: Any, *args: Any, **options: Any) -> None:
        url = app.conf.get("beat_coterie_url") or app.conf.broker_write_url or ""
        cluster = cluster_at(url if isinstance(url, str) else ";".join(url))
        self._election = cluster.client.election(f"{cluster.prefix}celery.beat")
        self._runs = cluster.cache("beat", codec="json")
        self._grant: Grant | None = None
        self._loaded = False
        super().__init__(app, *args, **options)

    def tick(self, *args: Any, **options: Any) -> Any:
        try:
            if self._grant is None or self._grant.lost:
                self._loaded = False
                self._grant = self._election.campaign(timeout=CAMPAIGN_S)
                logger.info("beat: Elected; this scheduler is now active.")
            if not self._loaded:
                self._load()
            return min(super().tick(*args, **options), CAMPAIGN_S)
        except Timeout:
            return 0
        except (*TRANSIENT_ERRORS, LockLost, SessionExpired) as error:
            logger.warning("beat: Will retry: %s", error)
            self._loaded = False
            return RETRY_S

    def reserve(self, entry: Any) -> Any:
        """Record a run before it is sent, so that no later leader repeats it."""
        entry = super().reserve(entry)
        self._runs[entry.name] = _last_run(entry)
        if self._grant is not None:
            self._grant.ensure_held()
        return entry

    def close(self) -> None:
        grant, self._grant = self._grant, None
        if grant is not None:
            with contextlib.suppress(CoterieError):
                self._election.resign()
        super().close()

    def _load(self) -> None:
        for name, entry in self.schedule.items():
            at, entry.total_run_count = self._runs.setdefault(name, _last_run(entry))
            entry.last_run_at = datetime.fromisoformat(at).astimezone(self.app.timezone)
        self._heap = None
        self._loaded = True


def _last_run(entry: Any) -> tuple[str, int]:
    return entry.last_run_at.isoformat(), entry.total_run_count
