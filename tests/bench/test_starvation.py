"""A process that waits for a CPU is starved, and one that sleeps is not."""

import os
import subprocess
import sys
import time

import pytest

from coterie.bench.harness import starvation
from coterie.bench.harness.starvation import CpuWatch

from support.processes import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


@pytest.fixture
def proc(tmp_path, monkeypatch):
    """A /proc and a clock. The result sets the time, and a process's total wait."""
    monkeypatch.setattr(starvation, "PROC", tmp_path)

    def set_to(now, pid, waited_s, parent=1):
        monkeypatch.setattr(starvation, "time", type("Clock", (), {"monotonic": lambda: now}))
        thread = tmp_path / f"{pid}/task/{pid}"
        thread.mkdir(parents=True, exist_ok=True)
        (thread / "schedstat").write_text(f"0 {int(waited_s * 1e9)} 1\n")
        (tmp_path / f"{pid}/stat").write_text(f"{pid} (a ) name) S {parent} 0\n")

    set_to(100, 7, 50)
    return set_to


def test_only_the_waits_of_the_period_count(proc):
    watch = CpuWatch(lambda: {"client": 7})
    assert watch.starved(90)
    proc(110, 7, 52)
    assert not watch.starved(100)
    proc(120, 7, 58)
    assert "client waited for a CPU for 6.0 of 10.0 s" in watch.starved(110)
    assert not watch.starved(100, 114) and not watch.starved(110, among=["another"])


def test_a_process_that_was_left_out_keeps_its_total(proc):
    processes = {"client": 7}
    watch = CpuWatch(lambda: processes)
    assert watch.starved(90)
    processes.clear()
    assert not watch.starved(100)
    processes["client"] = 7
    proc(110, 7, 50)
    assert not watch.starved(100)


def test_the_wait_of_a_child_counts(proc):
    watch = CpuWatch(lambda: {"client": 7})
    assert not watch.starved(100)
    proc(110, 8, 9)
    assert not watch.starved(100)
    proc(110, 9, 9, parent=7)
    assert watch.starved(100)


def test_the_kernel_tells_a_starved_process_from_a_sleeping_one():
    scripts = {"starved": "while :; do :; done", "rival": "while :; do :; done", "idle": "read x"}
    processes = {
        name: subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE)
        for name, script in scripts.items()
    }
    try:
        for process in processes.values():
            os.sched_setaffinity(process.pid, [min(os.sched_getaffinity(0))])
        began = time.monotonic()
        with CpuWatch(lambda: {name: one.pid for name, one in processes.items()}) as watch:

            def starved():
                return [name for name in scripts if watch.starved(began, among=[name])]

            # The idle one also waits, but only while it starts.
            until(lambda: starved() == ["starved", "rival"], "only the busy ones are starved")
    finally:
        for process in processes.values():
            process.kill()
            process.communicate()
