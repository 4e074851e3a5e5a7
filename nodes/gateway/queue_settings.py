"""Changes a queue's settings at cluster version 9, which has no `ConfigureSettings`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...clients.queues.queue import AsyncQueue
from ...clients.queues.requests import settings_of
from ...protocols.queue.messages import Configure, Declared
from ...protocols.queue.settings import values_of, with_values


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
