"""The error that ends a failing run."""

from __future__ import annotations


class Violation(AssertionError):
    """An invariant does not hold."""
