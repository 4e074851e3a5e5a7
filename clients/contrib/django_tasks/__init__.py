"""A backend for `django.tasks`, and an app with the command `coterie_worker`."""

from .backend import CoterieBackend
from .snooze import Snooze

__all__ = ["CoterieBackend", "Snooze"]
