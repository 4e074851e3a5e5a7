"""Counts the round trips of a sync client's call."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from typing import TypeVar
from unittest.mock import patch

import coterie

T = TypeVar("T")

QUIET_S = 0.15


def round_trips(client: coterie.Client, call: Callable[[], T]) -> tuple[T, int]:
    """Withhold all results until the client is quiet, and count how often the call needs them."""
    driver, held, sent, rounds = client._driver, [], [], 0
    resolve, submit = driver._resolve, driver.submit

    def release() -> None:
        results, held[:] = held.copy(), []
        resolve(results)

    async def request_on_loop(one, cancel=False):
        """A thread would otherwise use a connection of its own."""
        return await client._channel.run(lambda: driver.request(one, cancel))

    with (
        ThreadPoolExecutor(1) as pool,
        patch.object(driver, "_resolve", held.extend),
        patch.object(driver, "submit", lambda one: (sent.append(one), submit(one))),
        patch.object(client._channel, "request", request_on_loop),
    ):
        running, seen = pool.submit(call), 0
        while not wait([running], QUIET_S).done:
            if held and seen == len(sent) and all(one.completed for one in sent):
                rounds += 1
                driver.loop.call_soon_threadsafe(release)
            seen = len(sent)
    driver.loop.call_soon_threadsafe(release)
    return running.result(), rounds
