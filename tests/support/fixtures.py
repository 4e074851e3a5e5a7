"""Fixtures that a module imports to override those of `conftest.py`."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import coterie


@pytest.fixture(scope="module", name="client")
def module_client(cluster: coterie.LocalCluster) -> Iterator[coterie.Client]:
    """One `client` for all tests of the module."""
    with cluster.client() as client:
        yield client


@pytest.fixture(scope="module", name="cluster")
def secure_cluster() -> Iterator[coterie.LocalCluster]:
    """A `cluster` of the module's own, with keys. Its leaders stay in place too."""
    env = {"COTERIE_ELECTION_TIMEOUT": "3000-4000"}
    with coterie.LocalCluster(3, keys=True, env=env) as cluster:
        yield cluster
