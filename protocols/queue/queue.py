"""The rules of one queue: put, lease, settle, expire, redrive and purge.

Puts. A refused row is not stored. Messages dropped to make room are counted; one put drops a
bounded number and is retried if that was not enough.

Leases. A settlement with the wrong token is STALE and changes nothing. An expired lease stays valid
until the message is leased again; a settled one does not. A delivery counts once it has begun, and
a message is dead-lettered as soon as `max_deliveries` have failed.

Every operation does bounded work. Larger jobs are paged, or detach their messages to be freed
later.

Failure texts and dead-letter reasons are replicated state. Rewording one makes replicas of
different versions diverge.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from .garbage import free_all, free_ready
from .leasing import Leasing
from .messages import Counted, Redrive, Standing
from .putting import REMEMBERED_BYTES
from .records import HELD_BYTES, MESSAGE_BYTES, STEP, Batch, Held, size


class Queue(Leasing):
    """Applies the queue's settings to its `MessageStore` and `DedupWindow`."""

    def purge(self) -> tuple[int, Iterator[None]]:
        """Drop ready and delayed messages. Return their count and the steps that free them."""
        return self.length, free_ready(self)

    def delete(self) -> Iterator[None]:
        """Drop everything and return the steps that free it."""
        return chain(free_all(self), self._forget_all())

    def _forget_all(self) -> Iterator[None]:
        self._unwatch()
        while self.remembered:
            for _ in range(min(STEP, len(self.remembered))):
                self._forget_first()
            yield

    def redrive(self, time_us: int, redrive: Redrive) -> Counted:
        """Make dead letters ready again, even if that exceeds `max_length`."""
        if redrive.ids:
            ids = [i for i in dict.fromkeys(redrive.ids[:STEP]) if i in self.dead]
            following = None
        else:
            ids = []
            following = self.dead_order.first_from(redrive.above + 1)
            while following is not None and len(ids) < STEP:
                ids.append(following)
                following = self.dead_order.first_from(following + 1)
        for message in ids:
            held = self.dead[message]
            self.take_dead(held)
            self.put_waiting(Held(held.id, held.row, time_us))
        return Counted(len(ids), following is not None, last=ids[-1] if ids else 0)

    def restore_fresh(self, priority: int, batch: Batch) -> None:
        """A piece of a snapshot."""
        self.fresh.put(priority, batch)
        total = sum(map(size, batch.rows))
        self.bytes += total
        self.shared.bytes += total + len(batch.rows) * MESSAGE_BYTES

    def memory(self) -> int:
        """What this queue should have added to `Shared.bytes`; slow, for checks."""
        places = (self.waiting, self.delayed, self.leased, self.dead)
        held = [held.row for place in places for held in place.values()]
        fresh = [row for _, _, row in self.fresh]
        names = sum(REMEMBERED_BYTES + len(record.dedup_id) for record in self.remembered)
        records = len(fresh) * MESSAGE_BYTES + len(held) * (MESSAGE_BYTES + HELD_BYTES)
        return sum(map(size, fresh)) + sum(map(size, held)) + records + names

    def drained(self) -> bool:
        """Nothing is ready, delayed or leased."""
        return not self.length and not self.leased

    def standing(self, time_us: int, consumers: int = 0) -> Standing:
        oldest = self.oldest()
        return Standing(
            self.name,
            self.settings,
            self.paused,
            ready=self.ready,
            delayed=len(self.delayed),
            leased=len(self.leased),
            dead=len(self.dead),
            bytes=self.bytes,
            oldest_us=max(0, time_us - oldest[1]) if oldest is not None else 0,
            put=self.put_count,
            delivered=self.delivered,
            redelivered=self.redelivered,
            acked=self.acked,
            dropped=self.dropped,
            expired=self.expired,
            duplicates=self.duplicates,
            consumers=consumers,
            held=self.held,
        )
