"""Measuring and probing a full disk."""

import errno
from unittest.mock import Mock

import pytest

from coterie.nodes.storage.disk import MIB
from coterie.nodes.storage.room import Budget, Usage
from coterie.nodes.storage.space import PROBES_MAX, SpaceMonitor


def measured_as_full(has_room, stalled=False):
    reserve = Mock(has_room=lambda size: has_room)
    log = Mock(least_segment_bytes=4 * MIB, stalled=stalled, snapshots=list)
    loop = Mock()
    monitor = SpaceMonitor(
        reserve,
        log,
        Mock(),
        execute=loop.execute,
        call_later=loop.call_later,
        on_change=loop.on_change,
        on_failed=loop.on_failed,
    )
    usage = Usage(total=100 * MIB, free=0, bodies=0, log=0, snapshots=0, log_spare=MIB)
    room = monitor.on_measured(Budget(MIB, MIB, MIB), usage)
    return reserve, loop, room


def test_the_room_includes_what_the_free_space_leaves_out():
    for has_room in (False, True):
        _, _, room = measured_as_full(has_room)
        assert room.uses_hidden is has_room
        assert room.log_spare == MIB


def test_hidden_room_is_measured_before_the_free_space_runs_out():
    reserve = Mock(hidden_bytes=lambda: 20 * MIB, reserved_bytes=lambda: MIB)
    log = Mock(least_segment_bytes=MIB, stored_bytes=0, spare_bytes=0, stalled=False)
    callbacks = dict.fromkeys(("execute", "call_later", "on_change", "on_failed"), Mock())
    space = SpaceMonitor(reserve, log, Mock(stored_bytes=int), **callbacks)
    usage = space.measure(total=1_000 * MIB, free=100 * MIB)
    room = space.on_measured(Budget(MIB, MIB, MIB), usage)
    assert room.hidden_bytes == 20 * MIB
    assert not room.uses_hidden  # or leaders would ignore the free space that the node reports


def test_a_stalled_log_is_exhausted_whatever_it_has_to_spare():
    for stalled in (False, True):
        _, _, room = measured_as_full(has_room=False, stalled=stalled)
        assert room.exhausted is stalled


def test_a_failed_probe_releases_the_reserve_before_the_next_disk_job():
    reserve, loop, _ = measured_as_full(has_room=False)
    _, start_probe = loop.call_later.call_args.args
    start_probe()
    probe, _ = loop.execute.call_args.args
    reserve.reset_mock()
    assert probe() is not None
    assert [call[0] for call in reserve.method_calls] == ["restore_reserve", "release_reserve"]


@pytest.mark.parametrize(
    ("bodies_mib", "free_mib", "probes"), [(50, 5, 1), (49, 5, PROBES_MAX + 1), (49, 30, 1)]
)
def test_a_node_resumes_with_little_room_only_once_its_files_stop_shrinking(
    bodies_mib, free_mib, probes
):
    def allocate(size):
        if size > free_mib * MIB:
            raise OSError(errno.ENOSPC, "No space left on device")

    loop = Mock()
    monitor = SpaceMonitor(
        Mock(has_room=lambda size: True),
        Mock(least_segment_bytes=4 * MIB, stalled=False, snapshots=list),
        Mock(probe=allocate),
        execute=lambda job, done: done(job()),
        call_later=loop.call_later,
        on_change=loop.on_change,
        on_failed=loop.on_failed,
    )
    usage = Usage(total=100 * MIB, free=free_mib * MIB, bodies=0, log=0, snapshots=0)
    monitor.body_bytes = lambda: 50 * MIB
    monitor.on_measured(Budget(MIB, MIB, MIB), usage)
    monitor.body_bytes = lambda: bodies_mib * MIB  # before the next measurement
    for _ in range(probes):
        assert monitor.failure is not None
        _, start_probe = loop.call_later.call_args.args
        start_probe()
    assert monitor.failure is None
