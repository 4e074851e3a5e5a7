"""pytest fixtures. Every pytest run imports this module, so it must load nothing heavy."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import Any

import pytest

import coterie


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "coterie_cluster(nodes=1, **options): arguments for the test's LocalCluster"
    )


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(request: pytest.FixtureRequest) -> Generator[None, Any, None]:
    """Point the environment to `coterie_cluster` while it lives, also if a suite overrides it."""
    outcome = yield
    if request.fixturename != "coterie_cluster" or outcome.excinfo is not None:
        return
    if isinstance(cluster := outcome.get_result(), coterie.LocalCluster):
        from ..runtime.handle import Handle

        patch = pytest.MonkeyPatch()
        request.addfinalizer(patch.undo)
        patch.setenv("COTERIE_ENDPOINTS", ",".join(cluster.endpoints))
        patch.delenv("COTERIE_KEYS", raising=False)
        if cluster.keys:
            patch.setenv("COTERIE_KEYS", cluster.keys)
        patch.setattr(Handle, "test_cluster", cluster.async_client()._driver.settings)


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
        yield cluster


@pytest.fixture
def coterie_client(coterie_cluster: coterie.LocalCluster) -> Iterator[coterie.Client]:
    """A client of `coterie_cluster`."""
    with coterie_cluster.client() as client:
        yield client
