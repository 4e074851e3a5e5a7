"""Write-back caches against real nodes."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie

pytestmark = pytest.mark.slow


@pytest.fixture(params=[{}, {"durable": False}], ids=["durable", "volatile"])
def caches(cluster, request):
    """An owner's cache, and a function that opens it in another client."""
    name = request.node.name.replace("[", "-").rstrip("]")
    with cluster.client() as one, cluster.client() as other:
        yield (
            one.cache(name, near=4, write_back=True, **request.param),
            lambda **options: other.cache(name, **options, **request.param),
        )


def test_threads_write_while_lines_are_recalled(caches):
    owner, other = caches
    written = dict.fromkeys("abc", 0)

    def write(key):
        while reading:
            owner[key] = b"%d" % (written[key] + 1)
            written[key] += 1
            assert int(owner[key]) == written[key]

    reading = True
    with ThreadPoolExecutor() as pool:
        writers = pool.map(write, "abc")
        try:
            for key in "abc" * 3:
                assert written[key] <= int(other().get(key, 0))
        finally:
            reading = False
        list(writers)


@pytest.mark.parametrize("call", ["flush", "set", "close"])
def test_a_blocked_loop_loses_the_write_and_reports_its_key(cluster, name, call):
    async def main(other):
        async with cluster.async_client() as client:
            cache = client.cache(name, near=4, write_back=True)
            while not await cache.set("k", b"kept") or await cache.set("k", b"lost"):
                pass
            assert other.cache(name)["k"] == b"kept"  # blocks until the lease has expired
            with pytest.raises(coterie.DirtyLost, match="lease") as lost:
                if call == "set":
                    assert await cache.get("k") == b"kept"
                    await cache.set("k", b"refused")
                await (cache.flush() if call == "flush" else client.close())
            assert lost.value.keys == ["k"]
        assert other.cache(name)["k"] == b"kept"

    with cluster.client() as other:
        asyncio.run(main(other))


def test_concurrent_reads_of_cold_keys_leave_hot_lines_cached(cluster):
    async def main():
        async with coterie.AsyncClient(cluster.endpoints) as client:
            values = {str(number): b"%d" % number for number in range(1_000)}
            await client.cache("cold").set_many(values)
            await client.cache("cold").get_many(values)  # finds the homes
            cache, keys = client.cache("cold", near=50), iter(values)

            async def scan():
                for key in keys:
                    assert await cache.get(key) == values[key]

            await asyncio.gather(*(scan() for _ in range(64)))
            near = (await cache.stats())["near"]
            assert near["misses"]["cold"] == 1_000 and near["evictions"] < 500

    asyncio.run(main())


def test_invalid_write_back_arguments_are_refused():
    with coterie.Client() as client:
        with pytest.raises(ValueError, match="near="):
            client.cache("c", write_back=True)
        with pytest.raises(TypeError, match="True or False"):
            client.cache("c", near=1, write_back="no")
