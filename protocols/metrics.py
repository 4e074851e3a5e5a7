"""The metrics that a plugin derives from its status.

A plugin may define `metrics_of(status)`, which yields them. It runs on another thread, with a copy
of what the caller may see. The default is `numbers(plugin.name, status)`.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping
from typing import Any, NamedTuple


class Metric(NamedTuple):
    name: str
    text: str
    values: Any
    labels: tuple[str, ...]
    is_counter: bool


def gauge(name: str, text: str, values: Any, *labels: str) -> Metric:
    """`coterie_NAME`. `values` is a number, a dict with one label, or keyed by tuples with more.

    None stands for an unknown number, and gives no sample.
    """
    return Metric(name, text, values, labels, False)


def counter(name: str, text: str, values: Any, *labels: str) -> Metric:
    """`coterie_NAME_total`, which only rises. The arguments are those of `gauge`."""
    return Metric(name, text, values, labels, True)


def numbers(
    plugin: str, status: Mapping[str, Any], counters: Container[str] = ()
) -> Iterator[Metric]:
    """`coterie_PLUGIN_KEY` for each number in `status`: a gauge, unless it is in `counters`."""
    for key, value in status.items():
        if isinstance(value, int | float) and not isinstance(value, bool):
            text = f"The {plugin} protocol's {key!r} statistic on this node."
            yield Metric(f"{plugin}_{key}", text, value, (), key in counters)


def described(
    plugin: str, status: Mapping[str, Any], texts: Mapping[str, str], counters: Container[str] = ()
) -> Iterator[Metric]:
    """Like `numbers`, but for exactly the keys of `texts`, which says what each one means."""
    for key, text in texts.items():
        yield Metric(f"{plugin}_{key}", text, status.get(key), (), key in counters)
