"""The reserve of the caches' memory, on leaders and on smaller followers."""

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.mesi import quotas
from coterie.protocols.mesi.messages import (
    COUNTED,
    REFUSED,
    Clear,
    Configure,
    Count,
    Delete,
    GetTtl,
    Set,
    Size,
)
from coterie.protocols.mesi.state import machine
from coterie.protocols.plugin import Failure, Shortage

from support.settings_cluster import SettingsCluster

LIMIT = 256 << 10
FLOOR = LIMIT // 8 // 3 // 3
"""Of one partition: a third of the reserve, for three partitions."""


def limited(node="n1"):
    cluster = SettingsCluster()
    memory = cluster.plugins[node].memory
    memory.limit = LIMIT
    return cluster, memory


def fill(cluster, cache=lambda n: "results", size=4_000):
    for n in range(200):
        if isinstance(result := cluster.call(1, Set(cache(n), str(n), bytes(size))), Failure):
            return result
    return None


@pytest.mark.parametrize("node", ["n1", "n2"], ids=["leader", "follower"])
def test_whoever_fills_the_memory_is_refused_first(node):
    cluster, _ = limited(node)
    refusal = fill(cluster)
    use = next(cluster.plugins[node].shared_limits())
    assert refusal.code is Code.FULL and refusal.text.startswith(node)
    assert use.largest == "results" and refusal.text.endswith(use.advice())
    assert 0.98 < use.ratio < 1.02
    assert cluster.call(1, Set("logins", "k", bytes(5_000))).done
    assert cluster.call(1, Set("results", "0", bytes(4_000))).done, "it does not grow"
    assert cluster.call(1, Delete("results", "1")).done
    cluster.call(1, Clear("results"))
    assert cluster.call(1, Set("results", "k", bytes(100_000))).done
    assert not cluster.plugins["n1"]._quotas.account.proposed


def test_a_full_cache_refuses_only_the_counts_that_grow():
    cluster, _ = limited()
    cluster.call(1, Count("results", "slots"))
    fill(cluster)
    for size in (500, 0):
        for n in range(40):
            cluster.call(1, Set("results", f"{size}/{n}", bytes(size)))
    assert cluster.call(1, Count("results", "new")).code is Code.FULL
    growing = [cluster.call(1, Count("results", "slots", id=b"%32d" % n)) for n in range(20)]
    assert growing[-1].code is Code.FULL
    assert cluster.call(1, Count("results", "slots")).outcome == COUNTED
    assert cluster.call(1, Count("results", "new", maximum=0)).outcome == REFUSED


def evicting_cache_on_a_full_node(node="n1"):
    """The cache "pages" has ten rows in partition 1, far less than its `max_bytes`."""
    cluster, memory = limited(node)
    cluster.call(1, Configure("pages", durable=True, max_bytes=3 * LIMIT, partitions=3))
    for n in range(10):
        assert cluster.call(1, Set("pages", f"old{n}", bytes(2_000))).done
    assert fill(cluster).code is Code.FULL
    return cluster, memory


@pytest.mark.parametrize("node", ["n1", "n2"], ids=["leader", "follower"])
def test_a_cache_with_max_bytes_evicts_its_own_rows_on_a_full_node(node):
    cluster, _ = evicting_cache_on_a_full_node(node)
    tables = cluster.logs[1].machine.tables
    others, before = tables["results"].memory, tables["pages"].memory
    for n in range(50):
        assert cluster.call(1, Set("pages", f"new{n}", bytes(2_000))).done
    assert "new49" in tables["pages"].rows and "old0" not in tables["pages"].rows
    assert 0.8 * before < tables["pages"].memory < 1.2 * before
    assert tables["results"].memory == others


def test_a_burst_on_a_full_node_leaves_an_evicting_cache_no_larger():
    cluster, _ = evicting_cache_on_a_full_node()
    for n in range(50):
        cluster.send(1, Set("pages", f"new{n}", bytes(2_000)))
    cluster.run(0.2)
    assert 8 <= cluster.call(1, Size("pages")).count <= 12


def evicting(cluster, *caches):
    for cache in caches:
        cluster.call(1, Configure(cache, durable=True, max_bytes=3 * LIMIT, partitions=3))


def write(cluster, cache, count, size=100):
    for n in range(count):
        assert cluster.call(1, Set(cache, f"{size}/{n}", bytes(size))).done
    cluster.run(0.1)
    return cluster.logs[1].machine.tables[cache]


def test_one_large_write_on_a_full_node_does_not_empty_an_evicting_cache():
    cluster, _ = evicting_cache_on_a_full_node()
    assert cluster.call(1, Set("pages", "large", bytes(50_000))).done
    cluster.run(0.1)
    assert list(cluster.logs[1].machine.tables["pages"].rows) == ["old9", "large"]


@pytest.mark.parametrize("node", ["n1", "n2"], ids=["leader", "follower"])
def test_an_evicting_cache_grows_to_the_floor_after_others_have_used_up_the_reserve(node):
    cluster, _ = limited(node)
    evicting(cluster, "pages")
    fill(cluster)
    fill(cluster, lambda n: "".join(chr(ord("k") + int(digit)) for digit in str(n)))
    table = write(cluster, "pages", 50)
    assert FLOOR <= table.memory <= FLOOR + 1_000 and "100/49" in table.rows


def test_exhausted_memory_refuses_no_write_of_an_evicting_cache(monkeypatch):
    cluster = SettingsCluster()
    evicting(cluster, "pages")
    for has_lasted in (False, True):
        shortage = Shortage("n2", "memory", LIMIT // 8, LIMIT // 32, True, has_lasted)
        monkeypatch.setattr(cluster.plugins["n1"].port, "shortages", lambda _, s=shortage: [s])
        assert isinstance(cluster.call(1, Set("logins", "k", b"")), Failure)
        assert FLOOR <= write(cluster, "pages", 50).memory <= FLOOR + 1_000


def test_a_cache_below_the_floor_grows_at_the_cost_of_the_largest():
    cluster, memory = evicting_cache_on_a_full_node()
    evicting(cluster, "sessions")
    cluster.run(1)
    before = cluster.call(1, Size("pages")).count
    assert write(cluster, "sessions", 50).memory >= FLOOR
    pages = cluster.logs[1].machine.tables["pages"]
    assert len(pages.rows) < before and pages.memory >= 2 * FLOOR  # They share what is kept.
    assert memory.measure_durable() <= LIMIT


def test_many_evicting_caches_share_one_floor_and_leave_another_prefix_its_part():
    cluster, memory = limited()
    tenants = [f"tenant{n}" for n in range(40)]
    evicting(cluster, "pages", *tenants)
    fill(cluster)
    before, pages = memory.measure_durable(), write(cluster, "pages", 20)
    for tenant in tenants:
        assert write(cluster, tenant, 2, size=5_000).rows
    assert memory.measure_durable() <= before + FLOOR + 6_000
    assert pages.memory >= FLOOR // 3


def test_a_full_partition_takes_the_writes_of_an_evicting_cache(monkeypatch):
    for module in (machine, quotas):
        monkeypatch.setattr(module, "BYTES_MAX", LIMIT)
    cluster = SettingsCluster()
    cluster.logs[1].machine._moment = cluster.logs[1].moment
    evicting(cluster, "pages")
    before = write(cluster, "pages", 20, size=2_000).memory
    assert fill(cluster) == machine.FULL
    assert before <= write(cluster, "pages", 60, size=2_001).memory <= before + 5_000
    cluster.logs[1].moment.cluster_version = 10
    assert cluster.call(1, Set("pages", "large", bytes(20_000))) == machine.FULL


def test_writes_in_flight_count_towards_an_allowance():
    cluster, _ = limited()
    fill(cluster)
    for key in "abcde":
        cluster.send(1, Set("logins", key, bytes(3_000)))
    cluster.run(0.2)
    assert cluster.call(1, Size("logins")).count == 2


def test_the_caches_of_one_prefix_leave_the_reserve_to_others():
    cluster, memory = limited()
    assert fill(cluster, "tenant{}".format)
    assert all(cluster.call(1, Set(name, "k", bytes(1_300))).done for name in "abcd")
    assert fill(cluster, "tiny{}".format, 100)
    assert memory.measure_durable() <= LIMIT + LIMIT // 8


def test_the_small_caches_of_all_prefixes_stay_within_the_reserve():
    cluster, memory = limited()
    fill(cluster)
    assert fill(cluster, lambda n: "".join(chr(ord("k") + int(digit)) for digit in str(n)))
    assert LIMIT + LIMIT // 9 < memory.measure_durable() <= LIMIT + LIMIT // 7


def test_large_caches_do_not_stop_the_others_of_their_prefix():
    cluster, _ = limited()
    for cache in ("shop.carts", "shop.users"):
        assert cluster.call(1, Set(cache, "k", bytes(11_000))).done
    assert fill(cluster, lambda n: "shop.pages")
    assert cluster.call(1, Set("shop.sessions", "k", bytes(5_000))).done


def test_many_caches_are_visited_rarely(monkeypatch):
    cluster, _ = limited()
    fill(cluster)
    assert cluster.call(1, Set("logins", "k", bytes(4_000))).done
    quotas, visits = cluster.plugins["n1"]._quotas, []
    monkeypatch.setattr(quotas, "parts", lambda: visits.append(1) or [("c", "c", 0)] * 50_000)
    for _ in range(8):
        cluster.run(1)
        assert cluster.call(1, Set("logins", str(cluster.now), b"")).done
    assert len(visits) == 2


def test_small_caches_work_beside_stored_data_above_the_limit():
    cluster, memory = limited()
    fill(cluster)
    memory.limit //= 2
    cluster.call(1, Configure("pages", False, 0, 3))
    for cache in ("logins", "pages"):
        assert cluster.call(1, Set(cache, "k", bytes(2_000))).done
        assert cluster.call(1, Size(cache)).count == 1


def test_a_full_partition_has_a_reserve(monkeypatch):
    monkeypatch.setattr(machine, "BYTES_MAX", LIMIT)
    cluster = SettingsCluster()
    cluster.logs[1].machine._moment = cluster.logs[1].moment
    assert fill(cluster) == machine.FULL
    assert cluster.call(1, Set("logins", "k", bytes(5_000))).done


def test_older_volatile_values_never_exceed_a_given_limit():
    _, memory = limited()
    memory.volatile = 1_000
    memory.evict()
    memory.durable = LIMIT
    assert memory.excess() == 1_000


def test_a_row_that_grows_on_a_full_node_leaves_the_floor_to_the_others():
    cluster, _ = limited()
    evicting(cluster, "pages")
    table = write(cluster, "pages", 10, size=500)
    assert cluster.call(1, Set("pages", "page", bytes(30_000))).done
    assert fill(cluster).code is Code.FULL
    assert cluster.call(1, Set("pages", "page", bytes(40_000))).done
    cluster.run(0.1)
    assert "page" in table.rows and FLOOR - 1_000 < table.memory - 40_000 < FLOOR + 1_000


def test_an_evicting_cache_on_a_full_node_keeps_a_key_that_is_read():
    cluster, _ = evicting_cache_on_a_full_node()
    for n in range(30):
        assert cluster.call(1, GetTtl("pages", "old3")).version
        assert cluster.call(1, Set("pages", f"new{n}", bytes(2_000))).done
    assert "new9" not in cluster.logs[1].machine.tables["pages"].rows


def test_a_large_row_on_a_full_node_outlasts_the_next_small_writes():
    cluster, _ = evicting_cache_on_a_full_node()
    assert cluster.call(1, Set("pages", "part", bytes(50_000))).done
    assert "part" in write(cluster, "pages", 3).rows
    table = write(cluster, "pages", 60, size=101)
    assert "part" not in table.rows and table.memory < 50_000


def test_evicting_caches_give_way_to_one_that_evicts_nothing():
    cluster, memory = limited()
    evicting(cluster, *(sites := [f"{name}.results" for name in "abcd"]))
    for site in sites:
        write(cluster, site, 40, size=2_000)
    for n in range(40):
        assert cluster.call(1, Set("chords", str(n), bytes(4_000))).done
        cluster.run(0.2)
    assert memory.measure_durable() <= LIMIT
    for n in range(40, 100):
        cluster.call(1, Set("chords", str(n), bytes(4_000)))
        cluster.run(0.2)
    kept = sum(cluster.logs[1].machine.tables[site].memory for site in sites)
    assert 3 * FLOOR <= kept <= 6 * FLOOR
