# mypy: allow-untyped-calls
"""Moves the tasks that an earlier release queued, which ignored `global_keyprefix`.

Those tasks do not say whose they are, and the unprefixed queue may be in use by another site. So a
message is moved only if all of these hold:

- An earlier release sent it. Later ones add the field `MARK`.
- It was queued before the site first consumed the prefixed queue.
- No consumer is waiting on the unprefixed queue, or holds one of its messages.

The transport option `adopt_unprefixed` lifts the second condition if true, and moves nothing if
false. A message is acknowledged after its copy is stored, so a crash can repeat it.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
from collections.abc import Callable
from typing import Any

from kombu.utils import json

from .....bus.timers import monotonic
from .....protocols.queue.messages import ACK
from ....errors import Empty, Full
from ....queues.message import Message
from ....queues.requests import make_row
from ....queues.views import PeekedMessage
from ..broker.delivery import Settlements
from ..cluster import Cluster, stored_name

logger = logging.getLogger("coterie.celery")

MARK = "honours_keyprefix"
BATCH = 100
WAITING = ("ready", "delayed", "leased")


def _is_from_earlier_release(message: Message | PeekedMessage) -> bool:
    try:
        payload = json.loads(message.body)
    except ValueError:
        return False
    return (
        isinstance(payload, dict)
        and {"properties", "headers"} <= set(payload)
        and MARK not in payload
    )


class Adoption:
    """Moves messages from one unprefixed queue to the same queue of a prefixed site."""

    def __init__(
        self, site: Cluster, queue: str, put: Callable[[Any], None], *, later_too: bool
    ) -> None:
        self._source = site.unprefixed.queue(queue)
        self._put = put
        self._site = site
        self._queue = queue
        self._last_id = math.inf if later_too else self._read_last_id()
        self.has_waiting = True

    def start(self, mover: Mover) -> None:
        """Keep moving in the background, since a task with an ETA can be taken only when due."""
        if self._source.stats()["put"]:
            mover.add(self)

    def try_batch(self) -> bool:
        try:
            return self.move_batch()
        except Exception as error:  # A malformed message must not end the thread of all queues.
            logger.warning("Could not move tasks from %r: %s", self._source.name, error)
            return False

    def move_batch(self) -> bool:
        """Return whether any message was moved."""
        if self._last_id is None:
            self._last_id = self._read_last_id()
        stats = self._source.stats()
        self.has_waiting = any(stats[state] for state in WAITING)
        # Not `consumers`, which can include this client, for its previous batch.
        if not stats["ready"] or stats["idle"] or stats["leased"]:
            return False
        if not any(map(self._may_move, self._source.peek(BATCH))):
            return False
        settlements = Settlements(self._site.breaker)
        with contextlib.closing(self._source.messages(auto_extend=True)) as messages:
            try:
                batch = messages.get_many(BATCH, timeout=1)
            except Empty:
                return False
            movable = list(filter(self._may_move, batch))
            try:
                for message in movable:
                    self._put(json.loads(message.body))
                    settlements.add(message, ACK)
                    batch.remove(message)
            finally:
                settlements.release(batch)
                settlements.wait()
        return bool(movable)

    def _may_move(self, message: Message | PeekedMessage) -> bool:
        is_in_time = self._last_id is None or int(message.id) <= self._last_id
        return is_in_time and _is_from_earlier_release(message)

    def _read_last_id(self) -> int | None:
        """Return an id above those of all messages that were queued before the first call, or None
        while the queue is full, and so takes no later ones."""
        cache = self._site.cache("topology")
        key = stored_name(f"adopted/{self._queue}")
        if key not in cache:
            stats = self._source.stats()
            last_id = "0"
            if any(stats[state] for state in (*WAITING, "dead")):
                try:
                    last_id = self._next_id()
                except Full:
                    return None
            cache.add(key, last_id.encode())
        return int(cache[key])

    def _next_id(self) -> str:
        """Ids rise, so they order messages without a clock. This one expires before it is due."""
        return self._source._put_row(make_row(b"", delay=3600, ttl=0.001), block=False)


class Mover:
    """Runs a channel's adoptions on one thread, which ends with the last of them.

    Each turn serves those whose queues hold messages, and one of the others, so idle queues add no
    requests.
    """

    def __init__(self, lease_s: float) -> None:
        self._lease_s = lease_s
        self._served_at: dict[Adoption, float] = {}
        self._changed = threading.Condition()
        self._is_running = False

    def add(self, adoption: Adoption) -> None:
        with self._changed:
            self._served_at[adoption] = -math.inf
            if not self._is_running:
                self._is_running = True
                threading.Thread(target=self._run, name="coterie-unprefixed", daemon=True).start()

    def remove(self, adoption: Adoption) -> None:
        with self._changed:
            self._served_at.pop(adoption, None)
            if not self._served_at:
                self._changed.notify()

    def _run(self) -> None:
        while (due := self._take_due()) is not None:
            moved = [one.try_batch() for one in due if one in self._served_at]
            if not any(moved):
                with self._changed:
                    self._changed.wait_for(lambda: not self._served_at, self._lease_s / 10)

    def _take_due(self) -> list[Adoption] | None:
        with self._changed:
            if not self._served_at:
                self._is_running = False
                return None
            now, due = monotonic(), []
            oldest = min(self._served_at, key=self._served_at.__getitem__)
            for one, served_at in self._served_at.items():
                if one.has_waiting or (one is oldest and served_at + self._lease_s <= now):
                    due.append(one)
            self._served_at |= dict.fromkeys(due, now)
            return due
