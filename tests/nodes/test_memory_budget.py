"""The limits that follow the memory of the machine or container."""

import resource

import pytest

from coterie.nodes.config.configuration import NodeConfiguration
from coterie.nodes.machine_memory import available_bytes
from coterie.nodes.server import memory_budget
from coterie.nodes.server.memory_budget import MemoryBudget, divide
from coterie.protocols.mesi.plugin import MesiPlugin

from support.queue_leader import Harness

MIB, GIB = 1 << 20, 1 << 30


@pytest.mark.parametrize(
    ("cgroup", "files"),
    [
        ("0::/", {"memory.max": 600}),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": 600}),
        ("0::/a", {"a/memory.max": 900, "a/memory.high": 600}),
        ("5:cpu:/x\n4:memory:/docker/id\n0::/", {"memory/memory.limit_in_bytes": 600}),
    ],
)
def test_the_lowest_limit_of_a_cgroup_counts(tmp_path, cgroup, files):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (files | {"proc/self/cgroup": cgroup}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert available_bytes(3, tmp_path) == 200


def test_a_resource_limit_is_not_shared(tmp_path, monkeypatch):
    assert available_bytes(1, tmp_path) > 64 * MIB
    monkeypatch.setattr(resource, "getrlimit", lambda _: (600, 600))
    assert available_bytes(3, tmp_path) == 600


def test_queues_and_caches_draw_on_one_pool():
    assert divide(24 * GIB, 0, 0).queues == 3 * GIB
    assert divide(24 * GIB, 0, 0).caches > 19.9 * GIB > divide(24 * GIB, GIB, 0).caches
    assert divide(24 * GIB, 0, 19 * GIB).queues < 2 * GIB
    assert divide(128 * MIB, GIB, GIB) == (256 * MIB, 14 * MIB, 0)


@pytest.mark.parametrize(
    ("flags", "queues", "caches"),
    [
        ({}, 3 * GIB, divide(24 * GIB, 0, 0).caches),
        ({"parent_pipe": "0"}, GIB, divide(8 * GIB, 0, 0).caches),
        ({"queue_memory_bytes": "256MiB", "cache_memory_bytes": "99GiB"}, 256 * MIB, 99 * GIB),
    ],
)
def test_only_defaults_follow_the_machine(monkeypatch, flags, queues, caches):
    monkeypatch.setattr(memory_budget, "available_bytes", lambda sharers: 24 * GIB // sharers)
    node = NodeConfiguration.from_options({}, **flags)
    queue = Harness(memory_bytes=node.queue_memory_bytes).plugin
    cache = MesiPlugin(memory_bytes=node.cache_memory_bytes)
    cache.memory.measure_durable = int
    monkeypatch.setattr(memory_budget, "resident_bytes", int)
    MemoryBudget(node, [queue, cache], str).update(members=3)
    assert (queue.quotas.memory_bytes, cache.memory.durable_limit) == (queues, caches)
    assert queue.quotas.resident_bytes == 64 * MIB


def test_a_replay_gets_only_memory_that_the_data_leaves():
    empty = divide(GIB, 0, 0)
    assert empty.replay > GIB // 4
    assert divide(GIB, 64 * MIB, empty.caches * 8 // 7).replay == 0


def test_other_resident_memory_lowers_the_limit_but_freed_memory_does_not(monkeypatch):
    monkeypatch.setattr(memory_budget, "available_bytes", lambda _: GIB)
    cache = MesiPlugin()
    budget = MemoryBudget(NodeConfiguration.from_options({}), [Harness().plugin, cache], str)

    def limit(cached_mib, resident_mib):
        cache.memory.measure_durable = lambda: cached_mib * MIB
        monkeypatch.setattr(memory_budget, "resident_bytes", lambda: resident_mib * MIB)
        return budget.update(members=1).caches // MIB

    assert limit(0, 60) == limit(500, 600) == limit(0, 600) == 621
    assert limit(500, 900) < 500
    assert limit(500, 600) == 621
