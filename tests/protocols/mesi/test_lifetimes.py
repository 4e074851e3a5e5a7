"""`status` says how long results last once their cache evicts them before their time."""

import pytest

from coterie.nodes.admin.diagnosis.limits import evicted_results
from coterie.nodes.admin.report import decode
from coterie.protocols.mesi.messages import Configure, GetCacheStats, Set
from coterie.protocols.mesi.state.lifetimes import SAMPLES_MAX, Lifetimes
from coterie.protocols.mesi.state.table import Row

from support.settings_cluster import SettingsCluster

RESULTS = "shop.tasks.results.recent"
DAY_US = 86_400_000_000


def write(cluster, count, pause_s, cache=RESULTS):
    """The cache holds ten results."""
    cluster.logs[1].machine._moment = cluster.logs[1].moment
    cluster.call(1, Configure(cache, durable=True, max_bytes=3 * 14_000, partitions=3))
    for _ in range(count):
        cluster.now += pause_s
        assert cluster.call(1, Set(cache, str(cluster.now), bytes(1_000), DAY_US)).done


def warnings(cluster):
    reports = {node: decode({"mesi": one.status()}) for node, one in cluster.plugins.items()}
    return [reason.message for reason in evicted_results(reports)]


def test_the_warning_follows_the_rate_of_results_and_ends():
    cluster = SettingsCluster()
    write(cluster, 10, 30)
    assert warnings(cluster) == []
    write(cluster, 1, 30)
    assert warnings(cluster) == [
        f"cache {RESULTS!r} evicts results before their time; they now last about 5 min"
    ]
    write(cluster, 11, 2)
    assert warnings(cluster)[0].endswith("about 20 s")
    cluster.now += 601
    assert warnings(cluster) == []


def test_another_cache_evicts_without_a_warning():
    cluster = SettingsCluster()
    write(cluster, 20, 1, "django-default")
    assert cluster.logs[1].machine.evictions and warnings(cluster) == []


def test_after_a_snapshot_the_figure_is_a_lower_bound():
    cluster = SettingsCluster()
    write(cluster, 10, 30)
    cluster.elect(1, "n2")
    cluster.run(2)
    write(cluster, 3, 30)
    assert warnings(cluster)[0].endswith("at least 60 s")


def test_only_the_readers_of_a_cache_learn_its_name():
    cluster = SettingsCluster()
    write(cluster, 20, 1)
    plugin = cluster.plugins["n1"]
    assert RESULTS in plugin.status()["evicted_results"]
    assert RESULTS not in str(plugin.access_policy.status(plugin.status(), lambda _: False))
    cluster.leaders[0] = ("n1", 1)
    assert RESULTS.encode() not in cluster.call(0, GetCacheStats()).status


def test_a_result_that_is_due_is_not_evicted_early():
    lifetimes = Lifetimes()
    lifetimes.on_written(1, 0)
    lifetimes.on_evicted(RESULTS, Row(1, b"", deadline_us=5), 5)
    assert not lifetimes.latest


@pytest.mark.parametrize("age_s", [5, 300, 20_000])
def test_a_bounded_number_of_samples_tell_any_age(age_s):
    lifetimes, end = Lifetimes(), 30_000
    for second in range(end + 1):
        lifetimes.on_written(second, second * 1_000_000)
    lifetimes.on_evicted(RESULTS, Row(end - age_s, b""), end * 1_000_000)
    assert age_s <= lifetimes.latest[RESULTS].age_us / 1e6 <= age_s * 17 / 16
    assert len(lifetimes._samples) <= SAMPLES_MAX
