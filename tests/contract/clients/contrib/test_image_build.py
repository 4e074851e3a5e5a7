"""An application can be imported where its key file and its cluster are missing."""

import asyncio
import shutil
import subprocess
import sys

import pytest

import coterie

from support.clusters import new_cluster
from support.processes import clean_environment

PROGRAMS = {
    "django": """
from coterie.clients.contrib.django import CoterieCache
cache = CoterieCache(URL, {})
use = lambda: cache.get("key")
""",
    "flask_caching": """
import flask, flask_caching
backend = "coterie.clients.contrib.flask.CoterieCache"
config = {"CACHE_TYPE": backend, "CACHE_COTERIE_URL": URL}
cache = flask_caching.Cache(flask.Flask("shop"), config=config)
use = lambda: cache.get("key")
""",
    "celery": """
import celery, coterie.clients.contrib.celery
app = celery.Celery(broker=URL, backend=URL)
task = app.task(name="task")(coterie.key)
app.finalize(), app.backend
use = lambda: app.AsyncResult("id").state
""",
    "dramatiq": """
import dramatiq
from coterie.clients.contrib import dramatiq as adapter
dramatiq.set_broker(adapter.CoterieBroker(URL))
adapter.CoterieResultBackend(URL), adapter.CoterieRateLimiterBackend(URL)
use = dramatiq.actor(lambda: None, actor_name="actor").send
""",
    "taskiq": """
from coterie.clients.contrib import taskiq as adapter
results = adapter.CoterieResultBackend(URL)
adapter.CoterieBroker(URL).with_result_backend(results), adapter.CoterieScheduleSource(URL)
use = lambda: asyncio.run(results.is_result_ready("id"))
""",
    "channels": """
from coterie.clients.contrib.channels import ChannelLayer
layer = ChannelLayer(URL)
use = lambda: asyncio.run(layer.send("channel", {"type": "ping"}))
""",
    "limits": """
from coterie.clients.contrib.limits import AsyncCoterieStorage, CoterieStorage
storage, _ = CoterieStorage(URL), AsyncCoterieStorage("async+" + URL)
use = lambda: storage.get("key")
""",
    "fastapi": """
client = coterie.AsyncClient()
jobs, reports = client.queue("jobs"), client.cache("reports", near=10)
report = reports.memoize()(asyncio.sleep)
use = lambda: asyncio.run(jobs.put(b"job"))
""",
}
FIRST_USE = """
try:
    use()
except ValueError as error:
    print(error)
"""


@pytest.mark.slow
@pytest.mark.parametrize("framework", PROGRAMS)
def test_only_the_first_use_needs_the_key_file(framework, tmp_path):
    pytest.importorskip(framework)
    keys = tmp_path / "absent.key"
    start = f"import asyncio, coterie\nURL = 'coterie://127.0.0.1:1/shop?keys={keys}'"
    env = clean_environment(COTERIE_KEYS=str(keys), COTERIE_ENDPOINTS="tcp://127.0.0.1:1")
    command = [sys.executable, "-c", start + PROGRAMS[framework] + FIRST_USE]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=50)
    assert f"cannot read the key file {keys}" in done.stdout, done.stderr


@pytest.mark.slow
def test_a_client_uses_the_keys_and_endpoints_of_a_file_that_appears(tmp_path, monkeypatch):
    monkeypatch.delenv("COTERIE_ENDPOINTS", raising=False)
    path = tmp_path / "web.key"
    with coterie.Client(keys=path) as client, new_cluster(1, keys=True) as cluster:
        async_client = coterie.AsyncClient(keys=path)
        with pytest.raises(ValueError, match="cannot read the key file"):
            client.cache("prices").set("apple", b"1")
        shutil.copy(cluster.keys, path)
        lines = [line for line in path.read_text().splitlines() if "endpoints" not in line]
        path.write_text("\n".join([*lines, f'endpoints = ["{cluster.endpoints[0]}"]']))
        client.cache("prices").set("apple", b"1")

        async def read():
            async with async_client:
                return await async_client.cache("prices").get("apple")

        assert asyncio.run(read()) == b"1"
