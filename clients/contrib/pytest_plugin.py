"""pytest fixtures. Every pytest run imports this module, so it must load nothing heavy."""

from __future__ import annotations

import contextlib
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
    """Point all clients to `coterie_cluster` while it lives, also if a suite overrides it."""
    outcome = yield
    if request.fixturename != "coterie_cluster" or outcome.excinfo is not None:
        return
    if isinstance(cluster := outcome.get_result(), coterie.LocalCluster):
        from ..runtime.redirection import redirected_to

        undo = contextlib.ExitStack()
        request.addfinalizer(undo.close)
        patch = undo.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("COTERIE_ENDPOINTS", ",".join(cluster.endpoints))
        patch.delenv("COTERIE_KEYS", raising=False)
        if cluster.keys:
            patch.setenv("COTERIE_KEYS", cluster.keys)
        undo.enter_context(redirected_to(cluster.async_client()._driver.settings))


@pytest.fixture(autouse=True)
def _coterie_cluster_first(request: pytest.FixtureRequest) -> None:
    """Start the test's cluster before its other fixtures, which may use a client too."""
    if "coterie_cluster" in request.fixturenames:
        request.getfixturevalue("coterie_cluster")


@pytest.fixture
def coterie_cluster(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[coterie.LocalCluster]:
    """A new, empty cluster for this test. Every client without endpoints uses it."""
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
