"""The Django cache backend honours what 0.9 stored."""

import pytest
from click.testing import CliRunner

from coterie.__main__ import cli
from coterie.clients.contrib._shared.names import valid_name
from coterie.clients.contrib.django import CoterieCache


@pytest.fixture
def cache(cluster, name):
    cache = CoterieCache(cluster.endpoints, {"OPTIONS": {"NAME": name, "TIMEOUT": 30}})
    with cache.client:
        yield cache


def test_an_integer_without_its_long_key_is_read_counted_and_deleted(cache, client, name):
    counted, untouched = "я" * 40 + "1", "я" * 40 + "2"
    assert cache.add("first", 0)
    for key in (counted, untouched):
        client.cache(name).set(valid_name(cache.make_key(key)), b"7")
    assert cache.get(untouched) == 7 and cache.incr(counted) == 8
    assert cache.keys("я*") == [counted]
    assert cache.delete_pattern("я*") == 2


@pytest.mark.parametrize("is_forced", [False, True])
def test_a_timeout_in_the_locks_cache_is_honoured(cluster, cache, client, name, is_forced):
    lock, timeouts = cache.lock("l", timeout=60), client.cache(f"{name}-locks")
    timeouts.set(lock.name, b"7", ttl=600)
    assert lock.locked() and not lock.acquire(blocking_timeout=0.05)
    if is_forced:
        env = {"COTERIE_ENDPOINTS": ",".join(cluster.endpoints)}
        assert CliRunner().invoke(cli, ["locks", "release", lock.name], env=env).exit_code == 0
    else:
        timeouts.touch(lock.name, 0.1)
    assert lock.acquire(blocking_timeout=30)
    lock.release()
