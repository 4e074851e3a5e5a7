"""Log formatting, escaping and rate limits."""

from __future__ import annotations

import asyncio
import io
import json
import logging
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from coterie.nodes.monitoring import logs
from coterie.nodes.monitoring.reasons import disk_full
from coterie.protocols.records import Configuration

NASTY = 'two\r\nlines time=now level=error\tand "quotes" \\ \x00\x7f\x1b[31m é\u2028\u202e'


@pytest.fixture
def logger() -> Iterator[logging.Logger]:
    """The node's logger at debug level, isolated from other handlers."""
    logger = logging.getLogger("coterie.node")
    level, propagates = logger.level, logger.propagate
    logger.setLevel(logging.DEBUG)
    logger.propagate = False
    yield logger
    logger.setLevel(level)
    logger.propagate = propagates
    for handler in list(logger.handlers):
        logger.removeHandler(handler)


def listen(logger: logging.Logger, form: str) -> io.StringIO:
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    handler.setFormatter(logs.LineFormatter("node1", cast(Any, form)))
    logger.addHandler(handler)
    return stream


def parsed(line: str) -> dict[str, str]:
    """A logfmt line taken apart: quoted values are JSON strings."""
    found: dict[str, str] = {}
    decoder = json.JSONDecoder()
    rest = line
    while rest:
        key, _, rest = rest.partition("=")
        if rest.startswith('"'):
            found[key], end = decoder.raw_decode(rest)
        else:
            end = len(rest.partition(" ")[0])
            found[key] = rest[:end]
        rest = rest[end:].removeprefix(" ")
    return found


def test_an_event_is_a_line_of_logfmt(logger: logging.Logger) -> None:
    stream = listen(logger, "logfmt")
    logs.log(logs.info, "leader", group=0, term=5, leader="node2", settled=True)
    line = stream.getvalue()
    assert line.endswith(
        " level=info node=node1 msg=leader group=0 term=5 leader=node2 settled=true\n"
    )
    assert parsed(line.strip())["time"].endswith("Z")
    assert len(shlex.split(line)) == 8


def test_an_event_is_a_line_of_json(logger: logging.Logger) -> None:
    stream = listen(logger, "json")
    logs.log(logs.warning, "dropped", cause="empty", count=3)
    found = json.loads(stream.getvalue())
    assert found.pop("time").endswith("Z")
    assert found == {
        "level": "warning", "node": "node1", "msg": "dropped", "cause": "empty", "count": 3,
    }  # fmt: skip


@pytest.mark.parametrize("form", ["logfmt", "json"])
def test_log_injection_is_escaped(logger: logging.Logger, form: str) -> None:
    stream = listen(logger, form)
    logs.log(logs.error, NASTY, reason=NASTY, code=1)
    logger.warning("from a library: %s", NASTY)  # has no fields
    text = stream.getvalue()
    assert text.isascii()
    assert text.replace("\n", "").isprintable()
    first, second = text.splitlines()
    logged = json.loads(first) if form == "json" else parsed(first)
    assert logged["msg"] == NASTY
    assert logged["reason"] == NASTY
    assert logged["level"] == "error"
    logged = json.loads(second) if form == "json" else parsed(second)
    assert logged["msg"] == f"from a library: {NASTY}"


def test_a_traceback_is_part_of_its_line(logger: logging.Logger) -> None:
    stream = listen(logger, "logfmt")
    try:
        raise ValueError("broken\nin two")
    except ValueError:
        logs.log(logs.critical, "a defect", exception=True)
    (line,) = stream.getvalue().splitlines()
    assert "ValueError: broken\nin two" in parsed(line)["traceback"]


class Node:
    """The inputs of a `ChangeLogger`."""

    def __init__(self) -> None:
        self.dropped: dict[str, int] = {}
        self.p99_s = 0.0
        self.configuration: Any = None
        self.watch = logs.ChangeLogger(
            asyncio.new_event_loop(),
            dropped=lambda: self.dropped,
            writes=lambda: (0.0, self.p99_s),
            configuration=lambda: cast("Configuration | None", self.configuration),
            health=lambda: self.reasons,
        )
        self.now = 0.0
        self.reasons = []
        self.poll()

    def poll(self, seconds: float = 1.0) -> None:
        self.now += seconds
        self.watch.poll(self.now)


@pytest.fixture
def node() -> Iterator[Node]:
    node = Node()
    yield node
    node.watch._loop.close()


def logged(stream: io.StringIO) -> list[str]:
    """The lines since the last call, without time, level and node."""
    lines = [line.partition(" msg=")[2] for line in stream.getvalue().splitlines()]
    stream.seek(0)
    stream.truncate()
    return lines


def test_drop_logging_is_rate_limited(logger: logging.Logger, node: Node) -> None:
    stream = listen(logger, "logfmt")
    node.poll()
    assert logged(stream) == []
    node.dropped = {"subscriptions": 1, "empty": 2}
    node.poll()
    assert logged(stream) == ["dropped cause=empty count=2"]
    for count in range(3, 50):
        node.dropped["empty"] = count
        node.poll()
    assert logged(stream) == []
    node.dropped["send_full"] = 7
    node.poll()
    assert logged(stream) == ["dropped cause=send_full count=7"]
    node.poll(logs.DROP_LOG_INTERVAL_S)
    assert logged(stream) == ["dropped cause=empty count=47"]


def test_slow_disk_and_recovery_are_logged_once(logger: logging.Logger, node: Node) -> None:
    stream = listen(logger, "logfmt")
    node.p99_s = 0.25
    node.poll()
    node.poll()
    assert logged(stream) == ['"slow disk" fsync_ms_p99=250.0']
    node.p99_s = 0.001
    node.poll()
    assert logged(stream) == ['"disk is quick again" fsync_ms_p99=1.0']


def test_health_changes_are_logged_once(logger: logging.Logger, node: Node) -> None:
    stream = listen(logger, "logfmt")
    for node.reasons in ([disk_full("a")], [disk_full("a")], [], []):
        node.poll()
    assert logged(stream) == [f'unhealthy cause=disk_full reason="{disk_full("a")}"', "healthy"]


def test_configuration_changes_are_logged(logger: logging.Logger, node: Node) -> None:
    stream = listen(logger, "logfmt")
    one, two = SimpleNamespace(node="a", voter=True), SimpleNamespace(node="b", voter=False)
    node.configuration = SimpleNamespace(members=(one, two))
    node.poll()
    node.poll()
    assert logged(stream) == ["configuration group=0 members=a,b*"]


@pytest.mark.slow
@pytest.mark.parametrize(("inherited", "prefixes"), [(False, ["<4>", "<6>"]), (True, ["", ""])])
def test_only_lines_for_the_journal_start_with_their_priority(inherited, prefixes, tmp_path):
    program = "from coterie.nodes.monitoring.logs import *; configure('a', 'info', 'logfmt')\n"
    program += "log(warning, 'first'); log(info, 'second')"
    with open(tmp_path / "log", "w") as stream:
        journal = os.stat(tmp_path if inherited else stream.name)
        env = os.environ | {"JOURNAL_STREAM": f"{journal.st_dev}:{journal.st_ino}"}
        subprocess.run([sys.executable, "-P", "-c", program], env=env, stderr=stream, check=True)
    lines = (tmp_path / "log").read_text().splitlines()
    assert [line.partition("time=")[0] for line in lines] == prefixes


@pytest.mark.slow
def test_the_log_level_hides_no_audit_line():
    program = """
from coterie.nodes.monitoring import logs
from coterie.nodes.server.permissions import _log
logs.configure("a", "error", "json")
logs.log(logs.warning, "hidden")
for event in ("admin", "connected", "denied"):
    _log(event, {})
"""
    done = subprocess.run([sys.executable, "-P", "-c", program], capture_output=True, check=True)
    events = [json.loads(line)["msg"] for line in done.stderr.splitlines()]
    assert events == ["admin", "connected", "denied"]
