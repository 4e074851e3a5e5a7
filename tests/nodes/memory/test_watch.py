"""What a node says when it is too small, nearly out of memory, or has run out of it."""

import errno
import subprocess
import sys

import pytest

from coterie.nodes.memory import watch as out_of_memory
from coterie.nodes.memory.watch import MemoryWatch, is_out_of_memory
from coterie.nodes.storage.disk import DiskError
from coterie.protocols.replica.restoring import _as_damage

from support.ports import find_free

MIB = 1 << 20


@pytest.fixture
def logged(monkeypatch):
    events = []
    monkeypatch.setattr(out_of_memory.logs, "log", lambda _, event, **fields: events.append(event))
    return events


def test_a_node_below_the_smallest_size_warns_once(monkeypatch, logged):
    monkeypatch.setattr(out_of_memory, "resident_bytes", lambda: 60 * MIB)
    watch = MemoryWatch("node1")
    for _ in range(2):
        watch.check(200 * MIB)
    assert logged == ["too little memory"]
    assert "node1 has 200.0 MiB" in str(*watch.risks) and "256.0 MiB" in str(*watch.risks)
    watch.check(256 * MIB)
    assert not watch.risks


def test_a_node_warns_each_time_that_it_is_nearly_out_of_memory(monkeypatch, logged):
    watch = MemoryWatch("node1")
    for resident in (800, 960, 990, 930, 960, 800, 960):
        monkeypatch.setattr(out_of_memory, "resident_bytes", lambda mib=resident: mib * MIB)
        watch.check(1_000 * MIB)
    assert logged == ["nearly out of memory"] * 2


@pytest.mark.parametrize("cause", [MemoryError(), OSError(errno.ENOMEM, "no memory")])
def test_a_failed_allocation_is_no_disk_error(cause):
    error = DiskError("cannot write", OSError())
    assert not is_out_of_memory(error)
    error.__cause__ = cause
    assert is_out_of_memory(error) and is_out_of_memory(cause)


def test_a_failed_allocation_is_no_damaged_snapshot():
    with pytest.raises(MemoryError), _as_damage():
        raise MemoryError


@pytest.mark.slow
@pytest.mark.parametrize(
    "target",
    [
        "coterie.nodes.server.turn.TurnRunner.run",
        "coterie.nodes.server.turn.TurnRunner.start",
        "coterie.nodes.storage.log.Log.write",
    ],
    ids=["turn", "start", "log writer"],
)
def test_a_node_that_runs_out_of_memory_says_so(tmp_path, target):
    program = f"""
import sys
from unittest import mock
from coterie.__main__ import cli
with mock.patch({target!r}, side_effect=MemoryError):
    cli(sys.argv[1:])
"""
    ports = ":".join(map(str, find_free(3)))
    flags = [
        "--name",
        "n",
        "--peers",
        f"n=127.0.0.1:{ports}",
        "--data",
        tmp_path,
        "--http-port",
        "0",
    ]
    command = [sys.executable, "-c", program, "node", *flags]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert ended.returncode == 71, ended.stderr
    assert "out of memory" in ended.stderr and "disk error" not in ended.stderr
