"""pytest fixtures. Every pytest run imports this module, so it must load nothing heavy."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import coterie


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "coterie_cluster(nodes=1, **options): arguments for the test's LocalCluster"
    )


@pytest.fixture
def coterie_cluster(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[coterie.LocalCluster]:
    """A new, empty cluster for this test. COTERIE_ENDPOINTS and COTERIE_KEYS point to it."""
    marker = request.node.get_closest_marker("coterie_cluster")
    args, options = (marker.args, dict(marker.kwargs)) if marker else ((), {})
    if not args:
        options.setdefault("nodes", 1)
    monkeypatch.delenv("COTERIE_KEYS", raising=False)
    with coterie.LocalCluster(*args, **options) as cluster:
        monkeypatch.setenv("COTERIE_ENDPOINTS", ",".join(cluster.endpoints))
        if cluster.keys:
            monkeypatch.setenv("COTERIE_KEYS", cluster.keys)
        yield cluster


@pytest.fixture
def coterie_client(coterie_cluster: coterie.LocalCluster) -> Iterator[coterie.Client]:
    """A client of `coterie_cluster`."""
    with coterie_cluster.client() as client:
        yield client
