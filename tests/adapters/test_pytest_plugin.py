"""The pytest plugin, in a user's test suite."""

import configparser
import subprocess
import sys

import pytest

from support.clusters import new_cluster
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
CONNECTED = """
import asyncio, multiprocessing, operator, subprocess, sys, threading
from concurrent.futures import ProcessPoolExecutor
import coterie, dramatiq, pytest
from coterie.clients.contrib.django import CoterieCache
from coterie.clients.contrib.dramatiq import CoterieBroker

loop = asyncio.new_event_loop()
threading.Thread(target=loop.run_forever, daemon=True).start()
pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
client, unused, closed = coterie.Client(), coterie.Client(), coterie.Client()
stopped, running = coterie.AsyncClient(), coterie.AsyncClient()
mail, cache = client.queue("mail"), client.cache("c", max_bytes=1 << 20)
broker, django = CoterieBroker("coterie://"), CoterieCache("coterie://", {})

def send_from_everywhere():
    mail.put(b"sync")
    asyncio.run(stopped.queue("mail").put(b"stopped loop"))
    asyncio.run_coroutine_threadsafe(running.queue("mail").put(b"running loop"), loop).result()
    with closed:
        closed.queue("mail").put(b"closed")
    pool.submit(operator.methodcaller("put", b"pool"), mail).result()
    broker.enqueue(dramatiq.Message("mail", "actor", (), {}, {}))
    subprocess.run([sys.executable, "-m", "coterie", "queue", "put", "mail", "child"], check=True)

send_from_everywhere()
cache.set("k", b"real")
django.set("k", "real")
assert (cache.get("k"), django.get("k")) == (b"real", "real")

@pytest.fixture(autouse=True)
def no_mail(request):
    uses_cluster = "coterie_cluster" in request.fixturenames
    uses_cluster and mail.purge()
    yield
    uses_cluster and mail.purge()

WITH_KEYS = pytest.param(True, marks=pytest.mark.coterie_cluster(keys=True))

@pytest.mark.parametrize("keys", [False, WITH_KEYS])
def test_own_cluster(coterie_client, keys):
    assert (cache.get("k"), django.get("k")) == (None, None)
    cache.set("k", b"test")
    django.set("k", "test")
    send_from_everywhere()
    unused.queue("mail").put(b"first call")
    assert coterie_client.queue("mail").qsize() == 8
    assert coterie_client.cache("c").get("k") == b"test"
    mail.consume(lambda message: None)

def test_without_the_fixture():
    assert (mail.qsize(), mail.stats()["consumers"]) == (7, 0)
    assert (cache.get("k"), django.get("k")) == (b"real", "real")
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
    assert_passes(root, tmp_path, source, options, COTERIE_KEYS="missing.key")


@pytest.mark.slow
def test_clients_that_are_connected_to_a_real_cluster_use_the_tests(root, tmp_path):
    pytest.importorskip("dramatiq")
    pytest.importorskip("django")
    with new_cluster(1) as real:
        assert_passes(root, tmp_path, CONNECTED, "", COTERIE_ENDPOINTS=",".join(real.endpoints))


def assert_passes(root, tmp_path, source, options, **env):
    config = configparser.ConfigParser()
    config.read(root / "setup.cfg")
    plugin = config["options.entry_points"]["pytest11"].split()[-1]
    (tmp_path / "test_it.py").write_text(source)
    run = subprocess.run(
        [sys.executable, "-m", "pytest", "--strict-markers", "-p", plugin, *options.split()],
        cwd=tmp_path,
        env=clean_environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", **env),
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert run.returncode == 0, run.stdout + run.stderr
