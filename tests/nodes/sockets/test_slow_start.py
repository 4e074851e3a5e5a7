"""A node that loads its data for longer than any fixed timeout, and those who wait for it."""

import contextlib
import os
import socket
import subprocess
from concurrent import futures
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
from coterie.nodes.local.cluster import START_WAIT_S
from coterie.nodes.local.layout import load_layout
from coterie.nodes.start_progress import FILE, recent_progress

from support import processes
from support.ports import free_base
from support.processes import clean_environment, command_line, until

pytestmark = pytest.mark.slow

SLOW_LOADING = """
import pathlib, time
from coterie.nodes.start_progress import StartProgress
step = StartProgress.step
def slow_step(self, label, total):
    advance = step(self, label, 10_000)
    while "snapshots" in label and pathlib.Path(__file__).with_name("hold").exists():
        advance(10)
        time.sleep(0.1)
    return advance
StartProgress.step = slow_step
"""


def test_up_and_local_cluster_wait_while_a_node_loads_with_its_ports_closed(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(SLOW_LOADING)
    path = os.pathsep.join([str(tmp_path), clean_environment().get("PYTHONPATH", "")])
    started, restarted, detached = (tmp_path / name for name in ("start", "restart", "up"))
    with contextlib.ExitStack() as stack:
        first, second = (
            coterie.LocalCluster(1, data_dir=data, env={"PYTHONPATH": path})
            for data in (started, restarted)
        )
        stack.callback(first.close)
        stack.enter_context(second)
        pool = stack.enter_context(ThreadPoolExecutor())
        (hold := tmp_path / "hold").touch()
        errors = stack.enter_context((tmp_path / "errors").open("w"))
        command = command_line("up", "--detach", "--nodes=1", "--port", free_base(1))
        env = clean_environment(PYTHONPATH=path, COTERIE_DATA=str(detached))
        stack.callback(processes.coterie, "down", "--data", detached, cwd=tmp_path)
        up = stack.enter_context(
            subprocess.Popen(command, env=env, stdout=subprocess.PIPE, stderr=errors, text=True)
        )
        stack.callback(hold.unlink, missing_ok=True)
        waits = [pool.submit(first.start), pool.submit(second.restart, 0)]

        nodes = [data / "node1" for data in (started, restarted, detached)]
        until(lambda: all(map(recent_progress, nodes)), "the nodes report their progress")
        for port in load_layout(started)[0].ports:
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(("127.0.0.1", port)).close()
        futures.wait(waits, START_WAIT_S + 1, futures.FIRST_COMPLETED)
        assert up.poll() is None and not any(wait.done() for wait in waits)
        shown = (tmp_path / "errors").read_text()
        assert shown.count("starting: node1 is loading snapshots, ") > 3

        hold.unlink()
        for wait in waits:
            wait.result()
        assert up.stdout.read().startswith("1 nodes serve") and up.wait() == 0
        until(lambda: not any((node / FILE).exists() for node in nodes), "the reports end")
        assert 'msg=progress step="loading snapshots, ' in (started / "node1.log").read_text()
