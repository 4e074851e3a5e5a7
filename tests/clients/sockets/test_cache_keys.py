"""`ttl`, `replace`, `keys(prefix)` and `delete_prefix` in every cache mode and store."""

from __future__ import annotations

from itertools import count

import pytest

import coterie

from support.round_trips import round_trips


@pytest.mark.parametrize(
    ("deleted", "error"), [(0, coterie.Unavailable), (1, coterie.Indeterminate)]
)
def test_an_outage_after_a_deletion_is_indeterminate(cluster, name, deleted, error, monkeypatch):
    with cluster.client() as client:
        cache = client.cache(name)
        cache.set_many({f"k{number}": b"" for number in range(1_001)})  # over one page
        delete_many, batches = cache._impl.delete_many, count()

        async def failing(keys):
            if next(batches) == deleted:
                raise coterie.Unavailable("no leader")
            return await delete_many(keys)

        monkeypatch.setattr(cache._impl, "delete_many", failing)
        with pytest.raises(coterie.CoterieError, match="no leader") as caught:
            cache.delete_prefix("k")
        assert caught.type is error and (len(cache) < 1_001) == bool(deleted)


@pytest.mark.slow
def test_the_partitions_are_asked_together(cluster):
    with cluster.client() as client:
        cache = client.cache("asked together")
        cache.set_many({f"{prefix}{n}": b"" for prefix in "ab" for n in range(100)})
        assert round_trips(client, lambda: len(list(cache.keys("a")))) == (100, 1)
        assert round_trips(client, lambda: cache.delete_prefix("a")) == (100, 2)
        cache.set_many({f"c{n}": b"" for n in range(2_000)})
        assert round_trips(client, lambda: list(map(len, cache._pages()))) == ([1000, 1000, 100], 1)
