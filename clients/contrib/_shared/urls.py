"""Parses the `coterie://` URLs that the adapters take."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote

_URL = re.compile(r"coterie://([^/?@]*)(?:/([^?]*))?(?:\?(.*))?")
_EXPECTED = "expected a URL like coterie://HOST:PORT,HOST:PORT/NAMESPACE?keys=FILE"
_SEVERAL_NODES = "To list several nodes, write coterie://HOST,HOST/NAMESPACE"
_SLIPS = (
    (r"coterie:/", _SEVERAL_NODES),
    (r"[&=]", "To give options, put a ? before the first one"),
    (r"^\s|\s$", "Remove the space or line break"),
    (r"\$[({A-Za-z_]|%\(|\{.*\}|<.*>", "Replace the placeholder with its value"),
)


class Url(NamedTuple):
    endpoints: list[str]
    prefix: str
    """For the names of caches, queues and locks: the namespace and a dot, or nothing."""
    options: dict[str, str]


def parse_url(url: str, known_options: Sequence[str]) -> Url:
    """Parse one URL, or several joined by semicolons. Raises ValueError, or TypeError."""
    if not isinstance(url, str):
        raise TypeError(f"{_EXPECTED}, not {type(url).__name__}; is a setting or variable missing?")
    endpoints: list[str] = []
    options: dict[str, str] = {}
    prefix = ""
    for part in url.split(";"):
        if (match := _URL.fullmatch(part)) is None:
            raise ValueError(f"{_EXPECTED}{_why_no_url(part)}")
        hosts, namespace, query = match.groups("")
        for host in filter(None, hosts.split(",")):
            if host == "coterie:" or host[0].isspace():
                raise ValueError(f"the URL has the host {host!r}. {_SEVERAL_NODES}, without spaces")
            has_port = ":" in host.rpartition("]")[2]
            endpoints.append(f"tcp://{host}" if has_port else f"tcp://{host}:7001")
        _refuse_slips(namespace)
        if namespace := unquote(namespace).strip("/"):
            if prefix not in ("", f"{namespace}."):
                raise ValueError(f"the URLs have different namespaces. {_SEVERAL_NODES}")
            prefix = f"{namespace}."
        for name, value in parse_qsl(query, keep_blank_values=True):
            if options.setdefault(name, value) != value:
                raise ValueError(f"the URL has two values for the option {name!r}; remove one")
    if unknown := options.keys() - known_options:
        known = ", ".join(known_options)
        raise ValueError(f"unknown URL option {min(unknown)!r}; the options are {known}")
    return Url(endpoints, prefix, options)


def parse_node_urls(urls: Sequence[str]) -> Url:
    """Merge zero or more URLs into one. Raises ValueError if their namespaces or `keys` differ."""
    return parse_url(";".join(urls) or "coterie://", ("keys",))


def _why_no_url(text: str) -> str:
    """Name the cause, but repeat little of the text, which may hold a password."""
    scheme, has_scheme, rest = text.partition("://")
    if scheme != "coterie" and scheme.strip() == "coterie":
        return ", but this one has a space before coterie://"
    if not has_scheme:
        return ", but this one does not begin with coterie://"
    if scheme != "coterie":
        return f", but this one begins with {scheme[-20:]}://; use coterie:// and coterie's nodes"
    return ", but this one has a user or password; use ?keys=FILE" if "@" in rest else ""


def _refuse_slips(path: str) -> None:
    """Refuse a namespace with a typing mistake, because no worker would read its queues."""
    for pattern, advice in _SLIPS:
        if re.search(pattern, path):
            raise ValueError(
                f"the URL's namespace would be {path!r}. {advice}. "
                "To keep this namespace, percent-encode it"
            )


LEASE_S = 10
QUEUE_DEFAULTS = {
    "visibility": LEASE_S,
    "max_deliveries": 20,
    "group_order": False,
    "keep_cancelled": True,
}
"""One for each setting in a URL, so that a queue that has inherited it still follows the URL. A
framework's group is a tenant, whose other tasks must not wait for one task's retry."""


class WorkerUrl(NamedTuple):
    """What the URL of a task queue selects."""

    prefix: str
    client: dict[str, Any]
    """The arguments of a client."""
    queue: dict[str, Any]
    """The settings of a queue that the URL names."""

    @property
    def lease_s(self) -> int:
        return int(self.queue.get("visibility", LEASE_S))


def parse_worker_url(url: str) -> WorkerUrl:
    """Parse a URL with the options that Celery's has. Raises ValueError."""
    endpoints, prefix, options = parse_url(url, ("keys", "lease", "max_deliveries"))
    lease_s = whole_number(options, "lease", "seconds", 3600)
    session_ttl = lease_s or LEASE_S
    client = {
        "endpoints": endpoints or None,
        "keys": options.get("keys"),
        "session_ttl": session_ttl,
    }
    queue = {"visibility": lease_s} if lease_s else {}
    if limit := whole_number(options, "max_deliveries", "deliveries", 1_000_000):
        queue["max_deliveries"] = limit
    return WorkerUrl(prefix, client, queue)


def whole_number(options: dict[str, str], name: str, unit: str, most: int) -> int | None:
    if (text := options.get(name)) is None:
        return None
    if not text.isdecimal() or not 1 <= int(text) <= most:
        raise ValueError(f"{name} must be a whole number of {unit}, 1 to {most}, not {text!r}")
    return int(text)
