"""The reserve of the caches' memory, on leaders and on smaller followers."""

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.mesi.messages import Clear, Configure, Delete, Set, Size
from coterie.protocols.mesi.state import machine
from coterie.protocols.plugin import Failure

from support.settings_cluster import SettingsCluster

LIMIT = 256 << 10


def limited(node="n1", kind="limit"):
    cluster = SettingsCluster()
    memory = cluster.plugins[node].memory
    setattr(memory, kind, LIMIT)
    return cluster, memory


def fill(cluster, cache=lambda n: "results", size=4_000):
    for n in range(200):
        if isinstance(result := cluster.call(1, Set(cache(n), str(n), bytes(size))), Failure):
            return result
    return None


@pytest.mark.parametrize("kind", ["limit", "default_limit"])
@pytest.mark.parametrize("node", ["n1", "n2"], ids=["leader", "follower"])
def test_whoever_fills_the_memory_is_refused_first(node, kind):
    cluster, memory = limited(node, kind)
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
    assert not memory.proposed


def test_writes_in_flight_count_towards_an_allowance():
    cluster, _ = limited()
    fill(cluster)
    for key in "abcde":
        cluster.send(1, Set("logins", key, bytes(3_000)))
    cluster.run(0.2)
    assert cluster.call(1, Size("logins")).count == 2


def test_small_caches_stay_within_the_reserve_and_leave_room_for_an_empty_one():
    cluster, memory = limited()
    assert fill(cluster, "tenant{}".format)
    assert all(cluster.call(1, Set(name, "k", bytes(1_300))).done for name in "abcd")
    assert fill(cluster, "tiny{}".format, 100)
    assert memory.measure_durable() <= LIMIT + LIMIT // 8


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
