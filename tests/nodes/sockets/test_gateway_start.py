"""A local cluster's node loads its gateway at the first HTTP connection, and not on its loop."""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.clusters import new_cluster
from support.http_client import http_request

HOOK = """
import sys, threading
from pathlib import Path

here = Path(__file__).parent
loading = False

def on_event(event, arguments):
    global loading
    if event != "import":
        return
    if arguments[0] == "aiohttp" and not loading:
        loading = True
        (here / "gate").read_bytes()
    elif loading and threading.current_thread() is threading.main_thread():
        with open(here / "on_loop", "a") as log:
            print(arguments[0], file=log)

sys.addaudithook(on_event)
"""


@pytest.mark.slow
def test_a_node_serves_while_it_imports_the_gateway(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(HOOK)
    (tmp_path / "on_loop").touch()
    os.mkfifo(tmp_path / "gate")
    with (
        new_cluster(1, env={"PYTHONPATH": str(tmp_path)}) as cluster,
        cluster.client() as client,
        ThreadPoolExecutor() as pool,
    ):
        first = pool.submit(http_request, cluster.http[0], "GET", "/health")
        # The pipe opens when the import reaches it, and blocks the import until it is closed.
        with open(tmp_path / "gate", "wb"), client.lock("l"):
            assert not first.done()
        assert first.result().status == 200
        for path in ("/metrics", "/openapi.json", "/lock/l"):
            assert http_request(cluster.http[0], "GET", path).status == 200
        assert (tmp_path / "on_loop").read_text().split() == []
