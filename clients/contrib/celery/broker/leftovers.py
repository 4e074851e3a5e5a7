"""Finds and removes the arguments that a queue keeps from earlier declarations."""

from __future__ import annotations

import logging
import shlex
from collections.abc import Collection, Mapping
from typing import Any

from ..cluster import Cluster
from ..routing.catalog import PLAIN, Catalog, arguments_of
from .arguments import NAMES, UNLIMITED_DELIVERIES

logger = logging.getLogger("coterie.celery")

COMMAND = f"python -m {__package__.rpartition('.')[0]}"


def in_force(row: Mapping[str, Any] | None, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a queue's TTLs and limits, in RabbitMQ's names and units."""
    # The queue's own setting counts: an operator can change it, and 0.4 recorded it nowhere else.
    values = arguments_of(row)
    values["max_length"] = settings["max_length"] or None
    for name in values.keys() & {"ttl", "expires"}:
        values[name] = round(values[name] * 1000)
    if deliveries := values.get("max_deliveries"):
        values["max_deliveries"] = -1 if deliveries == UNLIMITED_DELIVERIES else deliveries - 1
    return {NAMES[name]: values[name] for name in NAMES if values.get(name) is not None}


def warn(
    queue: str, arguments: Mapping[str, Any], named: Collection[str], url: str, keyprefix: str
) -> None:
    """Warn of the `arguments` whose stored names are not among those `named`."""
    left = [NAMES[name] for name in NAMES if NAMES[name] in arguments and name not in named]
    if left:
        options = [f"--argument={name}" for name in left]
        if keyprefix:
            options.append(f"--keyprefix={keyprefix}")
        logger.warning(
            "The queue %r still has %s, which this worker's settings do not name. "
            "To remove that and keep the tasks, run: %s unset %s",
            queue,
            ", ".join(f"{name}={arguments[name]}" for name in left),
            COMMAND,
            shlex.join([*options, "--", url, queue]),
        )


def unset(cluster: Cluster, queue: str, arguments: Collection[str]) -> dict[str, Any]:
    """Remove arguments, by RabbitMQ's names, and return the values that they had."""
    table, stored = Catalog(cluster).queues, cluster.queue(queue)
    before = in_force(table.get(queue), stored.stats()["settings"])
    removed = {name: value for name, value in before.items() if name in arguments}
    fields = {field for field, name in NAMES.items() if name in removed}
    defaults = {"max_length": None, "on_full": "reject", "max_deliveries": cluster.max_deliveries}
    if "max_length" in fields:
        fields.add("on_full")

    def without(row: Any) -> Any:
        return row and PLAIN | {field: row[field] for field in row.keys() - fields}

    # The row goes last, so that the command can be repeated after a failure.
    if settings := {field: defaults[field] for field in fields & defaults.keys()}:
        cluster.queue(queue, **settings)._declare()
    table.change(queue, without)
    return removed
