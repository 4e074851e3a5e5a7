"""Commands and HTTP requests as people type them."""

import json
import pty
import sys
import uuid

import pytest

from coterie.clients.cli import common

from support.processes import coterie

pytestmark = pytest.mark.slow


@pytest.fixture
def queue(cluster):
    with cluster.client() as client:
        yield (found := client.queue(uuid.uuid4().hex))
        found.delete()


def test_a_terminal_gets_no_control_characters(monkeypatch):
    text = "é\x1b]0;title\x07\x9b2J\u202e"
    ours, theirs = pty.openpty()
    with open(ours, encoding="utf-8") as screen, open(theirs, "w", encoding="utf-8") as terminal:
        with monkeypatch.context() as patch:
            patch.setattr(sys, "stdout", terminal)
            common.echo_bytes(text.encode())
            common.table(("A",), [(text,)])
            common.echo_json(text)
        body, _, cell, as_json = (screen.readline().strip() for _ in range(4))
    assert body == cell == r"é\x1b]0;title\x07\x9b2J\u202e"
    assert as_json.isprintable() and json.loads(as_json) == text


def test_a_command_refuses_a_capital_m(cluster, queue, tmp_path):
    options = ("--delay", "3M", "--endpoints", cluster.endpoints[0])
    done = coterie("queue", "put", queue.name, "job", *options, cwd=tmp_path)
    assert done.returncode == 64 and "write 3m or 90d" in done.stderr
    assert queue.stats()["delayed"] == 0
