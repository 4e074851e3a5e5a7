"""Warns if a program gives queue settings that differ from the stored ones, which stay in force.

The response to `Declare` has the stored settings, so the usual case costs no request.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ....protocols.queue.messages import Declared, GetStats, QueueSettings, QueueStatsList
from ..core import Call
from .records import FullSettings, QueueRequest, QueueState, settings_dict
from .registry import QueueRegistry

CHECKED_MAX = 8
"""How many different sets of settings are checked for one queue."""


def is_unchecked(queue: QueueState, wanted: QueueSettings) -> bool:
    """Whether a request with these settings must pass through `SettingsCheck`. For any thread."""
    if type(wanted) is not FullSettings or not wanted.given:
        return False
    return wanted not in queue.checked_settings and len(queue.checked_settings) < CHECKED_MAX


class SettingsCheck:
    """Checks each set of given settings once per queue."""

    def __init__(self, registry: QueueRegistry, warn: Callable[[str], None]) -> None:
        self._registry = registry
        self._warn = warn
        registry.on_declared = self._on_declared

    def on_request(self, request: QueueRequest, now: float) -> None:
        wanted = request.defaults
        queue = request.queue
        queue.last_defaults = wanted
        if not is_unchecked(queue, wanted):
            return
        assert isinstance(wanted, FullSettings)
        queue.checked_settings.append(wanted)
        # `Declared` lacks the retention, and settings that were reported earlier may be outdated.
        if "dead_retention" in wanted.given:
            self._read_and_compare(queue, wanted, now)
        elif queue.declaring or not queue.declared:
            queue.unchecked_settings.append(wanted)
        elif queue.settings is None or _differences(wanted, settings_dict(queue.settings)):
            self._read_and_compare(queue, wanted, now)

    def _on_declared(self, queue: QueueState, declared: Declared) -> None:
        for wanted in queue.unchecked_settings:
            self._compare(queue, wanted, settings_dict(declared.settings))
        queue.unchecked_settings.clear()

    def _read_and_compare(self, queue: QueueState, wanted: FullSettings, now: float) -> None:
        def on_stats(call: Call) -> None:
            if type(call.result) is QueueStatsList and call.result.queues:
                stats = call.result.queues[0]
                self._compare(queue, wanted, settings_dict(stats.settings, stats.dead_retention_us))

        self._registry.send(queue, GetStats(queue.name, exact=True), on_stats, now)

    def _compare(self, queue: QueueState, wanted: FullSettings, stored: dict[str, Any]) -> None:
        if differences := _differences(wanted, stored):
            ignored = _as_arguments(differences)
            in_force = _as_arguments({name: stored[name] for name in differences})
            self._warn(
                f"the queue {queue.name!r} exists with {in_force}, so it ignores {ignored}; "
                f"call configure({ignored}) to change it for all clients"
            )


def _differences(wanted: FullSettings, stored: dict[str, Any]) -> dict[str, Any]:
    values = settings_dict(wanted, wanted.dead_retention_us)
    return {name: values[name] for name in wanted.given if values[name] != stored[name]}


def _as_arguments(settings: dict[str, Any]) -> str:
    return ", ".join(f"{name}={value!r}" for name, value in settings.items())
