"""Messages are leased, settled, given back, buried.

The law: a lease is named by its token, and what is said under another token changes nothing
(STALE). A lease that ran out still counts as long as its message was not leased again; one that
was settled does not. A delivery counts once it is begun. Who was delivered `max_deliveries` times
in vain dies in the same moment.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from ..plugin import Moment
from .messages import (
    ACK,
    BEGIN,
    DONE,
    EXTEND,
    NACK,
    PLACES,
    REJECTED,
    RELEASE,
    STALE,
    Lease,
    Settlement,
)
from .putting import Putting
from .records import DEAD_MAX, HELD_BYTES, LEASE_BYTES, LEASED_MAX, STEP, Held, size

REASON_MAX = 1_000
"""Characters of a reason that are kept."""

_MESSAGE = (1 << 64) - 1


class Leasing(Putting):
    """`delivered`, `redelivered`, `acked` and `expired` count since the queue was made."""

    delivered = redelivered = acked = expired = 0
    paused = False

    # --- leases ---------------------------------------------------------------------------------

    @property
    def leases_left(self) -> int:
        """How many more messages may be leased."""
        return LEASED_MAX - len(self.leased)

    def lease(self, moment: Moment, lease: Lease) -> int:
        """Lease messages under consecutive tokens and return how many."""
        count = min(lease.count, STEP, self.leases_left)
        token, due_us = moment.number * PLACES, moment.time_us + self.settings.visibility_us
        given, left = 0, LEASE_BYTES
        while given < count and left > 0 and not self.paused:
            order, fresh = self.order, self.fresh
            limit = count - given
            if order and (not fresh.count or order.first < fresh.first_rank):
                left -= self._lease_one(lease, token + given, due_us)
                given += 1
                continue
            if not fresh.count:
                break
            if order:  # stop before the first record in `order`
                limit = min(limit, order.first - fresh.first_rank)
            taken, total = self._lease_fresh(lease, token + given, due_us, limit, left)
            given += taken
            left -= total
        if lease.begun:
            self.delivered += given
        return given

    def _lease_fresh(
        self, lease: Lease, token: int, due_us: int, limit: int, left: int
    ) -> tuple[int, int]:
        """Lease messages from one batch in bulk. Return their count and size."""
        batch, total = self.fresh.take(limit, left)
        first, at_us, count = batch.first, batch.at_us, len(batch.rows)
        client, consumer, begun = lease.client, lease.consumer, lease.begun
        deliveries = int(begun)
        held = [
            Held(first + n, row, at_us, deliveries, token + n, client, consumer, begun, due_us)
            for n, row in enumerate(batch.rows)
        ]
        ids = range(first, first + count)
        self.leased.update(zip(ids, held, strict=True))
        self.holder(client, consumer).update(zip(range(token, token + count), ids, strict=True))
        self.shared.due.add_all(due_us, ids, self)
        self.shared.bytes += count * HELD_BYTES
        self.bytes -= total
        return count, total

    def _lease_one(self, lease: Lease, token: int, due_us: int) -> int:
        """Lease the first record in `order` and return its size."""
        held = self.waiting[self.order.first & _MESSAGE]
        self.take_waiting(held)
        deliveries, begun = held.deliveries, lease.begun
        if begun and deliveries:
            self.redelivered += 1
        self.put_leased(
            Held(
                held.id,
                held.row,
                held.at_us,
                deliveries + begun,
                token,
                lease.client,
                lease.consumer,
                begun,
                due_us,
            )
        )
        return size(held.row)

    # --- settlements ----------------------------------------------------------------------------

    def settle(self, moment: Moment, rows: Sequence[Settlement]) -> tuple[int, ...]:
        leased, outcomes = self.leased, []
        for row in rows:
            held = leased.get(row.id)
            if held is None or held.token != row.token:
                outcomes.append(self._settle_late(moment, row))
            elif row.verb == ACK:
                self.take_leased(held)
                self._finish(held)
                outcomes.append(DONE)
            else:
                outcomes.append(self._settle(moment, held, row))
        return tuple(outcomes)

    def _settle(self, moment: Moment, held: Held, row: Settlement) -> int:
        """Apply any verb but ACK to a current lease."""
        verb, time_us = row.verb, moment.time_us
        if verb == BEGIN and held.begun:
            return DONE
        self.take_leased(held)
        if verb == NACK:
            self._return(held, time_us, row.argument_us, "refused")
        elif verb == RELEASE:
            self._put_back(_uncounted(held), time_us)
        elif verb == REJECTED:
            self._bury(held, row.reason)
        elif verb == EXTEND:
            self.put_leased(replace(held, due_us=time_us + row.argument_us))
        else:
            self._begin(held, time_us)
        return DONE

    def _settle_late(self, moment: Moment, row: Settlement) -> int:
        """Settle under an expired lease, which is valid until the message is leased again."""
        message, verb, time_us = row.id, row.verb, moment.time_us
        place = next((p for p in (self.waiting, self.delayed, self.dead) if message in p), None)
        if place is None or not row.token or place[message].token != row.token:
            return STALE
        held = place[message]
        lives = place is not self.dead
        if verb in (EXTEND, BEGIN) and not self._may_lease_again(held):
            return STALE
        if not lives and verb not in (ACK, REJECTED):
            return STALE
        take = self.take_waiting if place is self.waiting else self.take_delayed
        (take if lives else self.take_dead)(held)
        if verb == ACK:
            self._finish(held)
        elif verb == NACK:
            self._put_back(_settled(held), time_us, row.argument_us)
        elif verb == RELEASE:
            self._put_back(_uncounted(held), time_us)
        elif verb == REJECTED:
            self._bury(held, row.reason)
        elif verb == EXTEND:
            self.put_leased(replace(held, due_us=time_us + row.argument_us))
        else:
            self._begin(held, time_us)
        return DONE

    def _may_lease_again(self, held: Held) -> bool:
        """Whether an expired lease may resume."""
        return self.leases_left > 0 and held.row.group not in self.flying

    def _begin(self, held: Held, time_us: int) -> None:
        """The application received the message: count it and restart the visibility timeout."""
        due_us = time_us + self.settings.visibility_us
        if held.begun:  # already counted before its lease expired
            self.put_leased(replace(held, due_us=due_us))
            return
        self.delivered += 1
        self.redelivered += held.deliveries > 0
        self.put_leased(replace(held, begun=True, deliveries=held.deliveries + 1, due_us=due_us))

    # --- expiry ---------------------------------------------------------------------------------

    def expire(self, time_us: int, message: int, deadline_us: int) -> bool:
        """Apply a deadline that the leader saw pass. Return False if it no longer holds."""
        if deadline_us > time_us:
            return False
        held = self.leased.get(message)
        if held is not None and held.due_us == deadline_us:
            self.take_leased(held)
            self._return(held, time_us, 0, "its last lease ran out", expired=True)
            return True
        held = self.delayed.get(message)
        if held is not None and held.due_us == deadline_us:
            self.take_delayed(held)
            self._put_back(held, time_us)
            return True
        held = self.waiting.get(message)
        if held is not None and held.row.ttl_us and held.expires_us == deadline_us:
            self.take_waiting(held)
            self._outlive(held)
            return True
        return False

    def recall(self, moment: Moment, client: int, consumer: int, up_to: int, limit: int) -> int:
        """Requeue a consumer's prefetched messages with tokens up to `up_to`."""
        fetched: list[Held] = []
        for token, message in self.holders.get((client, consumer), {}).items():
            held = self.leased[message]
            if token <= up_to and not held.begun and len(fetched) < limit:
                fetched.append(held)
        for held in fetched:
            self.take_leased(held)
            self._put_back(_settled(held), moment.time_us)
        return len(fetched)

    # --- moves ----------------------------------------------------------------------------------

    def _finish(self, held: Held) -> None:
        self.acked += 1
        self.forget(held.row)

    def _outlive(self, held: Held) -> None:
        self.expired += 1
        self.forget(held.row)

    def _return(
        self, held: Held, time_us: int, delay_us: int, why: str, *, expired: bool = False
    ) -> None:
        """After a failed delivery, requeue the message or dead-letter it."""
        if held.begun and held.deliveries >= self.settings.max_deliveries:
            reason = f"delivered {held.deliveries} times; {why}"
            self._bury(held, reason, token=held.token if expired else 0)
        else:
            self._put_back(held if expired else _settled(held), time_us, delay_us)

    def _put_back(self, held: Held, time_us: int, delay_us: int = 0) -> None:
        """Requeue at the original position, now or after a delay, unless the ttl has passed."""
        if delay_us > 0:
            self.put_delayed(replace(held, due_us=time_us + delay_us))
        elif held.row.ttl_us and held.expires_us <= time_us:
            self._outlive(held)
        else:
            self.put_waiting(replace(held, due_us=0))

    def _bury(self, held: Held, reason: str, *, token: int = 0) -> None:
        reason = reason[:REASON_MAX]
        self.put_dead(replace(held, token=token, begun=False, due_us=0, reason=reason))
        if len(self.dead) > DEAD_MAX:
            oldest = self.dead[self.dead_order.first]
            self.take_dead(oldest)
            self.forget(oldest.row)
            self.dropped += 1

    def check(self) -> None:
        super().check()
        assert len(self.leased) <= LEASED_MAX
        assert len(self.dead) <= DEAD_MAX
        for held in self.leased.values():
            assert held.token and held.due_us, held
        for held in self.delayed.values():
            assert held.due_us, held


def _settled(held: Held) -> Held:
    """Clear the lease, so that further use of its token is STALE."""
    return replace(held, token=0, client=0, consumer=0, begun=False)


def _uncounted(held: Held) -> Held:
    return replace(_settled(held), deliveries=held.deliveries - held.begun)
