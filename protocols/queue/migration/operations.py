"""Clients sent this up to release 0.8. As an `Internal`, it is applied but never accepted."""

from __future__ import annotations

from ...plugin import Internal


class EndDelays(Internal, frozen=True, tag=46):
    """Make these delayed messages ready now. Returns `Counted`."""

    queue: str
    ids: tuple[int, ...]
