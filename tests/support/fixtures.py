"""Fixtures that a module imports to override those of `conftest.py`."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import coterie

from support.clusters import new_cluster


@pytest.fixture(scope="module", name="client")
def module_client(cluster: coterie.LocalCluster) -> Iterator[coterie.Client]:
    """One `client` for all tests of the module."""
    with cluster.client() as client:
        yield client


@pytest.fixture(scope="module", name="cluster")
def secure_cluster() -> Iterator[coterie.LocalCluster]:
    """A `cluster` of the module's own, with keys. Its leaders stay in place too."""
    with new_cluster(3, keys=True) as cluster:
        yield cluster
