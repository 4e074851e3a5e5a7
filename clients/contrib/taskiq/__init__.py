"""A broker, a result backend and a schedule source for taskiq."""

from .._shared.workers.unrun import TaskCancelled
from .broker import CoterieBroker
from .stores import CoterieResultBackend, CoterieScheduleSource, ResultIsMissingError

__all__ = [
    "CoterieBroker",
    "CoterieResultBackend",
    "CoterieScheduleSource",
    "ResultIsMissingError",
    "TaskCancelled",
]
