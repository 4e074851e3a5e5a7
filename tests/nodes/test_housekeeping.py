"""The queues' default disk limit, and the chores that keep it current."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from coterie.nodes.config.configuration import NodeConfiguration
from coterie.nodes.server import housekeeping
from coterie.nodes.server.housekeeping import Housekeeping, budget_of
from coterie.nodes.storage.room import Usage, divide
from coterie.nodes.storage.space import SpaceMonitor
from coterie.protocols.allowances import Allowances
from coterie.protocols.limits.catalog import allowance_of
from coterie.protocols.queue.quotas import Quotas
from coterie.protocols.replica.body_files import UNLIMITED

MIB, GIB = 1 << 20, 1 << 30
MARGIN = 1632 * MIB
"""At default settings, as docs/configuration.md states."""


def configured(**flags):
    return NodeConfiguration.from_options({}, **flags)


def default_disk_limit(configuration, total, free, used):
    return divide(budget_of(configuration), Usage(total, free, used, log=0, snapshots=0)).limit


@pytest.mark.parametrize(
    ("total", "free", "used", "limit"),
    [
        (100 * GIB, 50 * GIB, 0, 50 * GIB - MARGIN),
        (100 * GIB, 40 * GIB, 10 * GIB, 50 * GIB - MARGIN),  # a backlog does not lower the limit
        (GIB, GIB, 0, GIB // 2),
        (100 * GIB, GIB, 0, 64 * MIB),
    ],
)
def test_the_default_limit_leaves_a_margin(total, free, used, limit):
    assert default_disk_limit(configured(), total, free, used) == limit


def test_a_full_disk_keeps_the_allowance_whatever_the_memory():
    limit = default_disk_limit(configured(queue_memory_bytes="32MiB"), GIB, 0, 0)
    assert allowance_of(limit) == 2 * MIB


def test_the_margin_grows_with_what_a_snapshot_may_hold():
    larger = configured(cache_memory_bytes="1280MiB")
    assert default_disk_limit(larger, 100 * GIB, 50 * GIB, 0) == 47 * GIB - MARGIN


class Node:
    """Runs the timers and the disk thread's jobs by hand."""

    def __init__(self, monkeypatch, reserve=16 * MIB, **flags):
        self.timers, self.jobs, self.full = [], [], False
        self.usage = Mock(return_value=SimpleNamespace(total=100 * GIB, free=50 * GIB))
        monkeypatch.setattr(housekeeping.shutil, "disk_usage", self.usage)
        self.quotas = Quotas(256 * MIB, Allowances().unused)
        self.bodies = Mock(stored_bytes=lambda: 0)
        self.disk = Mock(has_room=lambda size: size <= self.usage.return_value.free)
        self.disk.reserved_bytes.return_value = reserve
        self.space = SpaceMonitor(
            self.disk,
            Mock(stored_bytes=0, least_segment_bytes=4 * MIB),
            Mock(stored_bytes=lambda: 0),
            execute=self.execute,
            call_later=Mock(),
            on_change=Mock(),
            on_failed=Mock(),
        )
        self.chores = Housekeeping(
            configured(**flags), self, self.execute, self.quotas, self.bodies, self.space
        )
        self.chores.begin()

    def time(self):
        return 0.0

    def call_later(self, delay, callback):
        self.timers.append(callback)
        return SimpleNamespace(cancel=self.timers.clear)

    def execute(self, job, done):
        if self.full:
            raise BufferError
        self.jobs.append(lambda: done(job()))

    def tick(self):
        self.timers.pop()()
        while self.jobs:
            self.jobs.pop()()


def test_the_limit_follows_the_free_space_unless_it_is_set(monkeypatch):
    node = Node(monkeypatch)
    assert node.quotas.disk.limit == 50 * GIB - MARGIN
    node.usage.return_value.free = 20 * GIB
    node.tick()
    assert node.quotas.disk.limit == 20 * GIB - MARGIN
    assert Node(monkeypatch, queue_disk_bytes="1GiB").quotas.disk.limit == GIB


def test_a_limit_that_is_set_cannot_fill_the_disk(monkeypatch):
    node = Node(monkeypatch, queue_disk_bytes="900GiB")
    assert node.quotas.disk.limit == node.bodies.room.limit == 50 * GIB - 96 * MIB


def test_the_log_and_the_snapshots_grow_into_the_margin():
    usage = Usage(100 * GIB, 50 * GIB - 600 * MIB, bodies=0, log=64 * MIB, snapshots=536 * MIB)
    assert divide(budget_of(configured()), usage).limit == 50 * GIB - MARGIN


def test_a_disk_is_full_before_a_write_has_failed(monkeypatch):
    node = Node(monkeypatch)
    assert node.space.failure is None
    node.usage.return_value.free = MIB
    node.tick()
    assert node.space.failure is not None and node.disk.release_reserve.called


def test_a_node_that_starts_without_its_reserve_is_full(monkeypatch):
    assert Node(monkeypatch, reserve=0).space.failure is not None


def test_a_disk_of_unknown_size_keeps_the_last_limit(monkeypatch):
    node = Node(monkeypatch)
    node.usage.return_value.total = 0
    node.tick()
    node.usage.side_effect = OSError("unsupported")
    node.tick()
    assert node.quotas.disk.limit == 50 * GIB - MARGIN != UNLIMITED and node.timers


def test_chores_go_on_after_the_job_queue_was_full(monkeypatch):
    node = Node(monkeypatch)
    node.usage.return_value.free, node.full = 20 * GIB, True
    node.tick()
    node.full = False
    node.tick()
    assert node.quotas.disk.limit == 20 * GIB - MARGIN


@pytest.mark.parametrize("running", [False, True])
def test_nothing_is_scheduled_after_the_end(monkeypatch, running):
    node = Node(monkeypatch)
    if running:
        node.timers.pop()()
        assert (len(node.jobs), node.timers) == (1, [])  # a slow disk gets one job at a time
    node.chores.end()
    for job in node.jobs:
        job()
    assert not node.timers


def test_memory_is_released_even_if_the_process_has_not_grown_since_it_read_its_log(monkeypatch):
    release = Mock()
    monkeypatch.setattr(housekeeping, "release_free_memory", release)
    node = Node(monkeypatch)
    release.reset_mock()
    node.tick()
    assert release.called
