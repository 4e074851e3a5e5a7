"""The layer's connection, from options in the style of channels_redis."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from .._shared.urls import parse_url


def parse_hosts(hosts: str | Sequence[Any] | None) -> tuple[str | None, str, dict[str, Any]]:
    """Return the endpoints, and a URL's namespace and options. Raises ValueError."""
    endpoints: list[str] = []
    namespace = ""
    options: dict[str, Any] = {}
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
            url = parse_url(host, ("keys",))
            endpoints += url.endpoints
            namespace = url.prefix or namespace
            options |= url.options
        else:  # The value may hold a password.
            raise ValueError("hosts: give coterie://HOST:PORT, tcp://HOST:PORT or (HOST, PORT)")
    return ",".join(endpoints) or None, namespace, options
