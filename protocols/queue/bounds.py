"""The values that a queue request may have. Clients and nodes both check them."""

from __future__ import annotations

import re

ROWS_MAX = 10_000
BODY_BYTES_MAX = 1 << 20
HEADERS_MAX, HEADER_BYTES_MAX = 64, 16 * 1024
NAME_MAX = 255
"""Characters of a group, a key or a `dedup_id`."""

SCHEDULE_BODY_BYTES_MAX = 64 * 1024
"""A schedule stays in memory."""

EVERY_MIN_US = 100_000

HOUR_US = 3_600_000_000
VISIBILITY_MIN_US, VISIBILITY_MAX_US = 1_000, 12 * HOUR_US
LATER_MAX_US = 366 * 24 * HOUR_US
"""The longest interval, retention or deduplication window."""
DELAY_MAX_US = 100 * LATER_MAX_US
"""The longest delay or ttl."""

COUNT_MAX = 1 << 40
CONSUMER_MAX = (1 << 63) - 1
CREDITS_MAX = 1_000
"""Consumers in one `UpdateCredit`."""

RATE = re.compile(r"([1-9][0-9]{0,8})/([1-9][0-9]{0,4})?([smhd])")


def is_valid_rate(rate: str) -> bool:
    """Whether it reads like "20/s" or "100/15m"."""
    return RATE.fullmatch(rate) is not None


BATCH_PARTS_MAX, BATCH_RANGES_MAX = 1_000_000, 10_000
"""The parts of a named batch, and the puts that store them."""

BATCHES_MAX = 10_000
"""The unfinished batches of a queue. It remembers as many finished ones."""
