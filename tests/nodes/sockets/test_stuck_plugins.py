"""A node says where it is stuck, and a signal ends a start that a plugin holds up."""

import contextlib
import importlib
import os
import re
import signal
import subprocess
import sys

import pytest

import coterie
from coterie.nodes.server import stall_alarm

from support.ports import find_free
from support.processes import holds_for, until

pytestmark = pytest.mark.slow

SOURCE = """
import itertools, os, re, threading
from coterie.protocols.plugin import Operation, Replicated, Result, StateMachine
from coterie.protocols.traits import declare, writes

def stall(place):
    if os.environ.get("STALL_IN") == place:
        print("stalling", flush=True)
        exec(os.environ["STALL_BY"])

class Done(Result, frozen=True, tag=0):
    pass

@declare(key="name", permission=writes("name"), items=lambda _: stall("items") or 1)
class Step(Operation, frozen=True, tag=1):
    name: str

class Machine(StateMachine):
    def apply(self, moment, step):
        stall("apply")
        return Done()
    def snapshot(self):
        return [b"state"]
    def restore(self, chunk):
        pass
    def size(self):
        return 1

class Staller(Replicated):
    name, messages, placement = "staller", (Done, Step), "partitioned"
    def machine(self, group):
        stall("machine")
        return Machine()
    def on_request(self, request):
        stall("on_request")
        super().on_request(request)
"""
LOOP = "while True: pass"
NAMED = "in the code of the plugin 'staller'"


class Node:
    def __init__(self, directory, stack):
        self.directory, self.stack = directory, stack
        self.ports = find_free(3)

    def start(self, place="", code=LOOP):
        address = ":".join(map(str, ["127.0.0.1", *self.ports]))
        options = ["--name=node1", f"--peers=node1={address}", "--http-port=0", "--partitions=1"]
        command = [sys.executable, "-m", "coterie", "node", f"--data={self.directory}/data"]
        env = os.environ | {"STALL_IN": place, "STALL_BY": code}
        with (self.directory / "log").open("w") as log:
            self.process = subprocess.Popen([*command, *options], env=env, stdout=log, stderr=log)
        self.stack.callback(self.process.wait)
        self.stack.callback(self.process.kill)

    def log(self):
        return (self.directory / "log").read_text()

    def await_log(self, text):
        until(lambda: text in self.log(), f"a log with {text!r}", 90)

    def call(self):
        self.await_log("msg=healthy")
        with coterie.Client([f"tcp://127.0.0.1:{self.ports[0]}"], timeout=2) as client:
            return client.call("staller", importlib.import_module("staller").Step("a"))


@pytest.fixture
def node(tmp_path, monkeypatch):
    (info := tmp_path / "staller-1.dist-info").mkdir()
    (info / "METADATA").write_text("Name: staller\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[coterie.protocols]\nstaller = staller:Staller\n")
    (tmp_path / "staller.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with contextlib.ExitStack() as stack:
        yield Node(tmp_path, stack)
    sys.modules.pop("staller", None)


@pytest.mark.parametrize(
    ("place", "code"),
    [
        ("apply", LOOP),
        ("apply", "threading.Event().wait()"),
        ("apply", "re.match('(a+)+$', 'a' * 99 + 'b')"),
        ("on_request", LOOP),
        ("items", LOOP),
    ],
)
def test_the_log_names_the_plugin_and_the_line(node, place, code):
    node.start(place, code)
    with pytest.raises(coterie.CoterieError):
        node.call()
    node.await_log(NAMED)
    assert f"stall ({node.directory}/staller.py:9)" in node.log()
    assert node.process.poll() is None


def test_c_code_that_lets_no_handler_run_shows_its_stack(node):
    node.start("apply", "sum(itertools.repeat(0))")
    with pytest.raises(coterie.CoterieError):
        node.call()
    node.await_log('staller.py", line 9 in stall')
    assert node.process.poll() is None


def test_a_pause_is_no_stall(node):
    node.start()
    node.call()
    node.process.send_signal(signal.SIGSTOP)
    pause_s = stall_alarm.FIRST_ALARM_S + 2 * stall_alarm.PERIOD_S
    holds_for(pause_s, lambda: node.process.poll() is None)
    node.process.send_signal(signal.SIGCONT)
    node.call()
    node.process.terminate()
    assert node.process.wait(30) == 0
    assert "msg=stuck" not in node.log()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_ends_a_start_that_loads_a_plugin(node, number, root):
    node.start()
    node.call()
    node.process.terminate()
    node.process.wait(30)
    node.start("machine")
    node.await_log(NAMED)
    node.process.send_signal(number)
    assert node.process.wait(30) == 128 + number
    unit = (root / "docker" / "coterie.service").read_text()
    assert re.search(rf"(?m)^SuccessExitStatus=.*\b{128 + number}\b", unit)
    assert "plugin stopped" not in node.log()
    node.start()
    assert type(node.call()).__name__ == "Done"
