"""Changes a queue's settings at cluster version 9, which has no `ConfigureSettings`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...clients.queues.queue import AsyncQueue
from ...clients.queues.requests import field_of, settings_of
from ...protocols.queue.messages import Configure, Declared, QueueSettings
from ...protocols.queue.settings import all_values, values_of, with_values


def can_replace(keywords: Mapping[str, Any]) -> bool:
    """Whether cluster version 9 has all of these settings."""
    return all(field_of(name) in all_values(QueueSettings(), 0) for name in keywords)


async def replace_settings(queue: AsyncQueue, keywords: Mapping[str, Any]) -> None:
    """Compare and set all settings, and try again if another client has changed them."""
    given = settings_of(keywords)
    stored = await queue._create()
    wanted = None
    while stored.settings != wanted:
        wanted, _ = with_values(stored.settings, values_of(given))
        change = Configure(
            queue.name, wanted, before=stored.settings, dead_retention_us=given.dead_retention_us
        )
        stored = await queue._request(change, Declared)
