"""How a plugin takes part in access control, beyond the permissions that its messages declare."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple, TypeAlias

from .plugin import ClientId, Failure, Notification, Plugin

Status: TypeAlias = dict[str, Any]
Readable: TypeAlias = Callable[[str], bool]

Allows: TypeAlias = Callable[[ClientId, str, str], bool]
"""Whether a client's user has a mode ("read" or "write") on a name."""

Deny: TypeAlias = Callable[[type[Any], str], Failure]
"""Logs that a type of request is denied on a name, and returns the failure."""


class AccessPolicy(NamedTuple):
    """A plugin's optional attribute `access_policy`. Only nodes with keys call its functions."""

    kind: str = ""
    """The first word of its rules, if that is not the plugin's name."""
    status: Callable[[Status, Readable], Status] | None = None
    """What a user without the rule `KIND:*:read` sees of `status()`. By default, nothing."""
    trim: Callable[[ClientId, Any, Collection[str], Deny], Notification | None] | None = None
    """What to send in place of a notification with these denied names. By default, nothing."""
    restrict: Mapping[type[Any], Callable[[Any], Any]] = {}
    """Rewrites requests of these types, unless an admin sent them."""
    on_revoked: Callable[[Allows], None] | None = None
    """Called when a user or a rule has been removed."""
    on_enforced: Callable[[], None] | None = None
    """Called before `start`. `Port.publish` reaches every user, so a plugin may avoid it."""


def policy_of(plugin: Plugin) -> AccessPolicy:
    """A plugin's policy, with its `kind` filled in."""
    policy = getattr(plugin, "access_policy", None)
    if not isinstance(policy, AccessPolicy):
        policy = AccessPolicy()
    return policy._replace(kind=policy.kind or plugin.name)


def listing(key: str) -> Callable[[Status, Readable], Status]:
    """For `AccessPolicy.status`: show all but the unreadable names of the dict under `key`."""
    return lambda status, readable: {
        **status,
        key: {name: row for name, row in status[key].items() if readable(name)},
    }
