"""Reads a worker's ETA tasks, which wait in its queues and not in its memory."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

from ....protocols.queue.messages import PeekedRow
from ...queues.queue import Queue


def delayed_pages(queue: Queue) -> Iterator[tuple[tuple[PeekedRow, ...], int]]:
    """Yield the delayed messages, the latest first, and the queue's number of workers.

    A message may appear twice. There are none below cluster version 6.
    """
    position = sys.maxsize
    while position and (stats := queue._get_stats()) and stats.delayed and stats.idle is not None:
        page = queue._peek_delayed(position)
        position = page.next_delayed
        yield page.messages, stats.consumers


def queues_of(consumer: Any) -> list[Queue]:
    """The queues of a `kombu.Consumer`, if it is connected to coterie."""
    transport = consumer and consumer.channel.connection
    if getattr(transport, "driver_type", None) != "coterie":
        return []
    return [transport.cluster.queue(queue.name) for queue in consumer.queues]
