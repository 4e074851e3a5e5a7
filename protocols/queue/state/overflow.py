"""Makes room for one put, within the queue's `max_length` and `max_bytes`.

Messages dropped to make room are counted. One put drops a bounded number, and is retried if that
was not enough.
"""

from __future__ import annotations

from ...errors import Code
from ...migration import rules
from ...plugin import Failure, Moment
from ..messages import BLOCK, DROP_OLDEST, DROPPING, Put
from .files import BLOCK_ROWS
from .fresh import UNLIMITED
from .queue import TOO_LARGE, Queue

REPEAT = Failure(Code.FULL, "many old messages have to go first; put it again", (DROPPING,))
_PROMISED = Failure(Code.FULL, "the queue's room goes to producers that have waited longer")


class Overflow:
    __slots__ = ("_moment", "_put", "_queue", "drops_left")

    def __init__(self, queue: Queue, moment: Moment, put: Put, drops: int) -> None:
        self._queue = queue
        self._moment = moment
        self._put = put
        self.drops_left = drops

    def refusal(self, count: int, total: int) -> Failure | None:
        """Explain why the put may not add `count` messages of `total` bytes, or return None."""
        queue, put = self._queue, self._put
        settings, store = queue.settings, queue.store
        if refused := queue.refusal(count, total):
            return refused
        if not (put.leaves or put.leaves_bytes) or settings.on_full != BLOCK:
            return None
        is_long = count > 0 and 0 < settings.max_length < store.length + count + put.leaves
        is_big = total > 0 and 0 < settings.max_bytes < store.bytes + total + put.leaves_bytes
        return _PROMISED if is_long or is_big else None

    def fits_after_dropping(self, count: int, total: int) -> bool:
        settings, store = self._queue.settings, self._queue.store
        long = settings.max_length and store.pinned + count > settings.max_length
        return not long and not (0 < settings.max_bytes < store.pinned_bytes + total)

    def make_room(self, count: int, total: int, *, ready: bool = False) -> Failure | None:
        """Drop old messages if the settings allow it (only ready ones with `ready`). Return a
        failure if there is still no room."""
        queue, moment = self._queue, self._moment
        while True:
            refused = self.refusal(count, total)
            if refused is None or refused is TOO_LARGE:
                return refused
            if queue.settings.on_full != DROP_OLDEST:
                queue.refused = (moment.real_time_us, count, total)
                return refused
            is_checked = moment.supports(rules.CHECKED_DROP_OLDEST)
            if is_checked and not self.fits_after_dropping(count, total):
                return refused
            if not self.drops_left:
                return REPEAT
            dropped = self._drop_ready(count, total)
            if not dropped and not ready:
                dropped = int(queue.store.drop_delayed())
            if not dropped:
                return refused
            self.drops_left -= dropped
            queue.dropped += dropped
            queue.outcomes.dropped.add(moment.real_time_us, dropped)

    def _drop_ready(self, count: int, total: int) -> int:
        """Drop up to a block of the ready messages that are in the way, and return how many."""
        settings, store = self._queue.settings, self._queue.store
        most = min(self.drops_left, BLOCK_ROWS)
        excess = store.length + count - settings.max_length
        if settings.max_length and excess > 0:
            return store.drop_oldest_ready(min(most, excess), UNLIMITED)
        return store.drop_oldest_ready(most, store.bytes + total - settings.max_bytes)
