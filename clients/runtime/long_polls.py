"""Long polls, for the watchers of locks and batches, and the observers of elections."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from ...bus import timers
from ...protocols.plugin import Message, Query
from ..core.core import Call
from ..core.policy import KEEPALIVE_S, LINGER_US
from ..errors import expect
from .channel import Channel

T = TypeVar("T", bound=Message)


async def long_poll(
    channel: Channel,
    plugin: str,
    query: Query,
    kind: type[T],
    is_new: Callable[[T], bool],
    key: str | None = None,
) -> T:
    """Return the result of a query that the leader holds for up to `LINGER_US`.

    A leader with too many polls responds at once. So a result that is not new takes at least
    `KEEPALIVE_S`, and the caller may ask again without a pause.
    """
    asked_at = channel.driver.now()
    call = Call(plugin, query, key=key, waits=True, linger_s=LINGER_US / 1e6)
    result = expect(await channel.request(call), kind)
    pause_s = asked_at + KEEPALIVE_S - channel.driver.now()
    if pause_s > 0 and not is_new(result):
        await channel.run(lambda: timers.sleep(pause_s))
    return result
