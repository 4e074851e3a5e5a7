"""`c.call`: a protocol of another distribution, on real nodes."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

import coterie

from support.clusters import new_cluster
from support.examples import install


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install("ratelimit", "RateLimit", tmp_path_factory.mktemp("installed"))


@pytest.fixture(scope="module")
def limited(installed: Path) -> Iterator[coterie.LocalCluster]:
    """A node that has the example's protocol."""
    with new_cluster(1, env={"PYTHONPATH": str(installed)}) as cluster:
        yield cluster


@pytest.fixture
def ratelimit(installed: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    monkeypatch.syspath_prepend(str(installed))
    yield importlib.import_module("coterie_ratelimit")
    del sys.modules["coterie_ratelimit"]


def test_a_third_party_protocol_can_be_called(
    limited: coterie.LocalCluster, ratelimit: ModuleType
) -> None:
    with limited.client() as client:
        take = ratelimit.Take("door", 1, 0.001, 2)
        taken = [client.call("ratelimit", take) for _ in range(3)]
        assert [response.allowed for response in taken] == [True, True, False]  # type: ignore[attr-defined]
        with client.lock("a"):
            assert client.session_id is not None
        with pytest.raises(coterie.CoterieError, match="amount"):
            client.call("ratelimit", ratelimit.Take("door", 0, 1.0, 1))


def test_an_invalid_call_is_refused_by_the_client(
    limited: coterie.LocalCluster, ratelimit: ModuleType
) -> None:
    with limited.client() as client:
        with pytest.raises(coterie.CoterieError, match="no plugin 'nonsense' is installed"):
            client.call("nonsense", ratelimit.Take("door", 1, 1.0, 1))
        with pytest.raises(TypeError, match="Operation or a Query"):
            client.call("ratelimit", ratelimit.Taken(True, 0))
        with pytest.raises(coterie.TooLarge):
            client.call("ratelimit", ratelimit.Take("x" * (1024 * 1024), 1, 1.0, 1))
        with pytest.raises(coterie.CoterieError, match="call it without key"):
            client.call("ratelimit", ratelimit.Take("door", 1, 1.0, 1), key="door")


def test_a_cluster_without_the_protocol_says_so(
    cluster: coterie.LocalCluster, ratelimit: ModuleType
) -> None:
    with cluster.client() as client, pytest.raises(coterie.Unsupported, match="plugin enable"):
        client.call("ratelimit", ratelimit.Take("door", 1, 1.0, 1))
