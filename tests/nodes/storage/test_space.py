"""Measuring and probing a full disk."""

from unittest.mock import Mock

import pytest

from coterie.nodes.storage.disk import MIB
from coterie.nodes.storage.room import Budget, Usage
from coterie.nodes.storage.space import SpaceMonitor


def measured_as_full(has_room):
    reserve = Mock(has_room=lambda size: has_room)
    log = Mock(least_segment_bytes=4 * MIB, stalled=False, snapshots=list)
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
    usage = Usage(total=100 * MIB, free=0, bodies=0, log=0, snapshots=0, reserve=MIB)
    monitor.on_measured(Budget(MIB, MIB, MIB), usage, body_bytes=0)
    return reserve, loop


@pytest.mark.parametrize("has_room", [False, True])
def test_a_disk_is_not_full_while_root_has_room_that_the_free_space_leaves_out(has_room):
    _, loop = measured_as_full(has_room)
    assert loop.on_change.called is not has_room


def test_a_failed_probe_releases_the_reserve_before_the_next_disk_job():
    reserve, loop = measured_as_full(has_room=False)
    _, start_probe = loop.call_later.call_args.args
    start_probe()
    probe, _ = loop.execute.call_args.args
    reserve.reset_mock()
    assert probe() is not None
    assert [call[0] for call in reserve.method_calls] == ["restore_reserve", "release_reserve"]


def test_a_node_resumes_once_its_reserve_and_a_segment_fit():
    loop, reserve = Mock(), Mock(has_room=lambda size: False)
    monitor = SpaceMonitor(
        reserve,
        Mock(least_segment_bytes=4 * MIB, stalled=False, snapshots=list),
        Mock(),
        execute=lambda job, done: done(job()),
        call_later=loop.call_later,
        on_change=loop.on_change,
        on_failed=loop.on_failed,
    )
    usage = Usage(total=100 * MIB, free=0, bodies=0, log=0, snapshots=0)
    monitor.on_measured(Budget(MIB, MIB, MIB), usage, body_bytes=50 * MIB)
    for free_mib in (3, 4):
        assert monitor.failure is not None
        reserve.has_room = lambda size, free=free_mib * MIB: size <= free
        _, start_probe = loop.call_later.call_args.args
        start_probe()
    assert monitor.failure is None
