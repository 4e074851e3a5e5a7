"""examples/progress under two uvicorn processes and a prefork Celery worker."""

import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from websockets.sync.client import connect

from coterie.protocols.placement.ring import partition_of

from support.clusters import new_cluster
from support.http_client import http_request
from support.processes import DEADLINE_S, clean_environment

pytestmark = pytest.mark.slow

PARTITIONS = 12


def watch(port, job, on_percent):
    """Return the percentages that a WebSocket shows, with their times."""
    seen = []
    sock = socket.create_connection(("127.0.0.1", port))  # never through a proxy
    with connect(f"ws://127.0.0.1:{port}/jobs/{job}", sock=sock, open_timeout=DEADLINE_S) as ws:
        while not seen or seen[-1][0] < 100:
            seen.append((json.loads(ws.recv(DEADLINE_S))["percent"], time.monotonic()))
            on_percent(seen[-1][0])
    return seen


def test_websockets_on_two_servers_show_progress_through_a_kill(root, tmp_path):
    def run(command, *fds):
        process = subprocess.Popen(
            [sys.executable, "-m", *command.split()],
            cwd=root / "examples" / "progress",
            env=clean_environment(
                HOME=str(tmp_path), COTERIE_ENDPOINTS=",".join(cluster.endpoints)
            ),
            pass_fds=fds,
            start_new_session=True,
        )
        stack.callback(process.wait)
        stack.callback(os.killpg, process.pid, signal.SIGKILL)

    def kill_once(percent):
        if percent >= 30 and not killed_at:
            killed_at.append(time.monotonic())
            cluster.kill(victim)

    with new_cluster(3) as cluster, ThreadPoolExecutor(2) as pool, ExitStack() as stack:
        run("celery -A progress worker --concurrency 1 --without-mingle")
        ports = []
        for _ in range(2):
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            run(f"uvicorn progress:application --fd {listener.fileno()}", listener.fileno())
            ports.append(listener.getsockname()[1])
        for port in ports:
            assert b"<progress" in http_request(f"http://127.0.0.1:{port}", "GET", "/").body
        job = http_request(f"http://127.0.0.1:{ports[0]}", "POST", "/jobs").json["job"]
        victim = cluster.leader(partition_of("asgi", PARTITIONS))
        killed_at = []
        for seen in pool.map(watch, ports, [job] * 2, [kill_once, lambda _: None]):
            times = [at for percent, at in seen if percent]
            longest_s = max(later - at for at, later in itertools.pairwise(times))
            print(f"{len(times)} reports, at most {longest_s:.2f} s apart")
            assert times[0] < killed_at[0] < times[-1] and longest_s < 2
        assert [percent for percent, _ in watch(ports[1], job, lambda _: None)] == [100]
