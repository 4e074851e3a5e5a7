"""Parses the `coterie://` URLs that the adapters take."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple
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
