"""What a starting node reports, and when it counts as making progress."""

import os
import time

import pytest

from coterie.nodes.server.catch_up import Backlog, CatchUp, describe_progress
from coterie.nodes.start_progress import FILE, REPORT_S, STALL_S, StartProgress, recent_progress
from coterie.nodes.storage.disk import MIB


class Clock:
    now = 0.0

    def __call__(self):
        return self.now


def test_only_a_slow_step_is_reported_and_only_until_it_stalls(tmp_path):
    clock = Clock()
    advance = StartProgress(tmp_path, clock).step("reading", 200)
    advance(50)
    assert not list(tmp_path.iterdir())
    clock.now += REPORT_S
    advance(50)
    assert recent_progress(tmp_path) == "reading, 50 %"
    os.utime(tmp_path / FILE, (time.time() - STALL_S,) * 2)
    assert recent_progress(tmp_path) is None


def test_a_report_that_cannot_be_written_does_not_end_the_start(tmp_path):
    (tmp_path / FILE).mkdir()
    progress = StartProgress(tmp_path, Clock())
    progress.report("reading")
    progress.finish()


@pytest.mark.parametrize(
    ("now", "text"),
    [
        (Backlog({1: (20, 100)}, MIB, MIB), "applying the log, 80 entries left"),
        (Backlog({1: (10, 100)}, MIB // 2, MIB), "copying snapshots, 0.5 MiB left"),
        (Backlog({1: (10, 100)}, MIB, MIB // 2), "copying message bodies, 0.5 MiB left"),
        (Backlog({1: (10, 200)}, MIB, MIB), None),  # stuck
        (Backlog({1: (150, 160)}, 0, 0), None),  # it keeps up with its clients
        (Backlog({}, 0, 0), None),
    ],
)
def test_only_work_on_a_backlog_is_progress(now, text):
    assert describe_progress(Backlog({1: (10, 100)}, MIB, MIB), now) == text


def test_the_reports_end_for_good_once_the_node_is_healthy(tmp_path):
    clock = Clock()
    catch_up = CatchUp(
        StartProgress(tmp_path, clock),
        lambda: Backlog({1: (int(clock.now), 100)}, 0, 0),
        lambda job, done: done(job()),
    )
    for is_healthy, is_reported in (False, True), (True, False), (False, False):
        clock.now += REPORT_S
        catch_up.poll(is_healthy)
        assert bool(recent_progress(tmp_path)) == is_reported
