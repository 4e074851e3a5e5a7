"""A cache's bounded counts."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie

from support.processes import until


@pytest.fixture(params=[{}, {"near": 10}, {"durable": False}], ids=str)
def cache(request, client, name):
    return client.cache(name, codec="msgpack", **request.param)


def test_concurrent_counts_stop_exactly_at_the_bound(cache):
    with ThreadPoolExecutor(8) as pool:
        counts = list(pool.map(lambda _: cache.count("seats", maximum=25), range(60)))
    assert sorted(count.total for count in counts if count) == list(range(1, 26))
    assert {count.total for count in counts if not count} == {25}
    assert cache.count("seats", -25, minimum=0) and not cache.count("seats", -1, minimum=0)


def test_a_call_with_an_id_is_safe_to_repeat(cache):
    assert cache.get("k") is None
    assert [cache.count("k", id=one, ttl=60).total for one in (b"a", b"b", b"a")] == [1, 2, 2]
    assert cache["k"] == [2, [b"b", b"a"]] and 0 < cache.ttl("k") <= 60
    assert cache.count("k", id=b"c", after=b"b") and cache["k"] == [3, [b"c", b"b"]]
    with pytest.raises(KeyError):
        cache.count("k", id=b"d", after=b"a")


@pytest.mark.parametrize("sliding", [False, True])
def test_a_window_refuses_until_time_has_passed_or_it_is_deleted(cache, other, sliding):
    def visit(key, window, by=1):
        return cache.count_recent(key, by, maximum=2, window=window, sliding=sliding)

    assert visit("slow", "1h", by=0) == coterie.Count(counted=True, total=0) and "slow" not in cache
    assert [visit("slow", "1h").counted for _ in range(4)] == [True, True, False, False]
    assert 3_500 < visit("slow", "1h").reset <= 3_600
    other.cache(cache.name).delete("slow")
    assert visit("slow", "1h").total == 1
    assert visit("fast", 0.2, by=2)
    until(lambda: visit("fast", 0.2, by=2), "the next window")


def test_mistakes_are_named(client, name):
    cache = client.cache(name)
    cache.incr("number")
    with pytest.raises(coterie.CoterieError, match="no count of this kind"):
        cache.count("number")
    with pytest.raises(TypeError, match="id must be bytes"):
        cache.count("k", id="text")
    with pytest.raises(ValueError, match="hash a longer one"):
        cache.count("k", id=bytes(33))
    with pytest.raises(ValueError, match="64 bits"):
        cache.count("k", maximum=2**63)
    with pytest.raises(ValueError, match="negative"):
        cache.count_recent("k", -1, maximum=1, window=1)
    with pytest.raises(ValueError, match="negative"):
        cache.count_recent("k", maximum=-1, window=1)
    with pytest.raises(ValueError, match="minimum=5 and maximum=2"):
        cache.count("k", minimum=5, maximum=2)
    with pytest.raises(ValueError, match="window="):
        cache.count_recent("k", maximum=1, window=0)
    with pytest.raises(TypeError, match="window"):
        cache.count_recent("k", maximum=1, window=None)
    with pytest.raises(coterie.BadName):
        cache.count("", 0)
