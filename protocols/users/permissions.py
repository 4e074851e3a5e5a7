"""The permission that each message of a plugin needs: the declared one, or the default."""

from __future__ import annotations

from typing import Any

from ..access import policy_of
from ..hooks import PluginHooks, hook
from ..plugin import Operation, Plugin, Query
from ..traits import ADMIN, PERMISSIONS, Permission, reads, writes
from .rules import CACHE


def permissions_of(plugin: Plugin) -> dict[type[Any], Permission]:
    """By default, queries need read and operations write, on the names that the plugin's optional
    method `resources(request)` returns."""
    resources = hook(plugin, PluginHooks.resources)
    kind = policy_of(plugin).kind

    def names(request: Any) -> tuple[str, ...] | None:
        found = resources(request)
        return (found,) if isinstance(found, str) else tuple(found or ()) or None

    permissions = {}
    for message in plugin.messages:
        needed = PERMISSIONS.get(message)
        if needed is None and issubclass(message, Operation | Query):
            needed = reads(names) if issubclass(message, Query) else writes(names)
        if needed is not None and needed.kind is None:
            # Rules for caches have never covered a third party's plugin of that name.
            needed = ADMIN if plugin.name == kind == CACHE else needed._replace(kind=kind)
        if needed is not None:
            permissions[message] = needed
    return permissions
