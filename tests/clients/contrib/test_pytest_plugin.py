"""The pytest plugin, in a user's test suite."""

import configparser
import subprocess
import sys

import pytest

from support.processes import clean_environment

SUITE = """
import coterie, pytest

imported = coterie.Client(keys="")
addressed = coterie.Client("tcp://127.0.0.1:1", keys="")

@pytest.mark.parametrize("number", [3, 2, 1])
def test_isolated(coterie_client, number):
    assert coterie_client.cache("c", max_bytes=number << 20).incr("n") == 1
    coterie_client.fence("f").check(number)

@pytest.mark.coterie_cluster(keys=True)
def test_environment(coterie_cluster, coterie_client):
    assert coterie_cluster.keys
    with coterie.Client() as own, own.lock("l"):
        assert coterie_client.lock("l").locked()

@pytest.mark.coterie_cluster(keys=True)
@pytest.mark.parametrize("life", [1, 2, 3])
def test_imported(coterie_cluster, coterie_client, life):
    with imported, addressed:
        # Before any call, which could otherwise reach a developer's own cluster.
        assert imported._driver.settings.endpoints == tuple(coterie_cluster.endpoints)
        assert addressed._driver.settings.endpoints == ("tcp://127.0.0.1:1",)
        assert imported.cache("c").incr("n") == 1 and coterie_client.cache("c")["n"] == b"1"

def test_a_later_client_follows_the_environment(coterie_cluster, monkeypatch):
    monkeypatch.setenv("COTERIE_ENDPOINTS", "tcp://127.0.0.1:1")
    with coterie.Client() as own:
        assert own._driver.settings.endpoints == ("tcp://127.0.0.1:1",)
"""
SHARED = """
import os
import coterie, pytest

@pytest.fixture(scope="class")
def coterie_cluster():
    with coterie.LocalCluster(1) as cluster:
        yield cluster

@pytest.fixture(scope="class")
def endpoints(coterie_cluster):
    return os.environ["COTERIE_ENDPOINTS"]

class TestShared:
    @pytest.mark.parametrize("number", [1, 2])
    def test_environment(self, coterie_cluster, endpoints, number):
        assert endpoints == os.environ["COTERIE_ENDPOINTS"] == ",".join(coterie_cluster.endpoints)
        with coterie.Client() as own:
            assert own.cache("c").incr("n") == number

def test_restored():
    assert "COTERIE_ENDPOINTS" not in os.environ and os.environ["COTERIE_KEYS"] == "missing.key"
"""
UNUSED = """
import sys

def test_light():
    assert not {"zmq", "msgspec", "coterie.nodes", "coterie.protocols"} & set(sys.modules)
"""


@pytest.mark.parametrize(
    ("source", "options"),
    [
        (UNUSED, ""),
        pytest.param(SUITE, "-p xdist.plugin -n 2", marks=pytest.mark.slow),
        pytest.param(SHARED, "", marks=pytest.mark.slow),
    ],
    ids=["unused", "xdist", "shared"],
)
def test_a_suite_passes(root, tmp_path, source, options):
    config = configparser.ConfigParser()
    config.read(root / "setup.cfg")
    plugin = config["options.entry_points"]["pytest11"].split()[-1]
    (tmp_path / "test_it.py").write_text(source)
    run = subprocess.run(
        [sys.executable, "-m", "pytest", "--strict-markers", "-p", plugin, *options.split()],
        cwd=tmp_path,
        env=clean_environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", COTERIE_KEYS="missing.key"),
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert run.returncode == 0, run.stdout + run.stderr
