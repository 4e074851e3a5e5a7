"""examples/imports, in Chromium, through the kill of a node and of a worker."""

import re
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from support.browser import Browser
from support.clusters import new_cluster
from support.http_client import http_request
from support.processes import clean_environment, until

pytestmark = pytest.mark.slow
MERGED = f"merged 500 parts, with the sum {sum(range(500))}"


def test_an_import_is_merged_once_and_another_is_cancelled(root, tmp_path):
    def start(*arguments, **options):
        process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=root / "examples/imports",
            env=clean_environment(COTERIE_ENDPOINTS=",".join(cluster.endpoints)),
            **options,
        )
        stack.callback(process.wait)
        stack.callback(process.kill)
        return process

    def done():
        return int(re.match(r"\d*", page.text("#counts"))[0] or 0)

    with ExitStack() as stack:
        cluster, page = stack.enter_context(new_cluster(3)), stack.enter_context(Browser())
        client, log = stack.enter_context(cluster.client()), tmp_path / "merges"
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        url, fd = "http://{}:{}".format(*listener.getsockname()), listener.fileno()
        start("-m", "uvicorn", "service:app", "--fd", str(fd), pass_fds=[fd])
        output = stack.enter_context(log.open("a"))
        killed, survivor = start("worker.py", stdout=output), start("worker.py", stdout=output)
        page.get(url)
        for worker in (killed, survivor):
            page.shows(f"-{worker.pid}", "#workers")

        page.find_element("id", "gentle").click()
        until(lambda: client.cache("imports.flags").get("gentle") == b"true", "the flag")
        page.find_element("id", "start").click()
        assert http_request(url, "PUT", "/imports/other/1").status == 202
        until(done, "progress")
        killed.kill()
        cluster.kill(cluster.leader(client.queue("imports").stats()["partition"]))
        assert done() < 500
        page.find_element("id", "gentle").click()
        until(lambda: page.text("#result") == MERGED, "the merge", 120)
        page.shows("500 of 500 done, 0 failed, 0 cancelled", "#counts")
        until(lambda: f"-{killed.pid}" not in page.text("#workers"), "the worker to leave")
        assert f"-{survivor.pid}" in page.text("#workers")

        page.find_element("id", "gentle").click()
        page.find_element("id", "start").click()
        until(lambda: 0 < done() < 500, "progress")
        page.find_element("id", "cancel").click()
        page.shows("stopped after", "#result")
        assert http_request(url, "PUT", "/imports/other/1").status == 202  # a repeat
        client.queue("imports").join(60)
        outcomes = sorted(line.split(" ", 1)[1] for line in log.read_text().splitlines())
        assert outcomes == [MERGED, MERGED, f"stopped after {done()} parts"]
