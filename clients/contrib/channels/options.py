"""The layer's connection, from options in the style of channels_redis."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from .._shared.urls import parse_node_urls


def parse_hosts(hosts: str | Sequence[Any] | None) -> tuple[str | None, str, dict[str, Any]]:
    """Return the endpoints, and the URLs' namespace and options. Raises ValueError."""
    endpoints: list[str] = []
    urls: list[str] = []
    for host in [hosts] if isinstance(hosts, str) else hosts or ():
        if isinstance(host, Mapping):
            if extra := sorted(host.keys() - {"address"}):
                raise ValueError(
                    f"hosts: {extra[0]!r} is an option of Redis; give a coterie:// URL instead"
                )
            host = host.get("address")
        if isinstance(host, tuple | list) and len(host) == 2:
            address, port = host
            endpoints.append(
                f"tcp://[{address}]:{port}" if ":" in address else f"tcp://{address}:{port}"
            )
        elif isinstance(host, str) and host.startswith("tcp://"):
            endpoints.append(host)
        elif isinstance(host, str) and host.startswith("coterie://"):
            urls.append(host)
        else:  # The value may hold a password.
            raise ValueError("hosts: give coterie://HOST:PORT, tcp://HOST:PORT or (HOST, PORT)")
    url = parse_node_urls(urls)
    return ",".join(url.endpoints + endpoints) or None, url.prefix, url.options
