"""Waits until a queue's workers have stopped starting the messages that they got before a pause.

Nothing tells a worker of a pause. Instead, it starts only messages that have just arrived. It
returns older ones from its buffer (`core/queues/prefetch.py`), or asks first (`start_check.py`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from ...bus import timers
from ...protocols.queue.messages import QueueStats
from ..core.queues.prefetch import ROUND_TRIP_MAX_S, hold_s
from ..runtime.channel import Channel
from .start_check import FRESH_S

POLL_S = 0.05


async def wait_for_workers(
    channel: Channel, get_stats: Callable[[], Awaitable[QueueStats | None]]
) -> None:
    """Call it once the pause is committed. It does not wait for running jobs to end."""
    all_stale_at = channel.driver.now() + hold_s(ROUND_TRIP_MAX_S)
    while (stats := await get_stats()) and stats.paused and stats.leased:
        is_prefetched = stats.leased > stats.running
        if not is_prefetched or channel.driver.now() >= all_stale_at:
            # A message that counts as running may still be waiting in a framework's worker.
            await channel.run(lambda: timers.sleep(FRESH_S))
            return
        await channel.run(lambda: timers.sleep(POLL_S))
