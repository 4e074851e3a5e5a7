"""Clients sent this up to release 0.8. As an `Internal`, it is applied but never accepted."""

from __future__ import annotations

from ...plugin import Internal


class GrantRules(Internal, frozen=True, tag=1):
    """Add rules to a user."""

    name: str
    id: int
    rules: tuple[str, ...]
