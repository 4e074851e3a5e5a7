# mypy: disable-error-code="import-untyped"
"""Celery on coterie. Importing this package registers `coterie://` broker and backend URLs."""

from celery.app.backends import BACKEND_ALIASES
from celery.signals import worker_init
from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES["coterie"] = f"{__name__}.transport:Transport"
BACKEND_ALIASES["coterie"] = f"{__name__}.backend:Backend"


def _enable_worker_sync(**_: object) -> None:
    """Celery shares revoked tasks and clocks between workers only on transports that it lists."""
    from celery.worker.consumer import Gossip, Mingle

    Gossip.compatible_transports.add("coterie")
    Mingle.compatible_transports.add("coterie")


worker_init.connect(_enable_worker_sync)
