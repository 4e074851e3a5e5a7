"""Fixtures for the tests of the HTTP gateway."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie


@pytest.fixture(scope="module")
def nodes(cluster: coterie.LocalCluster) -> list[str]:
    """The URL of each node's gateway."""
    return cluster.http


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(8) as pool:
        yield pool
