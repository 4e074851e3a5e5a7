"""Gives an adapter's queues their settings, and keeps its defaults apart from a user's choices."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ...protocols.queue.messages import Declaration
from ..queues.queue import Q
from ..queues.requests import settings_of


def declaration_of(
    passed: Mapping[str, Any],
    defaults: Mapping[str, Any],
    former: Iterable[Mapping[str, Any]] = (),
) -> Declaration:
    """Declare what the user has `passed`, and the adapter's `defaults`.

    Adapters have stored both at cluster version 9. Such a value is not an operator's, so it must
    not count as configured. `former` has further values of that kind.
    """
    own = settings_of(passed), settings_of(defaults)
    return Declaration(*own, former=(*own, *map(settings_of, former)))


def with_settings(queue: Q, declaration: Declaration) -> Q:
    queue._use_settings(declaration)
    return queue
