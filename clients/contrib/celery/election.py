# mypy: disable-error-code="import-untyped"
"""Elects one of a site's beats, and lets only that one send tasks.

A beat sends a run, and then records it. After a crash in between, the next leader sends the run
again, under the same name. So a coterie queue stores its task only once (broker/beat_runs.py).
"""

from __future__ import annotations

import contextlib
import logging
import secrets
from typing import Any, Self

from celery import beat
from kombu.exceptions import OperationalError

from ....protocols.queue.messages import QueueSettings
from ...errors import TRANSIENT_ERRORS, CoterieError, LockLost, SessionExpired, Timeout
from ...locks.grant import Grant
from .broker import beat_runs
from .cluster import cluster_at, stored_name

logger = logging.getLogger("coterie.celery")

CAMPAIGN_S = 5.0
RETRY_S = 1.0
OUTAGE_ERRORS = (*TRANSIENT_ERRORS, OperationalError)
SENDING_S = QueueSettings().dedup_us / 1e6
"""How long the name of an unrecorded run is kept. A queue forgets it after the same time."""


class Candidate(beat.Scheduler):  # type: ignore[misc]
    """A scheduler that ticks only while it leads. A subclass says where the last runs are kept."""

    _grant: Grant | None = None
    _loaded = False
    """Whether it knows the last runs of the leaders before it."""
    _outage: BaseException | None = None

    def __init__(self, app: Any, *args: Any, **options: Any) -> None:
        url = app.conf.get("beat_coterie_url") or app.conf.broker_write_url or ""
        cluster = cluster_at(url if isinstance(url, str) else ";".join(url))
        site = cluster.with_keyprefix(app.conf.broker_transport_options.get("global_keyprefix"))
        self._site = site
        self._election = site.client.election(stored_name("celery.beat", site.prefix))
        super().__init__(app, *args, **options)

    def tick(self, *args: Any, **options: Any) -> Any:
        try:
            if self._grant is None or self._grant.lost:
                self._loaded = False
                self._grant = self._election.campaign(timeout=CAMPAIGN_S)
                logger.info("beat: Elected; this scheduler is now active.")
            if self._is_outdated():
                self._load()
                self._loaded = True
            return min(super().tick(*args, **options), CAMPAIGN_S)
        except Timeout:
            return 0
        except (*OUTAGE_ERRORS, LockLost, SessionExpired) as error:
            logger.warning("beat: Will retry: %s", error)
            self._loaded = False
            return RETRY_S

    def apply_async(self, *args: Any, **options: Any) -> Any:
        try:
            return super().apply_async(*args, **options)
        except beat.SchedulingError as error:  # Celery only logs it, and skips the run.
            if isinstance(error.__context__, OUTAGE_ERRORS):
                self._outage = error.__context__
            raise

    def close(self) -> None:
        try:
            self._close_store()
        finally:
            grant, self._grant, self._loaded = self._grant, None, False
            if grant is not None:
                with contextlib.suppress(CoterieError):
                    self._election.resign()

    def _is_outdated(self) -> bool:
        return not self._loaded

    def _load(self) -> None:
        """Read the last runs."""
        raise NotImplementedError

    def _close_store(self) -> None:
        super().close()

    def _send(self, entry: Any, producer: Any, run: str) -> None:
        """Send a run of this name. Raises if it must be sent again."""
        if self._grant is not None:
            self._grant.ensure_held()
        self._outage = None
        with beat_runs.sending(run):
            super().apply_entry(entry, producer)
        if self._outage is not None:
            raise self._outage


class Elected(Candidate):
    """Lets any beat scheduler run on several hosts, of which the elected one sends tasks.

    The scheduler keeps its own store, which the hosts must share. It is set up anew at each
    election, and synced after each run.

    ```python
    from django_celery_beat.schedulers import DatabaseScheduler

    class Scheduler(Elected, DatabaseScheduler):
        pass
    ```
    """

    _arguments: tuple[tuple[Any, ...], dict[str, Any]]
    _is_set_up = False

    def __new__(cls, *args: Any, **options: Any) -> Self:
        scheduler: Self = super().__new__(cls)
        scheduler._arguments = args, options
        return scheduler

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options | {"lazy": True})  # Only a leader writes to the store.

    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        # The count alone cannot name the run, because a one-off task's count is reset.
        key = stored_name(f"{entry.total_run_count}/{entry.name}")
        sending = self._site.cache("beat.sending")
        sending.add(key, secrets.token_bytes(16), ttl=SENDING_S)
        run = sending.get(key) or secrets.token_bytes(16)
        self._loaded = False  # The entry counts this run already. Keep that out of the store.
        self._send(entry, producer, run.hex())
        self._loaded = True
        self.sync()
        sending.delete(key)

    def sync(self) -> None:
        """Store the last runs, unless another leader may have stored later ones."""
        if self._loaded and self._grant is not None and not self._grant.lost:
            super().sync()

    def _load(self) -> None:
        """Start again, because Celery has no call that makes a scheduler forget what it read."""
        self._close_store()
        kept = {name: vars(self)[name] for name in ("_arguments", "_election", "_grant")}
        self.__dict__.clear()
        args, options = kept["_arguments"]
        type(self).__init__(self, *args, **options)
        self.__dict__.update(kept)
        self.setup_schedule()
        self._is_set_up = True

    def _close_store(self) -> None:
        if self._is_set_up:
            self._is_set_up = False
            super()._close_store()
