"""Fixtures for the tests of the HTTP gateway."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie

from support.http_client import get_lock


@pytest.fixture(scope="module")
def nodes(cluster: coterie.LocalCluster) -> list[str]:
    """The URL of each node's gateway. A node loads it at the first request, which takes seconds on
    a busy machine, so that happens before a test starts a TTL."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(get_lock, cluster.http, ["any"] * len(cluster.http)))
    return cluster.http


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(8) as pool:
        yield pool
