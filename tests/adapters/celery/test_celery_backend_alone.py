"""A worker waits out an outage although its app names coterie only in the result backend's URL."""

import shutil

import pytest
from celery import Celery

from support.clusters import new_cluster
from support.processes import until
from support.redis_server import redis_server
from support.worker_sites import process_group, url_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server"),
]

APP = """
import os, time, celery
app = celery.Celery(broker={broker!r}, backend={backend!r})

@app.task(name="report")
def report():
    open("started", "w").close()
    while not os.path.exists("down"):
        time.sleep(0.01)
    return 42
"""


@pytest.mark.parametrize(
    ("command", "ending"),
    [
        ("--quiet worker -P threads", "restart"),
        ("--quiet worker -P prefork", "restart"),
        ("worker -P prefork", "restart"),
        ("worker -P prefork", "stop"),
        ("--quiet worker -P threads", "stop"),
    ],
)
def test_a_worker_waits_until_the_cluster_is_back_or_it_is_stopped(tmp_path, command, ending):
    with new_cluster(1) as cluster, redis_server() as redis:
        urls = {"broker": f"redis://127.0.0.1:{redis.port}", "backend": url_of(cluster)}
        (tmp_path / "shop.py").write_text(APP.format(**urls))
        arguments = f"celery -A shop {command} -c 1 --without-mingle --without-gossip".split()
        with (
            Celery(**urls, set_as_current=False) as app,
            process_group(arguments, tmp_path, C_FORCE_ROOT="1") as worker,
        ):
            result = app.send_task("report")
            until((tmp_path / "started").exists, "the task")
            cluster.kill(0)
            (tmp_path / "down").touch()
            until(lambda: "Waiting for the cluster" in (tmp_path / "log").read_text(), "the wait")
            if ending == "stop":
                worker.terminate()
                assert worker.wait(30) == 0
            else:
                cluster.restart(0)
                assert result.get(30) == 42


def test_a_worker_refuses_to_start_without_a_hook(tmp_path, cluster):
    app = APP.format(broker="memory://", backend=url_of(cluster))
    (tmp_path / "shop.py").write_text(app + "del celery.result.AsyncResult._maybe_set_cache")
    arguments = ["celery", "-A", "shop", "worker", "-P", "threads"]
    with process_group(arguments, tmp_path, C_FORCE_ROOT="1") as worker:
        assert worker.wait(60) != 0
    assert "_maybe_set_cache" in (tmp_path / "log").read_text()
