"""The values that the caches hold before the clients start."""

from __future__ import annotations

from .....clients.sync import Client
from .checks import COUNTERS, DURABLE, SLOTS, VOLATILE, WRITE_BACK, line_key, line_value, slot_key
from .sizes import Sizes


def fill(client: Client, sizes: Sizes) -> None:
    for name in (COUNTERS, DURABLE, WRITE_BACK):
        client.cache(name).set_many({slot_key(slot): b"0" for slot in range(SLOTS)})
    client.cache(DURABLE).set_many(_lines(sizes.near_lines))
    fill_volatile(client, sizes)


def fill_volatile(client: Client, sizes: Sizes) -> None:
    """Nobody may take a turn meanwhile."""
    turns = client.cache(COUNTERS).get_many([slot_key(slot) for slot in range(SLOTS)])
    client.cache(VOLATILE, durable=False).set_many(turns | _lines(sizes.volatile_lines))


def _lines(count: int) -> dict[str, bytes]:
    return {key: line_value(key) for key in map(line_key, range(count))}
