"""How `set_many`, `delete_many` and `get_many` send many keys."""

import asyncio

import pytest

import coterie
from coterie.clients.cache import bulk_reads
from coterie.clients.cache import cache as cache_api
from coterie.clients.cache.bulk_writes import BULK_BYTES, FEW_KEYS, split
from coterie.clients.cache.heads import with_heads
from coterie.clients.cache.requests import AT_ONCE, BYTES_AT_ONCE, parts
from coterie.clients.core.core import Call
from coterie.clients.errors import error_of
from coterie.protocols.mesi.home.volatile import OTHER_TERM
from coterie.protocols.mesi.messages import (
    HEAD_MARK,
    READS_MAX,
    Delete,
    DeleteMany,
    Read,
    ReadMany,
    Set,
    SetMany,
)
from coterie.protocols.mesi.validation import VALUE_BYTES_MAX, validate

from support.clusters import new_cluster
from support.redis_server import NEEDED, redis_server

KEYS = [f"k{number}" for number in range(300)]


@pytest.fixture
def sent(monkeypatch):
    """The operations of the caches' batches."""
    operations, request_all = [], cache_api.request_all

    async def noting(channel, calls):
        operations.extend(call.operation for call in calls)
        return await request_all(channel, calls)

    monkeypatch.setattr(cache_api, "request_all", noting)
    monkeypatch.setattr(bulk_reads, "request_all", noting)
    return operations


@pytest.mark.slow
@pytest.mark.parametrize("durable", [True, False])
@pytest.mark.parametrize("near", [0, 1_000])
def test_a_batch_takes_one_write_for_each_partition(client, other, name, sent, durable, near):
    cache, reader = client.cache(name, durable=durable, near=near), other.cache(name, near=1_000)
    assert reader.get_many(KEYS) == cache.get_many(KEYS) == {}
    values = {key: key.encode() for key in KEYS}
    sent.clear()
    cache.set_many(values, ttl=60)
    assert [type(write) for write in sent] == [SetMany] * client._driver.core.partitions
    assert reader.get_many(KEYS) == cache.get_many(KEYS) == values
    assert 50 < cache.ttl("k7") <= 60
    sent.clear()
    assert cache.delete_many([*KEYS[1:], "absent"]) == len(KEYS) - 1
    assert [type(write) for write in sent] == [DeleteMany] * client._driver.core.partitions
    assert reader.get_many(KEYS) == cache.get_many(KEYS) == {"k0": b"k0"}


@pytest.mark.parametrize(("count", "write_back"), [(FEW_KEYS, False), (len(KEYS), True)])
def test_few_keys_and_those_of_a_write_back_cache_go_singly(client, name, sent, count, write_back):
    cache = client.cache(name, near=1_000, write_back=write_back)
    cache.set_many(dict.fromkeys(KEYS[:count], b"v"))
    assert [type(write) for write in sent] == [Set] * count


@pytest.mark.slow
@NEEDED
def test_keys_go_singly_to_a_redis_store(sent, monkeypatch):
    async def not_reported(channel):
        return False

    with redis_server() as server, new_cluster(1, store=server.url) as one, one.client() as client:
        cache = client.cache("c")
        cache.set_many(dict.fromkeys(KEYS, b"v"))
        assert cache.delete_many(KEYS) == len(KEYS)
        assert [type(write) for write in sent] == [Set] * len(KEYS) + [Delete] * len(KEYS)
        monkeypatch.setattr(cache_api, "has_redis_store", not_reported)
        cache.set_many(dict.fromkeys(KEYS, b"v"))
        assert cache.delete_many(KEYS) == len(KEYS)


def test_a_bounded_near_cache_reads_its_own_batch(client, name):
    cache = client.cache(name, near=1_000, consistency="bounded")
    cache.get_many(KEYS)
    assert cache._impl._lru.lines
    cache.set_many(dict.fromkeys(KEYS, b"v"))
    assert not cache._impl._lru.lines


def test_a_key_without_room_fails_alone(client, name):
    cache = client.cache(name, max_bytes=2_000_000)
    share = 2_000_000 // len(asyncio.run(cache_api.partitions(cache._channel)))
    with pytest.raises(coterie.TooLarge) as raised:
        cache.set_many({"large": bytes(share), **dict.fromkeys(KEYS, b"v")})
    assert raised.value.__notes__ == ["these keys may not have been written: 'large'"]
    assert sorted(cache) == sorted(KEYS)


@pytest.mark.parametrize(("bad", "error"), [("", coterie.BadName), (7, TypeError)])
def test_a_bad_key_stops_the_whole_batch(client, name, bad, error, monkeypatch):
    monkeypatch.setattr(cache_api, "KEYS_AT_ONCE", 100)
    cache = client.cache(name)
    with pytest.raises(error):
        cache.set_many(dict.fromkeys([*KEYS, bad], b"v"))
    assert not len(cache)


def test_a_volatile_batch_whose_home_has_changed_becomes_deletions(client, name, monkeypatch):
    cache, request_all = client.cache(name, durable=False), cache_api.request_all
    cache.set_many(dict.fromkeys(KEYS, b"old"))

    async def losing_sets(channel, calls):
        if type(calls[0].operation) is not SetMany:
            assert {type(call.operation) for call in calls} == {DeleteMany}
            return await request_all(channel, calls)
        for call in calls:
            call.result = OTHER_TERM
        return [error_of(OTHER_TERM)] * len(calls)

    monkeypatch.setattr(cache_api, "request_all", losing_sets)
    cache.set_many(dict.fromkeys(KEYS, b"new"))
    assert not len(cache)


def test_a_batch_reports_the_heads_that_it_replaces(client, name, monkeypatch):
    monkeypatch.setattr(cache_api, "STEP_S", 0.0)  # The call then resumes in other contexts.
    cache, values = client.cache(name), dict.fromkeys(KEYS, b"v") | {"k7": HEAD_MARK}
    cache.set_many(values)
    assert with_heads(cache.set_many, values) == (None, {"k7": HEAD_MARK})
    assert with_heads(cache.delete_many, KEYS) == (len(KEYS), {"k7": HEAD_MARK})


def test_only_the_keys_that_a_near_cache_can_keep_pass_through_it(client, name):
    client.cache(name).set_many(values := dict.fromkeys(KEYS, b"v"))
    cache = client.cache(name, near=10)
    assert list(cache.get_many(KEYS).items()) == list(values.items())
    assert cache.stats()["near"]["evictions"] == 0
    assert {key for _, key in cache._impl._lru.lines} == set(KEYS[-10:])


@pytest.mark.parametrize("keys", [KEYS, KEYS[: bulk_reads.INDIRECT_KEYS]])
def test_a_new_client_looks_for_the_homes_before_a_large_read(cluster, name, sent, keys):
    with cluster.client() as client:
        assert client.cache(name).get_many(keys) == {}
    assert type(sent[0]) is (Read if keys is KEYS else ReadMany)


@pytest.mark.parametrize("size", [0, BULK_BYTES // 3, VALUE_BYTES_MAX])
def test_each_write_of_a_split_is_valid_and_keeps_its_rows(size):
    keys = tuple(map(str, range(2 * READS_MAX + 1)))
    many = SetMany("c", keys, (bytes(size),) * len(keys), tuple(range(len(keys))))
    writes = list(split(many, range(len(keys)), partitions=1))
    assert not any(map(validate, writes))
    rows = [row for one in writes for row in (one.singles() if type(one) is SetMany else [one])]
    assert rows == many.singles()


def test_bulk_writes_count_by_their_keys_and_values_in_the_core():
    keys = tuple(map(str, range(READS_MAX)))
    deletions = [Call("mesi", DeleteMany("c", keys))] * 10
    assert [len(part) for part in parts(deletions, AT_ONCE)] == [8, 2]
    large = [Call("mesi", SetMany("c", keys[:2], (bytes(BYTES_AT_ONCE // 8),) * 2, (0, 0)))] * 5
    assert [len(part) for part in parts(large, AT_ONCE)] == [4, 1]


@pytest.mark.parametrize("is_async", [False, True])
def test_a_batch_that_meets_the_clients_limit_midway_is_indeterminate(
    cluster, other, name, monkeypatch, is_async
):
    values = dict.fromkeys(KEYS, b"v")

    async def write():
        async with coterie.AsyncClient(cluster.endpoints) as client:
            await client.cache(name).set_many(values)

    monkeypatch.setattr("coterie.clients.core.core.CALLS_MAX", 4)  # fewer than the partitions
    with pytest.raises(coterie.Indeterminate, match="partly applied: 4 operations are in flight"):
        if is_async:
            asyncio.run(write())
        else:
            with coterie.Client(cluster.endpoints) as client:
                client.cache(name).set_many(values)
    monkeypatch.undo()
    assert 0 < len(other.cache(name)) < len(KEYS)


def test_stats_omit_no_node_for_the_clients_own_limit(client, name, monkeypatch):
    cache = client.cache(name)
    assert len(cache.stats()["nodes"]) == 3
    monkeypatch.setattr("coterie.clients.core.cache.reads.READS_MAX", 1)
    with pytest.raises(coterie.Busy, match="reads are in flight"):
        cache.stats()


@pytest.mark.parametrize(("pages", "error"), [(0, coterie.Busy), (1, coterie.Indeterminate)])
def test_delete_prefix_is_busy_only_before_its_first_page(client, name, monkeypatch, pages, error):
    cache, request_all = client.cache(name), cache_api.request_all
    cache.set_many({f"k{number}": b"v" for number in range(2 * AT_ONCE)})
    is_admitted = iter([True] * pages)

    async def refusing(channel, calls):
        if next(is_admitted, False):
            return await request_all(channel, calls)
        return [coterie.Busy("overloaded")] * len(calls)

    with monkeypatch.context() as patch, pytest.raises(error, match="overloaded"):
        patch.setattr(cache_api, "request_all", refusing)
        cache.delete_prefix("k")
    assert (len(cache) < 2 * AT_ONCE) == bool(pages)
