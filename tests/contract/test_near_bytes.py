"""A near cache can be bounded in bytes."""

import tracemalloc

import pytest

from coterie.clients.contrib.django import CoterieCache


def growth(read, keys):
    tracemalloc.start()
    try:
        assert all(read(key) is not None for key in keys * 2)
        return tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


def test_the_values_stay_within_the_bound(client, name):
    keys = list(map(str, range(50)))
    client.cache(name).set_many(dict.fromkeys(keys, bytes(100_000)))
    assert growth(client.cache(name, near=1_000, near_bytes=500_000).get, keys) < 2_000_000
    assert growth(client.cache(name, near=1_000).get, keys) > 4_000_000


@pytest.mark.parametrize("write_back", [False, True])
def test_a_larger_value_is_read_from_the_cluster(client, name, write_back):
    cache = client.cache(name, near=10, near_bytes=100, write_back=write_back)
    for value in (b"small", bytes(101), bytes(102), b"small again", bytes(103), bytes(104)):
        cache["k"] = value
        assert cache["k"] == cache["k"] == value
    cache.flush()
    assert client.cache(name)["k"] == bytes(104)


@pytest.mark.parametrize("options", [{"near": 10, "near_bytes": 0}, {"near_bytes": 100}])
def test_a_bound_without_effect_is_refused(client, name, options):
    with pytest.raises(ValueError, match="near_bytes"):
        client.cache(name, **options)


@pytest.mark.slow
@pytest.mark.parametrize(("options", "is_bounded"), [({}, True), ({"NEAR": 1_000}, False)])
def test_django_holds_32_mib_unless_the_site_chose_a_size(cluster, name, options, is_bounded):
    writer, reader = (
        CoterieCache(cluster.endpoints, {"OPTIONS": {"NAME": name, **more}})
        for more in ({"NEAR": 0}, options)
    )
    keys = list(map(str, range(50)))
    for key in keys:
        writer.set(key, bytes(1_000_000))
    assert (growth(reader.get, keys) < 42 << 20) is is_bounded
    writer.clear()
