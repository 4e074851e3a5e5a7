"""The limits that follow the memory of the machine or container."""

import resource

import pytest

from coterie.nodes.config.configuration import NodeConfiguration
from coterie.nodes.memory import budget as memory_budget
from coterie.nodes.memory.budget import MemoryBudget
from coterie.nodes.memory.buffers import Buffers
from coterie.nodes.memory.machine import available_bytes
from coterie.nodes.memory.shares import CONNECTIONS_BYTES, pool_of
from coterie.protocols.mesi.memory import Memory
from coterie.protocols.plugin_hosting.state_size import StateSize

from support.queue_leader import Harness

MIB, GIB = 1 << 20, 1 << 30


class FixedMeter:
    """The process has `in_use` bytes, or only those that the budget counts."""

    in_use = resident_bytes = 0

    def uncounted(self, counted, resident_max):
        return max(0, self.in_use - counted)


def new_budget(node=None, meter=None):
    return MemoryBudget(node or NodeConfiguration.from_options({}), meter or FixedMeter())


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")


@pytest.mark.parametrize(
    ("cgroup", "files"),
    [
        ("0::/", {"memory.max": 600}),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": 600}),
        ("0::/a", {"a/memory.max": 900, "a/memory.high": 600}),
        ("5:cpu:/x\n4:memory:/docker/id\n0::/", {"memory/memory.limit_in_bytes": 600}),
        (
            "9:memory:/ecs/task/id",
            {
                "memory/memory.limit_in_bytes": 9223372036854771712,
                "memory/memory.stat": "rss 5\nhierarchical_memory_limit 600\ntotal_rss 5",
            },
        ),
    ],
)
def test_the_lowest_limit_of_a_cgroup_counts(tmp_path, cgroup, files):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    write(tmp_path, files | {"proc/self/cgroup": cgroup})
    assert available_bytes(3, tmp_path) == 200


@pytest.mark.parametrize(
    ("cgroup", "mount", "file"),
    [
        ("0::/a", "/ /sys/fs/cgroup/unified rw - cgroup2 none rw", "sys/fs/cgroup/unified/a"),
        ("0::/id/a", "/id /sys/fs/cgroup rw shared:4 - cgroup2 none rw", "sys/fs/cgroup/a"),
        ("3:cpu,memory:/a", r"/ /my\040groups rw - cgroup none rw,cpu,memory", "my groups/a"),
    ],
)
def test_a_cgroup_is_found_wherever_it_is_mounted(tmp_path, cgroup, mount, file):
    name = "memory.max" if "cgroup2" in mount else "memory.limit_in_bytes"
    mounts = f"1 0 8:1 / / rw - ext4 /dev/sda rw\n2 1 0:9 {mount}"
    files = {"proc/self/cgroup": cgroup, "proc/self/mountinfo": mounts, f"{file}/{name}": 600}
    write(tmp_path, files)
    assert available_bytes(1, tmp_path) == 600


def test_a_limit_that_appears_later_counts(tmp_path):
    write(tmp_path, {"proc/self/cgroup": "0::/a", "sys/fs/cgroup/a/cgroup.procs": 1})
    assert available_bytes(1, tmp_path) > 64 * MIB
    write(tmp_path, {"sys/fs/cgroup/a/memory.max": 600})
    assert available_bytes(1, tmp_path) == 600
    write(tmp_path, {"proc/self/cgroup": "0::/b", "sys/fs/cgroup/b/memory.max": 900})
    assert available_bytes(1, tmp_path) == 900


def test_the_limit_of_an_lxc_container_counts(tmp_path):
    write(tmp_path, {"proc/meminfo": "MemTotal:         262144 kB\nMemFree:          173640 kB"})
    assert available_bytes(1, tmp_path) == 256 * MIB


def test_a_total_of_zero_is_no_limit(tmp_path):
    unlimited = available_bytes(1, tmp_path)
    write(tmp_path, {"proc/meminfo": "MemTotal:              0 kB\nMemFree:               0 kB"})
    assert available_bytes(1, tmp_path) == unlimited > 0


def test_a_resource_limit_is_not_shared(tmp_path, monkeypatch):
    assert available_bytes(1, tmp_path) > 64 * MIB
    monkeypatch.setattr(resource, "getrlimit", lambda _: (600, 600))
    assert available_bytes(3, tmp_path) == 600


def test_a_busy_node_divides_again_between_measurements(monkeypatch):
    monkeypatch.setattr(memory_budget, "available_bytes", lambda _, freed: 512 * MIB)
    budget = new_budget()
    quotas = Harness(budget.allowances).plugin.quotas
    budget.update(members=1)
    budget.allowances.caches.count(lambda: pool_of(512 * MIB) - 40 * MIB)
    budget.on_turn(1.0, activity=0)
    assert quotas.resident_bytes == 64 * MIB, "an idle node measures nothing"
    budget.on_turn(1.0, activity=1)
    assert (quotas.memory_max(), quotas.resident_bytes) == (40 * MIB, 10 * MIB)


@pytest.mark.parametrize("holder", ["queues", "caches"])
def test_the_bodies_on_a_full_node_leave_most_of_its_reserve(monkeypatch, holder):
    monkeypatch.setattr(memory_budget, "available_bytes", lambda _, freed: 256 * MIB)
    budget = new_budget()
    quotas = Harness(budget.allowances).plugin.quotas
    getattr(budget.allowances, holder).count(lambda: GIB)
    budget.update(members=1)
    assert quotas.resident_bytes == budget.use.reserve // 4


def test_a_busy_node_measures_more_often_as_it_fills(monkeypatch):
    monkeypatch.setattr(memory_budget, "available_bytes", lambda _, freed: 8 * GIB)
    budget = new_budget()
    budget.update(members=1)
    assert budget.on_turn(1.0, activity=1)
    assert not budget.on_turn(2.0, activity=2)
    budget.allowances.caches.count(lambda: 7 * GIB)
    assert budget.on_turn(5.0, activity=3)
    assert budget.on_turn(5.1, activity=4)


@pytest.mark.parametrize(
    ("flags", "queues", "caches"),
    [
        ({}, *[pool_of(24 * GIB) // MIB * MIB] * 2),
        ({"parent_pipe": "0"}, *[pool_of(8 * GIB) // MIB * MIB] * 2),
        ({"queue_memory_bytes": "256MiB", "cache_memory_bytes": "99GiB"}, 256 * MIB, 99 * GIB),
    ],
)
def test_only_defaults_follow_the_machine(monkeypatch, flags, queues, caches):
    monkeypatch.setattr(
        memory_budget, "available_bytes", lambda sharers, freed: 24 * GIB // sharers
    )
    node = NodeConfiguration.from_options({}, **flags)
    budget = new_budget(node)
    queue = Harness(budget.allowances, memory_bytes=node.queue_memory_bytes).plugin
    cache = Memory(node.cache_memory_bytes, allowance=budget.allowances.caches)
    budget.update(members=3)
    assert (queue.quotas.memory_max(), cache.durable_limit) == (queues, caches)
    assert queue.quotas.resident_bytes == 64 * MIB


def test_a_replay_gets_only_memory_that_the_data_leaves(monkeypatch):
    monkeypatch.setattr(memory_budget, "available_bytes", lambda _, freed: GIB)
    budget = new_budget()
    budget.update(members=1)
    assert budget.allowances.spare_replay.limit > GIB // 4
    budget.allowances.caches.count(lambda: pool_of(GIB))
    budget.update(members=1)
    assert budget.allowances.spare_replay.limit == 0


def test_other_memory_in_use_shrinks_the_pool(monkeypatch):
    monkeypatch.setattr(memory_budget, "available_bytes", lambda _, freed: GIB)
    meter = FixedMeter()
    budget = new_budget(meter=meter)
    budget.allowances.caches.count(lambda: 500 * MIB)
    for in_use_mib, unused_mib in ((540, 281), (570, 281), (800, 53)):
        meter.in_use = in_use_mib * MIB
        budget.update(members=1)
        assert budget.allowances.unused.limit // MIB == unused_mib


@pytest.mark.parametrize(
    ("available_mib", "short_mib", "limit_mib"),
    [(128, 83, 89), (250, 135, 148), (256, 141, 154), (1024, 802, 853), (16_384, 14_489, 14_745)],
)
def test_a_node_is_short_by_what_it_holds_apart_from_its_buffers(
    monkeypatch, available_mib, short_mib, limit_mib
):
    monkeypatch.setattr(memory_budget, "available_bytes", lambda _, freed: available_mib * MIB)
    meter = FixedMeter()
    budget = new_budget(meter=meter)
    budget.allowances.log_tail.count(lambda: 30 * MIB)
    budget.buffers.connections.count(lambda: 40 * MIB)

    def use_at(held_mib):
        meter.in_use = (held_mib + 30) * MIB + CONNECTIONS_BYTES
        budget.update(members=1)
        return budget.use

    assert not use_at(short_mib).is_short and use_at(short_mib + 1).is_short
    assert not use_at(limit_mib).is_exhausted and use_at(limit_mib + 1).is_exhausted
    assert all(budget.take_update(now, activity=0) for now in (0, 2, 4)), "it may be relieved"


def test_a_heap_with_many_holes_is_short_before_it_is_exhausted(monkeypatch):
    monkeypatch.setattr(memory_budget, "available_bytes", lambda _, freed: 256 * MIB)
    meter = FixedMeter()
    budget = new_budget(meter=meter)
    meter.in_use = 100 * MIB

    def use_at(resident_mib):
        meter.resident_bytes = resident_mib * MIB
        budget.update(members=1)
        return budget.use

    assert use_at(225).used == meter.in_use
    assert use_at(226).is_short and not use_at(238).is_exhausted and use_at(239).is_exhausted
    budget.allowances.log_tail.count(lambda: 10 * MIB)
    assert not use_at(235).is_short, "buffers drain by themselves"


def test_a_plugins_large_chunks_count_before_a_snapshot_needs_them(monkeypatch):
    monkeypatch.setattr(memory_budget, "available_bytes", lambda _, freed: 256 * MIB)
    meter, state_size, rows = FixedMeter(), StateSize(), 60
    budget = new_budget(meter=meter)
    budget.allowances.plugin_snapshots.count(lambda: state_size.snapshot_bytes(lambda: rows))
    meter.in_use = (50 + rows) * MIB

    def is_short():
        budget.update(members=1)
        return budget.use.is_short

    def save(chunk_rows, is_lazy=True):
        chunks = [bytes(chunk_rows * MIB)] * (rows // chunk_rows)
        list(state_size.measure(chunks, rows, is_lazy))

    for _ in range(rows):
        state_size.on_applied(MIB)
    assert is_short(), "all rows may be in one chunk"
    save(chunk_rows=1)
    assert not is_short() and budget.use.used == meter.in_use
    save(chunk_rows=1, is_lazy=False)
    assert not is_short() and budget.use.used == meter.in_use + 25 * MIB
    save(chunk_rows=rows)
    assert is_short()


@pytest.mark.parametrize("held_mib", [60, 100, 135])
def test_a_plugins_estimate_is_corrected_before_it_makes_the_node_short(monkeypatch, held_mib):
    monkeypatch.setattr(memory_budget, "available_bytes", lambda _, freed: 256 * MIB)
    meter = FixedMeter()
    budget = new_budget(meter=meter)
    snapshots = budget.allowances.plugin_snapshots
    snapshots.count(lambda: snapshots.limit)
    meter.in_use = held_mib * MIB
    budget.update(members=1)
    assert budget.use.used > meter.in_use and not budget.use.is_short


def test_volatile_values_give_way_before_the_node_is_short(monkeypatch):
    monkeypatch.setattr(memory_budget, "available_bytes", lambda _, freed: 256 * MIB)
    meter = FixedMeter()
    budget = new_budget(NodeConfiguration.from_options({}, cache_memory_bytes="99GiB"), meter)
    allowances = budget.allowances
    cache = Memory(99 * GIB, int, allowances.caches, allowances.volatile_caches)
    allowances.volatile_caches.count(lambda: cache.volatile)
    cache.volatile = 50 * MIB
    meter.in_use = 138 * MIB
    budget.update(members=1)
    assert not budget.use.is_short and cache.excess() == 4 * MIB


def test_the_shares_follow_the_free_pool_and_the_snapshots_in_transfer(monkeypatch):
    monkeypatch.setattr(memory_budget, "available_bytes", lambda _, freed: GIB)
    budget = new_budget()

    def shares_mib():
        return sum(use.limit_bytes for use in budget.buffers.uses().values()) // MIB

    budget.update(members=1)
    pool, before = budget.allowances.unused.limit, shares_mib()
    budget.allowances.incoming_snapshots.count(lambda: 400 * MIB)
    budget.update(members=1)
    assert budget.allowances.unused.limit == pool - 400 * MIB
    assert 350 < before - shares_mib() <= 400


def test_the_buffered_bytes_are_those_of_all_buffers_and_of_no_stored_data():
    budget = new_budget()
    budget.allowances.log_tail.count(lambda: 1)
    budget.buffers.allowances.unsent_output.count(lambda: 20)
    budget.buffers.allowances.unsent_output.count(lambda: 300)
    budget.allowances.queues.count(lambda: 4_000)
    assert budget.buffered_bytes() == 321


def test_the_protocols_get_the_allowance_of_each_share_that_they_name():
    buffers = Buffers()
    for name, allowance in buffers.allowances._asdict().items():
        assert getattr(buffers.of_protocols, name, allowance) is allowance, name


def test_an_idle_node_reads_its_limits_less_often_until_it_has_work():
    budget = new_budget()
    due = [now for now in range(0, 24, 2) if budget.take_update(now, activity=0)]
    assert due == [0, 10, 20]
    assert budget.take_update(24, activity=1)
    assert budget.take_update(26, activity=2)


@pytest.mark.parametrize(
    ("mapped_mib", "freed_mib", "available_mib"),
    [(380, 0, 288), (380, 260, 336), (380, 240, 324), (120, 260, 344), (90, 0, 344)],
)
def test_new_data_can_reuse_the_heap_of_deleted_data_under_a_resource_limit(
    tmp_path, monkeypatch, mapped_mib, freed_mib, available_mib
):
    pages = MIB // resource.getpagesize()
    write(tmp_path, {"proc/self/statm": f"0 {80 * pages} 0 0 0 {mapped_mib * pages}"})
    limits = {resource.RLIMIT_DATA: 384 * MIB}
    monkeypatch.setattr(
        resource, "getrlimit", lambda kind: [limits.get(kind, resource.RLIM_INFINITY)]
    )
    assert available_bytes(root=tmp_path, freed=freed_mib * MIB) == available_mib * MIB
