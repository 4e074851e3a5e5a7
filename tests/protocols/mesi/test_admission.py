"""Which lines a busy near cache fetches."""

from coterie.protocols.mesi.cacher.eviction import BYPASSES, COHERENCE, Lease, Line, LruCache


def put(lru, keys):
    for key in keys:
        lru.put(("c", key), Line(b"", 1, 1, "S", Lease(1, 1, 1, 9.0), 9.0, 9.0))
    return lru


def test_a_free_place_admits_one_line():
    lru = put(LruCache(2, float), "a")
    assert lru.admits(("c", "b"), fetching=0)
    assert not lru.admits(("c", "c"), fetching=1)


def test_a_full_cache_admits_a_name_that_keeps_coming_up():
    lru = put(LruCache(2, float), "abc")
    assert not any(lru.admits(("c", key), 0) for key in "xyz" * 10)
    assert [lru.admits(("c", "a"), 0) for _ in range(BYPASSES + 1)] == [False] * BYPASSES + [True]


def test_an_invalidated_line_returns_at_once():
    lru = put(LruCache(2, float), "ab")
    lru.drop(("c", "a"), COHERENCE)
    assert put(lru, "c").admits(("c", "a"), 0)


def test_a_lenient_cache_admits_a_name_at_its_second_use():
    lru = put(LruCache(2, float), "abc")
    assert [lru.admits(("c", key), 0, strict=False) for key in "xxa"] == [False, True, True]
