"""Parses the `coterie://` URLs that the adapters take."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote

_URL = re.compile(r"coterie://([^/?@]*)(?:/([^?]*))?(?:\?(.*))?")


class Url(NamedTuple):
    endpoints: list[str]
    prefix: str
    """For the names of caches, queues and locks: the namespace and a dot, or nothing."""
    options: dict[str, str]


def parse_url(url: str, known_options: Sequence[str]) -> Url:
    """Parse one URL, or several joined by semicolons. Raises ValueError."""
    endpoints: list[str] = []
    options: dict[str, str] = {}
    prefix = ""
    for part in url.split(";"):
        if (match := _URL.fullmatch(part)) is None:
            raise ValueError(
                "expected a URL like coterie://HOST:PORT,HOST:PORT/NAMESPACE?keys=FILE"
            )
        hosts, namespace, query = match.groups("")
        for host in filter(None, hosts.split(",")):
            has_port = ":" in host.rpartition("]")[2]
            endpoints.append(f"tcp://{host}" if has_port else f"tcp://{host}:7001")
        if namespace := unquote(namespace).strip("/"):
            prefix = f"{namespace}."
        options.update(parse_qsl(query, keep_blank_values=True))
    if unknown := options.keys() - known_options:
        known = ", ".join(known_options)
        raise ValueError(f"unknown URL option {min(unknown)!r}; the options are {known}")
    return Url(endpoints, prefix, options)


class WorkerUrl(NamedTuple):
    """What the URL of a task queue selects."""

    prefix: str
    client: dict[str, Any]
    """The arguments of a client."""
    queue: dict[str, Any]
    """The settings of a queue. Those that are left out are the operator's to choose."""


def parse_worker_url(url: str) -> WorkerUrl:
    """Parse a URL with the options that Celery's has. Raises ValueError."""
    endpoints, prefix, options = parse_url(url, ("keys", "lease", "max_deliveries"))
    lease_s = whole_number(options, "lease", "seconds", 3600) or 10
    client = {"endpoints": endpoints or None, "keys": options.get("keys"), "session_ttl": lease_s}
    queue = {"visibility": lease_s}
    if limit := whole_number(options, "max_deliveries", "deliveries", 1_000_000):
        queue["max_deliveries"] = limit
    return WorkerUrl(prefix, client, queue)


def whole_number(options: dict[str, str], name: str, unit: str, most: int) -> int | None:
    if (text := options.get(name)) is None:
        return None
    if not text.isdecimal() or not 1 <= int(text) <= most:
        raise ValueError(f"{name} must be a whole number of {unit}, 1 to {most}, not {text!r}")
    return int(text)
