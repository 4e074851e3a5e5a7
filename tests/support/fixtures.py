"""Fixtures that a module imports to override those of `conftest.py`."""

from __future__ import annotations

import shutil
import subprocess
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


@pytest.fixture(name="name")
def path_name(name: str) -> str:
    """A `name` without a slash, which an HTTP path takes as it is."""
    return name.replace("/", "-")


@pytest.fixture(name="tls")
def certificate_files(tmp_path):
    if shutil.which("openssl") is None:
        pytest.skip("needs openssl")
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test "
        "-addext subjectAltName=IP:127.0.0.1 -out cert -keyout key"
    )
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    return {f"COTERIE_HTTP_TLS_{name.upper()}": str(tmp_path / name) for name in ("cert", "key")}
