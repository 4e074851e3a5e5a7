"""etcd's client and lock, for the benchmark's own process and for its workers."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlsplit

import aetcd  # type: ignore[import-untyped,unused-ignore]


def client_for(url: str) -> Any:
    address: Any = urlsplit(url)
    return aetcd.Client(address.hostname, address.port, options={"grpc.enable_http_proxy": 0})


async def acquire_and_release(client: Any, name: bytes, lease: Any) -> None:
    """aetcd's own lock takes a new lease for each acquire, which would be a third commit."""
    steps = client.transactions
    is_free, put = steps.create(name) == 0, steps.put(name, b"", lease)
    has_acquired, _ = await client.transaction([is_free], [put], [])
    if not has_acquired:
        raise RuntimeError("the lock was not free")
    await client.delete(name)
