"""Tells from a stack which plugin's code runs, so that no call has to record it."""

from __future__ import annotations

from collections.abc import Iterable
from types import FrameType

from .declared import GuardedFunction
from .guard import Guard
from .hosted_machine import HostedMachine
from .instance import Instance


def plugin_that_runs(frames: Iterable[FrameType]) -> str | None:
    """Return the plugin of the first frame that belongs to one of the callers of plugins' code."""
    for frame in frames:
        caller = frame.f_locals.get("self")
        # `isinstance` could run the plugin's code, through `__class__`.
        if type(caller) in (Guard, GuardedFunction, HostedMachine, Instance):
            return str(getattr(caller, "name", "")) or None
    return None
