"""A broker, a result backend and a rate-limiter backend for Dramatiq."""

from .backends import CoterieRateLimiterBackend, CoterieResultBackend
from .broker import CoterieBroker

__all__ = ["CoterieBroker", "CoterieRateLimiterBackend", "CoterieResultBackend"]
