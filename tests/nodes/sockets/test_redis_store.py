"""The store on a real Redis: it does what its model in memory does, and fails as it should.

Skipped by name where there is no redis-server. Each test has servers of its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import redis

from coterie.nodes.stores import redis_store, scripts
from coterie.nodes.stores.memory import MemoryStore
from coterie.nodes.stores.redis_store import RedisStore
from coterie.protocols.errors import Code
from coterie.protocols.mesi.messages import HEAD_BYTES, HEAD_MARK
from coterie.protocols.mesi.store import (
    NEWER,
    SAME_END,
    STEP_KEYS,
    CountKeys,
    Fenced,
    KeyCount,
    Load,
    Loaded,
    Outcome,
    Prune,
    RaiseFence,
    RowToSave,
    Save,
    Scan,
    Scanned,
    Stored,
    StoredValue,
    Task,
    Wipe,
    Wiped,
)
from coterie.protocols.plugin import Failure

from support.ports import find_free
from support.processes import eventually, until
from support.redis_server import (
    NEEDED,
    RedisServer,
    redis_cluster,
    redis_replica,
    redis_sentinel,
    redis_server,
)

pytestmark = [pytest.mark.slow, NEEDED]

CLUSTER = 0xC07E
PARTITION = 7
PREFIX = f"coterie:{CLUSTER:016x}:{{{PARTITION}}}"


@asynccontextmanager
async def store_at(*urls: str) -> AsyncIterator[RedisStore]:
    words = (f"word{number}" for number in itertools.count())
    store = RedisStore(urls, lambda: CLUSTER, lambda: next(words))
    try:
        yield store
    finally:
        await store.close()


def keep(key: str, version: int, value: bytes | None, ttl_us: int = 0) -> RowToSave:
    return RowToSave("c", key, version, value, ttl_us)


async def save(store: RedisStore, *rows: RowToSave, token: int = 1) -> Outcome | Failure:
    return await store.execute(PARTITION, Save(token, rows))


async def load(store: RedisStore, *keys: str, token: int = 1) -> list[tuple[int, bytes] | None]:
    """(version, value) of each key."""
    loaded = await store.execute(PARTITION, Load(token, tuple(("c", key) for key in keys)))
    assert isinstance(loaded, Loaded), loaded
    return [None if row is None else (row.version, row.value) for row in loaded.rows]


async def raised(store: RedisStore, token: int = 1) -> Fenced:
    fenced = await store.execute(PARTITION, RaiseFence(token))
    assert isinstance(fenced, Fenced), fenced
    return fenced


def code(outcome: Outcome | Failure) -> Code:
    assert isinstance(outcome, Failure), outcome
    return outcome.code


# --- the model --------------------------------------------------------------------------------


def drawn_task(source: random.Random, version: int) -> Task:
    cache = source.choice(("c", "d:e"))
    token = source.choice((3, 3, 3, 3, 2, 4))
    names = tuple((cache, drawn_key(source)) for _ in range(source.randint(0, 5)))
    kind = source.randrange(11)
    assigned = source.choice((version, version, version - 5 if version > 5 else 0))
    if kind == 10:
        return Prune(token)
    if kind == 0:
        return RaiseFence(source.choice((1, 3, 3, 4)), assigned)
    if kind == 1:
        return CountKeys(cache)
    if kind == 2:
        return Scan(cache, source.choice(("", drawn_key(source))), source.randint(1, 4))
    if kind == 3:
        after = source.choice(("", "", drawn_key(source)))
        return Wipe(token, cache, max(1, version - source.randrange(20)), after, assigned)
    if kind < 6:
        return Load(token, names)
    head = bytes(HEAD_BYTES - source.choice((7, 8, HEAD_BYTES))) + HEAD_MARK + b"rest"
    rows = [
        RowToSave(
            cache,
            key,
            max(1, version - source.choice((0, 0, 0, 1, 30))),
            source.choice((None, b"", b"=-", head, source.randbytes(source.choice((3, 5000))))),
            source.choice((0, 0, 3_600_000_000, SAME_END)),
        )
        for _, key in names
    ]
    return Save(token, tuple(rows), assigned)


def drawn_key(source: random.Random) -> str:
    return source.choice(("a", "b", "ä", "a b", "{x}", "z" * 255, "\U0001f600", "("))


def comparable(outcome: Outcome | Failure) -> Any:
    """Without the server's name, and with the time that is left only told apart from none."""
    if isinstance(outcome, Failure):
        return outcome.code
    if isinstance(outcome, Loaded):
        rows = [row and (row.version, row.value, row.ttl_us > 0) for row in outcome.rows]
        return "Loaded", rows
    fields = {name: getattr(outcome, name) for name in outcome.__struct_fields__}
    return type(outcome).__name__, fields | {"run": None, "prune_in_us": None}


async def compare(urls: Sequence[str], flush: Callable[[], object], seed: int) -> None:
    source = random.Random(seed)
    model = MemoryStore(lambda: 0.0, lambda: "word")
    async with store_at(*urls) as store:
        for version in range(1, 400):
            if source.random() < 0.01:
                flush()
                model.flush()
            task = drawn_task(source, version)
            expected = model.execute(PARTITION, task)
            outcome = await store.execute(PARTITION, task)
            assert comparable(outcome) == comparable(expected), (seed, version, task)


def test_redis_does_what_the_model_does() -> None:
    with redis_server() as server:
        for seed in range(1, 6):
            server.flush()
            asyncio.run(compare([server.url], server.flush, seed))


def test_a_redis_cluster_does_what_the_model_does() -> None:
    with redis_cluster() as servers:

        def flush() -> None:
            for server in servers:
                server.flush()

        asyncio.run(compare([servers[1].url], flush, 6))


# --- fencing ----------------------------------------------------------------------------------


def test_tokens_below_the_fence_are_refused() -> None:
    async def test(server: RedisServer) -> None:
        async with store_at(server.url) as old, store_at(server.url) as new:
            assert (await raised(old, 4)).empty
            assert not (await raised(new, 5)).empty
            await save(new, keep("k", 10, b"new"), token=5)
            wipe = Wipe(4, "c", 99)
            for task in (RaiseFence(4), Load(4, (("c", "k"),)), wipe):
                assert code(await old.execute(PARTITION, task)) is Code.NOT_LEADER
            assert code(await save(old, keep("k", 11, b"old"), token=4)) is Code.NOT_LEADER
            assert await load(new, "k", token=5) == [(10, b"new")]
            assert type(await old.execute(PARTITION + 1, RaiseFence(1))) is Fenced

    on_server(test)


def test_what_comes_late_replaces_nothing_newer() -> None:
    async def test(server: RedisServer) -> None:
        async with store_at(server.url) as store:
            await raised(store)
            await save(store, keep("k", 2**53 + 1, b"later"), keep("gone", 8, None))
            assert type(await save(store, keep("k", 2**53, b"x"), keep("gone", 7, b"x"))) is Stored
            assert await load(store, "k", "gone") == [(2**53 + 1, b"later"), None]
            await store.execute(PARTITION, Wipe(1, "c", 2**53 + 2))
            await save(store, keep("k", 2**53 + 2, b"late too"))
            assert await load(store, "k") == [None]

    on_server(test)


def test_expired_values_are_absent() -> None:
    async def test(server: RedisServer) -> None:
        async with store_at(server.url) as store:
            await raised(store)
            rows = [keep(f"k{n}", 5, b"v", 20_000 if n % 2 else 0) for n in range(300)]
            await save(store, *rows, keep("hour", 5, b"v", 3_600_000_000))
            loaded = await store.execute(PARTITION, Load(1, (("c", "hour"), ("c", "k0"))))
            assert isinstance(loaded, Loaded)
            assert [row.ttl_us for row in loaded.rows if row] == [
                pytest.approx(3.6e9, rel=1e-2),
                -1,
            ]

            async def ended() -> bool:
                return await load(store, "k299") == [None]

            await eventually(ended, "an end of what lives 20 ms")
            tally = await store.execute(PARTITION, CountKeys("c"))
            assert isinstance(tally, KeyCount) and tally.count == 151
            scan = await store.execute(PARTITION, Scan("c", "k10", 3))
            assert isinstance(scan, Scanned) and scan.keys == ("k100", "k102", "k104")

    on_server(test)


def test_a_large_cache_is_scanned_and_wiped_in_steps() -> None:
    async def test(server: RedisServer) -> None:
        async with store_at(server.url) as store:
            await raised(store)
            keys = [f"k{number:04d}" for number in range(1_203)]
            for start in range(0, len(keys), 400):
                await save(store, *(keep(key, 9, b"v") for key in keys[start : start + 400]))
            await save(store, keep("k9999", 20, b"written after the wipe"))
            found: list[str] = []
            scan = Scanned("", (), "a")
            while scan.after:
                outcome = await store.execute(PARTITION, Scan("c", scan.after, 500))
                assert isinstance(outcome, Scanned)
                scan = outcome
                found += scan.keys
            assert found == [*keys, "k9999"]
            wiped = await store.execute(PARTITION, Wipe(1, "c", 10))
            assert isinstance(wiped, Wiped) and wiped.count == STEP_KEYS
            rest = await store.execute(PARTITION, Wipe(1, "c", 10, wiped.after))
            assert isinstance(rest, Wiped) and (rest.count, rest.after) == (203, "")
            scan = await store.execute(PARTITION, Scan("c", "", 10))  # type: ignore[assignment]
            assert scan.keys == ("k9999",) and not scan.after

    on_server(test)


# --- what befalls a server --------------------------------------------------------------------


def test_a_save_can_retain_the_expiry() -> None:
    async def test(server: RedisServer) -> None:
        async with store_at(server.url) as store:
            await raised(store)
            await save(store, keep("k", 1, b"1", ttl_us=60_000_000), keep("gone", 1, b"1", 1))

            async def ended() -> bool:
                return await load(store, "gone") == [None]

            await eventually(ended, "an end of what lives a millisecond")
            await save(store, keep("k", 2, b"2", SAME_END), keep("gone", 2, b"2", SAME_END))
            loaded = await store.execute(PARTITION, Load(1, (("c", "k"), ("c", "gone"))))
            assert isinstance(loaded, Loaded)
            row, gone = loaded.rows
            assert row is not None and row.value == b"2" and 0 < row.ttl_us < 60_000_000
            assert gone is None, "it had ended"

    on_server(test)


def test_a_flushed_redis_says_so() -> None:
    async def test(server: RedisServer) -> None:
        async with store_at(server.url) as store:
            before = await raised(store)
            server.flush()
            tasks = (Load(1, (("c", "k"),)), Save(1, (keep("k", 5, b"v"),)), CountKeys("c"))
            for task in (*tasks, Scan("c", "", 1), Wipe(1, "c", 9)):
                assert await store.execute(PARTITION, task) == Fenced("", True)
            after = await raised(store)
            assert after.empty and after.run != before.run
            assert await load(store, "k") == [None], "the save did nothing"

    on_server(test)


@pytest.mark.parametrize("append", [False, True])
def test_a_restarted_redis_has_a_new_identity(append: bool) -> None:
    async def test(server: RedisServer) -> None:
        async with store_at(server.url) as store:
            before = await raised(store)
            await save(store, keep("k", 5, b"v"))
            server.kill()
            assert code(await store.execute(PARTITION, Load(1, ()))) is Code.NO_STORE
            assert code(await save(store, keep("k", 6, b"w"))) is Code.STORE_UNSURE
            server.start()
            if append:
                assert await load(store, "k") == [(5, b"v")]
            else:
                assert await store.execute(PARTITION, Load(1, ())) == Fenced("", True)
            after = await raised(store, 2)
            assert after.empty is not append and after.run != before.run

    on_server(test, append=append)


def test_responses_are_not_mixed_up_after_a_pause() -> None:
    async def test(server: RedisServer) -> None:
        async with store_at(server.url) as store:
            await raised(store)
            await save(store, *(keep(f"k{n}", 5, b"%d" % n) for n in range(50)))
            server.pause()
            try:
                saves = [save(store, keep(f"k{n}", 6, b"late")) for n in range(10)]
                loads = [store.execute(PARTITION, Load(1, (("c", "k1"),))) for _ in range(10)]
                codes = [code(outcome) for outcome in await asyncio.gather(*saves, *loads)]
                assert codes == [Code.STORE_UNSURE] * 10 + [Code.NO_STORE] * 10
            finally:
                server.resume()
            # The home repeats the newest version it has; what lands late is no newer.
            repeated = [save(store, keep(f"k{n}", 7, b"newest")) for n in range(10)]
            assert {type(outcome) for outcome in await asyncio.gather(*repeated)} == {Stored}
            for _ in range(20):
                found = await asyncio.gather(*(load(store, f"k{n}") for n in range(50)))
                expected = [(7, b"newest") if n < 10 else (5, b"%d" % n) for n in range(50)]
                assert [row for (row,) in found] == expected

    on_server(test)


def test_a_redis_that_is_not_there_yet_is_found_later() -> None:
    server = RedisServer()

    async def test() -> None:
        async with store_at(server.url) as store:
            assert code(await store.execute(PARTITION, RaiseFence(1))) is Code.NO_STORE
            assert code(await save(store, keep("k", 1, b"v"))) is Code.NO_STORE, "never sent"
            assert store.status()["kind"] == ""
            server.start()
            assert (await raised(store)).empty
            assert store.status()["kind"] == "redis"

    try:
        asyncio.run(test())
    finally:
        server.close()


def test_large_values_come_in_parts() -> None:
    async def test(server: RedisServer) -> None:
        model = MemoryStore(lambda: 0.0, lambda: "word")
        model.execute(PARTITION, RaiseFence(1))
        rows = tuple(keep(f"k{number}", 1, bytes(400_000)) for number in range(5))
        names = tuple((row.cache, row.key) for row in rows)
        async with store_at(server.url) as store:
            await raised(store)
            for row in rows:
                assert isinstance(await save(store, row), Stored)
            model.execute(PARTITION, Save(1, rows))
            found = await store.execute(PARTITION, Load(1, names))
            expected = model.execute(PARTITION, Load(1, names))
            assert isinstance(found, Loaded) and isinstance(expected, Loaded)
            assert found.rows == expected.rows and len(found.rows) == 3

    on_server(test)


def test_a_redis_behind_some_that_hang_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """The attempt to connect goes on after its caller has timed out."""
    monkeypatch.setattr("coterie.nodes.stores.connector.SOCKET_S", 0.3)

    async def test(server: RedisServer) -> None:
        hanging = [await asyncio.start_server(lambda *_: None, "127.0.0.1", 0) for _ in range(2)]
        ports = [one.sockets[0].getsockname()[1] for one in hanging]
        urls = (*(f"redis://127.0.0.1:{port}/0" for port in ports), server.url)
        store = RedisStore(urls, lambda: 1, lambda: "word")

        async def fenced() -> bool:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.2):
                    return type(await store.execute(PARTITION, RaiseFence(1))) is Fenced
            return False

        await eventually(fenced, "the server behind those that hang")
        assert store.status()["kind"] == "cluster"
        await store.close()
        for one in hanging:
            one.close()

    with redis_cluster() as servers:
        asyncio.run(test(servers[0]))


def test_scripts_are_reloaded_after_a_script_flush() -> None:
    async def test(server: RedisServer) -> None:
        async with store_at(server.url) as store:
            await raised(store)
            server.client.script_flush()
            assert type(await save(store, keep("k", 5, b"v"))) is Stored
            assert await load(store, "k") == [(5, b"v")]

    on_server(test)


def test_a_full_redis_saves_committed_writes_and_refuses_new_ones() -> None:
    async def test(server: RedisServer) -> None:
        async with store_at(server.url) as store:
            await raised(store)
            server.client.config_set("maxmemory", 1)
            assert (await save(store, keep("k", 5, b"v"))).refusal.code is Code.FULL
            assert await load(store, "k") == [(5, b"v")] and store.status()["full"]
            server.client.config_set("maxmemory", 0)
            assert (await store.execute(PARTITION, Load(1, ()))).refusal is None

    on_server(test)


def test_a_full_redis_can_be_emptied_and_has_a_next_home() -> None:
    async def test(server: RedisServer) -> None:
        async with store_at(server.url) as store:
            server.client.config_set("maxmemory", 1)
            await raised(store)
            server.client.config_set("maxmemory", 0)
            await save(store, *(keep(key, 5, b"v") for key in "abc"))
            server.client.config_set("maxmemory", 1)
            await raised(store, 2)
            assert await load(store, "a", token=2) == [(5, b"v")]
            assert type(await save(store, keep("a", 6, None), token=2)) is Stored
            # Writes that wait beside a deletion must not keep it from making room.
            both = keep("b", 7, b"w"), keep("c", 7, None)
            assert type(await save(store, *both, token=2)) is Stored
            wiped = await store.execute(PARTITION, Wipe(2, "c", 8))
            assert isinstance(wiped, Wiped) and wiped.count == 1
            assert await load(store, *"abc", token=2) == [None, None, None]

    on_server(test)


def test_a_redis_that_evicts_is_warned_of(caplog: pytest.LogCaptureFixture) -> None:
    async def test(server: RedisServer) -> None:
        server.client.config_set("maxmemory-policy", "allkeys-lru")
        server.client.config_set("maxmemory", 100_000_000)
        async with store_at(server.url) as store:
            await store.check()
        assert "maxmemory-policy is allkeys-lru" in str([r.__dict__ for r in caplog.records])

    on_server(test)


def test_a_fault_is_reported_until_checks_succeed_however_late_they_run(monkeypatch):
    async def test(server):
        async with store_at(server.url) as store:
            await raised(store, 2)
            await store.execute(PARTITION, RaiseFence(1, still_leader=True))
            later = time.monotonic() + 60  # as on a stalled node
            monkeypatch.setattr(redis_store, "time", SimpleNamespace(monotonic=lambda: later))
            assert store.status()["failure"] == NEWER.text
            monkeypatch.setattr(redis_store, "CHECK_S", 0)
            store.start_monitor(asyncio.get_running_loop())
            await eventually(lambda: store.status()["up"], "the end of the fault")

    on_server(test)


def test_the_monitor_ends_although_a_check_swallows_its_cancellation(monkeypatch):
    async def test(server):
        checks = []

        async def check():
            checks.append(asyncio.current_task())
            if len(checks) > 1:
                raise asyncio.CancelledError  # so that a failing test ends
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

        async with store_at(server.url) as store:
            monkeypatch.setattr(store, "check", check)
            store.start_monitor(asyncio.get_running_loop())
            await eventually(lambda: checks, "a check")
        assert len(checks) == 1 and checks[0].done()

    monkeypatch.setattr(redis_store, "CHECK_S", 0)
    on_server(test)


def test_passwords_are_used_and_never_shown() -> None:
    async def test(server: RedisServer) -> None:
        async with store_at(server.url) as store:
            assert (await raised(store)).empty
            assert "secret" not in str(store.status())
            assert str(server.port) in store.status()["url"]
        async with store_at(server.url.replace("secret", "wrong")) as store:
            refused = await store.execute(PARTITION, RaiseFence(1))
            assert code(refused) is Code.NO_STORE and "secret" not in str(refused)

    with redis_server(password="secret") as server:
        asyncio.run(test(server))


@pytest.mark.parametrize(
    "url",
    ["redis://{}", "redis://{}/1", "redis://:secret@{}", "redis+sentinel://{}/main"],
)
def test_a_reply_before_the_first_command_is_reported(url, caplog):
    """A real Redis exempts loopback from protected mode; the Compose tests use one."""
    reply = "DENIED Redis is running in protected mode"

    def refuse(_, writer):
        writer.write(f"-{reply}\r\n".encode())
        writer.close()

    async def test():
        async with await asyncio.start_server(refuse, "127.0.0.1") as server:
            port = server.sockets[0].getsockname()[1]
            async with store_at(url.format(f"127.0.0.1:{port}")) as store:
                assert f"refuses: {reply}" in (await save(store, keep("k", 1, b"v"))).text
                assert reply in store.status()["failure"]

    asyncio.run(test())
    assert reply in str([record.__dict__ for record in caplog.records])


@pytest.mark.parametrize("clustered", [False, True])
def test_a_refused_reconnect_is_reported_with_its_reply(clustered):
    async def test(server):
        async with store_at(server.url) as store:
            await raised(store)
            server.client.config_set("maxclients", 1)
            server.client.client_kill_filter(_type="normal")
            await store.execute(PARTITION, RaiseFence(1))  # may still use the old connection
            for _ in range(3):
                with pytest.raises(redis.ConnectionError, match="max number of clients"):
                    await store.check()
            for _ in range(3):
                refused = await save(store, keep("k", 1, b"v"))
                assert isinstance(refused, Failure)
                # With Redis Cluster, only the check gets the reply, and `status` shows that.
                assert clustered or "refuses: ERR max number of clients" in refused.text
            server.client.config_set("maxclients", 100)
            assert await load(store, "k") == [None]

    with cluster_node() if clustered else redis_server() as server:
        if clustered:
            server.client.execute_command("CLUSTER ADDSLOTSRANGE", 0, 16383)
            wait_for_cluster(server)
        asyncio.run(test(server))


def test_a_connection_closed_without_a_reply_is_no_refusal():
    async def test():
        async with await asyncio.start_server(lambda _, w: w.close(), "127.0.0.1") as server:
            port = server.sockets[0].getsockname()[1]
            async with store_at(f"redis://127.0.0.1:{port}") as store:
                failure = await save(store, keep("k", 1, b"v"))
                assert "does not answer" in failure.text and "protected mode" in failure.text

    asyncio.run(test())


# --- a cluster of three masters ---------------------------------------------------------------


def test_partitions_go_to_the_master_of_their_slot() -> None:
    async def test(servers: list[RedisServer]) -> None:
        async with store_at(f"redis://127.0.0.1:{find_free(1)[0]}/0", servers[0].url) as store:
            for group in range(1, 13):
                row = RowToSave("c", "k", 5, b"%d" % group)
                assert type(await store.execute(group, RaiseFence(2))) is Fenced
                assert type(await store.execute(group, Save(2, (row,)))) is Stored
            assert store.status()["kind"] == "cluster"
            assert all(server.client.dbsize() > 0 for server in servers), "each has a part"
            for group in range(1, 13):
                loaded = await store.execute(group, Load(2, (("c", "k"),)))
                assert isinstance(loaded, Loaded) and loaded.rows == (
                    StoredValue(5, b"%d" % group),
                )
                assert code(await store.execute(group, Load(1, ()))) is Code.NOT_LEADER
            servers[2].kill()
            outcomes = [await store.execute(group, Load(2, ())) for group in range(1, 13)]
            failed = [outcome for outcome in outcomes if isinstance(outcome, Failure)]
            assert 0 < len(failed) < 12 and {f.code for f in failed} == {Code.NO_STORE}

    with redis_cluster() as servers:
        asyncio.run(test(servers))


def on_server(test: Callable[[RedisServer], Awaitable[None]], *, append: bool = False) -> None:
    with redis_server(append=append) as server:
        asyncio.run(test(server))  # type: ignore[arg-type]


def test_the_layout_has_a_version_and_a_newer_one_is_left_untouched():
    async def run(server):
        async with store_at(server.url) as store:
            await raised(store)
            (layout,), (fence,) = server.client.keys("*:layout"), server.client.keys("*:fence")
            assert server.client.getset(layout, 9) == b"1"
            before = server.client.get(fence)
            failure = await store.execute(PARTITION, RaiseFence(2))
            assert "layout version 9, but this node reads version 1" in failure.text
            assert (server.client.get(layout), server.client.get(fence)) == (b"9", before)

    with redis_server() as server:
        asyncio.run(run(server))


def without_info(server):
    server.client.execute_command("ACL SETUSER app on >pw ~coterie:* +@all -@dangerous")
    return server.url.replace("//", "//app:pw@")


async def refusal_of(*urls):
    async with store_at(*urls) as store:
        return (await store.execute(PARTITION, RaiseFence(1))).text


async def fence_when_possible(store):
    async def fenced():
        return type(await store.execute(PARTITION, RaiseFence(2))) is Fenced

    await eventually(fenced, "a primary")
    return await raised(store, 2)


def test_a_rollback_is_detected_without_info():
    async def test(server):
        await compare([without_info(server)], server.flush, 7)
        server.flush()
        async with store_at(without_info(server)) as store:
            before = await raised(store)
            await save(store, keep("k", 5, b"old"))
            server.client.save()
            await save(store, keep("k", 6, b"new"))
            server.restart()
            without_info(server)
            await store.execute(PARTITION, Load(1, ()))  # may find the closed connection
            assert await save(store, keep("other", 7, b"v")) == Fenced("", True)
            assert await store.execute(PARTITION, Load(1, ())) == Fenced("", True)
            assert (await raised(store, 2)).run != before.run
            assert await load(store, "k", token=2) == [(5, b"old")]

    on_server(test)


def test_servers_that_could_be_stale_are_refused():
    async def test(primary):
        with redis_replica(primary) as other:
            for url in (other.url, without_info(other)):
                assert "is a replica" in await refusal_of(url)
            other.client.replicaof("NO", "ONE")
            assert "independent" in await refusal_of(primary.url, other.url)
            other.pause()
            assert "independent" in await refusal_of(primary.url, other.url)

    on_server(test)


def test_a_demoted_primary_serves_no_read_and_is_left():
    async def test(old):
        with redis_replica(old) as new:
            async with store_at(new.url, old.url) as store:
                before = await raised(store)
                new.client.replicaof("NO", "ONE")
                old.client.replicaof("127.0.0.1", new.port)
                assert "replica" in (await store.execute(PARTITION, Load(1, ()))).text
                assert (await raised(store, 2)).run != before.run

    on_server(test)


def test_a_demoted_primary_that_serves_no_stale_data_is_left():
    async def test(server):
        with redis_server() as lost:
            async with store_at(server.url) as store:
                await raised(store)
                lost.pause()
                server.client.config_set("replica-serve-stale-data", "no")
                server.client.replicaof("127.0.0.1", lost.port)
                await store.execute(PARTITION, Load(1, ()))
                assert "name the primary" in (await store.execute(PARTITION, Load(1, ()))).text

    on_server(test)


def sentinel_url(*sentinels):
    hosts = ",".join(f"127.0.0.1:{one.port}" for one in sentinels)
    return f"redis+sentinel://{hosts}/main/0?sentinel_password=watch"


def test_a_sentinel_failover_is_followed():
    async def test(old):
        with redis_replica(old) as new, redis_sentinel(old) as sentinel:
            url = sentinel_url(sentinel)
            assert "is a Sentinel" in await refusal_of(sentinel.url)
            assert "'other'" in await refusal_of(url.replace("main", "other"))
            async with store_at(url) as store:
                await raised(store)
                await save(store, keep("k", 5, b"v"))
                until(lambda: new.client.keys("*:v:*"), "the replicated value")
                # Now, because the sentinel closes all connections of a server that it promotes.
                new_run = new.client.info()["run_id"]

                def fail_over():
                    with contextlib.suppress(redis.ResponseError):  # no replica is known yet
                        return sentinel.client.execute_command("SENTINEL", "FAILOVER", "main")

                async def moved():
                    await store.check()
                    fenced = await store.execute(PARTITION, RaiseFence(1))
                    return type(fenced) is Fenced and fenced.run.startswith(new_run)

                until(fail_over, "a failover")
                await eventually(moved, "the new primary")
                sentinel.kill()
                await store.check()
                assert "no sentinel" in store.status()["warning"]
                assert await load(store, "k") == [(5, b"v")]

    on_server(test)


def test_the_sentinel_with_the_highest_epoch_is_believed():
    async def test(one):
        with redis_server() as other:
            new, old = sorted((one, other), key=lambda server: server.url)
            with redis_sentinel(old) as stale, redis_sentinel(new, 1) as current:
                async with store_at(sentinel_url(stale, current)) as store:
                    await raised(store)
                assert new.client.dbsize() and not old.client.dbsize()

    on_server(test)


def test_a_redis_cluster_gets_the_same_checks():
    async def test(servers, spare):
        spare.client.execute_command("CLUSTER ADDSLOTS", 0)
        assert "different Redis Clusters" in await refusal_of(servers[0].url, spare.url)
        spare.client.execute_command("CLUSTER DELSLOTS", 0)
        async with store_at(*map(without_info, servers)) as store:
            await raised(store)
            assert (await save(store, keep("k", 5, b"v"))).refusal is None
        owner, other, _ = sorted(servers, key=lambda server: -server.client.dbsize())
        async with store_at(other.url) as store:
            owner.client.config_set("maxmemory-policy", "volatile-lru")
            owner.client.config_set("maxmemory", 1)
            assert (await raised(store)).refusal.code is Code.FULL
            await store.check()
            assert "volatile-lru" in store.status()["warning"]
            owner.client.config_set("maxmemory", 0)

            def replicate():
                with contextlib.suppress(redis.ResponseError):  # the owner is not known yet
                    name = owner.client.execute_command("CLUSTER", "MYID")
                    return spare.client.execute_command("CLUSTER", "REPLICATE", name)

            for server in servers:
                spare.client.execute_command("CLUSTER MEET", "127.0.0.1", server.port)
            until(replicate, "a replica")
            until(lambda: spare.client.info().get("master_link_status") == "up", "replication")
            for server in servers:
                until(
                    lambda s=server: b"slave" in s.client.execute_command("CLUSTER", "NODES"),
                    "gossip",
                )
            # Without an election, which Redis may abandon on a busy machine.
            spare.client.execute_command("CLUSTER", "FAILOVER", "TAKEOVER")
            until(lambda: owner.client.info()["role"] == "slave", "the failover")
            owner.kill()
            assert (await fence_when_possible(store)).run.startswith(spare.client.info()["run_id"])
            assert await load(store, "k", token=2) == [(5, b"v")]

    with redis_cluster() as servers, contextlib.closing(RedisServer(clustered=True)) as spare:
        spare.start()
        asyncio.run(test(servers, spare))


def test_a_certificate_must_name_the_host(tmp_path):
    command = "openssl req -x509 -newkey ed25519 -nodes -keyout k -out c -subj /CN=localhost"
    subprocess.run(command.split(), cwd=tmp_path, capture_output=True, check=True)

    async def test(server):
        (port,) = find_free(1)
        server.client.config_set(
            "tls-cert-file", f"{tmp_path}/c", "tls-key-file", f"{tmp_path}/k",
            "tls-auth-clients", "no", "tls-port", port,
        )  # fmt: skip
        rest = f":{port}?ssl_ca_certs={tmp_path}/c"
        assert "mismatch" in await refusal_of(f"rediss://127.0.0.1{rest}")
        async with store_at(f"rediss://localhost{rest}") as store:
            await raised(store)

    on_server(test)


# --- failover epochs --------------------------------------------------------------------------


def test_a_replaced_primary_is_never_used_again():
    async def test(old):
        with redis_server() as new, redis_sentinel(old) as stale, redis_sentinel(new, 1) as current:
            url = sentinel_url(stale, current)
            async with store_at(url) as store, store_at(url) as restarted:
                assert (await raised(store)).failover_epoch == 1
                current.kill()
                await store.check()
                await raised(store, 2)
                refused = await restarted.execute(PARTITION, RaiseFence(3, failover_epoch=1))
                assert "missed failover 1" in refused.text
                assert code(await restarted.execute(1, RaiseFence(1))) is Code.NO_STORE
                assert not old.client.dbsize()
                current.start()
                assert not (await raised(restarted, 3)).empty

    on_server(test)


def test_sentinels_that_all_lost_their_epoch_are_believed():
    async def test(server):
        with redis_sentinel(server) as sentinel:
            async with store_at(sentinel_url(sentinel)) as store:
                fenced = await store.execute(PARTITION, RaiseFence(1, failover_epoch=9))
                assert fenced.failover_epoch == 0

    on_server(test)


# --- a store that is ahead of the log ---------------------------------------------------------


def test_a_newer_store_is_refused_and_keeps_its_fence():
    async def test(server):
        async with store_at(server.url) as store:
            await raised(store, 2)
            await save(store, keep("k", 9, b"v"), token=2)
            assert await store.execute(PARTITION, RaiseFence(3, assigned=8)) == NEWER
            assert await store.execute(PARTITION, RaiseFence(1, still_leader=True)) == NEWER
            assert store.status()["failure"] == NEWER.text
            assert type(await store.execute(PARTITION, RaiseFence(2, assigned=9))) is Fenced

    on_server(test)


def test_newer_values_from_released_nodes_swallow_no_write():
    async def test(server):
        for task in (Save(1, (keep("k", 5, b"new"),), 4), Wipe(1, "c", 5, "", 5)):
            server.flush()
            async with store_at(server.url) as store:
                await raised(store)
                for key, version in (("k", 9), ("tie", 3)):
                    server.client.set(f"{PREFIX}:v:c\0{key}", b"%020d=old" % version)
                    server.client.zadd(f"{PREFIX}:k:c", {key: 0})
                await save(store, keep("tie", 3, b"new"))
                assert await load(store, "tie") == [(3, b"new")]
                assert await store.execute(PARTITION, task) == NEWER
                assert await store.execute(PARTITION, RaiseFence(2, assigned=5)) == NEWER

    on_server(test)


# --- bounded work and space -------------------------------------------------------------------


def add_expired(server, cache, count):
    """Fill a cache's indexes as a mass expiry leaves them."""
    keys = [f"k{number:05d}" for number in range(count)]
    server.client.zadd(f"{PREFIX}:k:{cache}", dict.fromkeys(keys, 0))
    server.client.zadd(f"{PREFIX}:x:{cache}", dict.fromkeys(keys, 1))


async def prune_all(store, token=1):
    while (await store.execute(PARTITION, Prune(token))).prune_in_us >= 0:
        await asyncio.sleep(0.01)


@pytest.mark.parametrize("kind", [Scan, Wipe, Prune])
def test_each_step_examines_a_bounded_number_of_expired_keys(kind):
    async def test(server):
        async with store_at(server.url) as store:
            await raised(store)
            await save(store, keep("z", 1, b"v"))
            add_expired(server, "c", 2 * STEP_KEYS + 10)
            server.client.zadd(f"{PREFIX}:prune", {"c": 0})
            task = {Scan: Scan("c", "", 5), Wipe: Wipe(1, "c", 2), Prune: Prune(1)}[kind]
            for left in (STEP_KEYS + 10, 10, 0):
                outcome = await store.execute(PARTITION, task)
                assert server.client.zcard(f"{PREFIX}:x:c") == left
                assert kind is Prune or bool(outcome.after) == bool(left)
            assert server.client.zcard(f"{PREFIX}:k:c") == (kind is not Wipe)

    on_server(test)


def test_a_cache_with_only_expired_keys_is_cleared_in_one_step():
    async def test(server):
        async with store_at(server.url) as store:
            await raised(store)
            add_expired(server, "c", 3 * STEP_KEYS)
            wiped = await store.execute(PARTITION, Wipe(1, "c", 2))
            assert (wiped.count, wiped.after) == (0, "") and not server.client.keys("*:c")

    on_server(test)


def test_pruning_is_due_only_when_a_key_expires():
    async def test(server):
        async with store_at(server.url) as store:
            assert (await raised(store)).prune_in_us == -1
            assert (await save(store, keep("kept", 1, b"v"))).prune_in_us == -1
            assert (await save(store, keep("k", 2, b"v", 3_600_000_000))).prune_in_us > 3e9
            assert (await raised(store, 2)).prune_in_us > 3e9
            stored = await save(store, keep("k", 3, b"v", 1_000), token=2)
            assert 0 <= stored.prune_in_us <= 1_001_000
            server.client.config_set("maxmemory", 1)
            await prune_all(store, 2)
            assert server.client.zrange(f"{PREFIX}:k:c", 0, -1) == [b"kept"]
            assert not server.client.exists(f"{PREFIX}:x:c")

    on_server(test)


def test_indexes_that_a_released_node_wrote_are_found_and_pruned():
    async def test(server):
        async with store_at(without_info(server)) as store:
            await raised(store)
            server.client.mset({f"foreign{number}": 1 for number in range(3 * STEP_KEYS)})
            server.client.set(f"{PREFIX}:fence", b"%020d:word" % 2)
            for number in range(scripts.PRUNED_CACHES + 5):
                add_expired(server, f"c{number}*", 2)
            assert (await raised(store, 3)).prune_in_us == 0
            await prune_all(store, 3)
            assert not server.client.keys(f"{PREFIX}:[kx]:*")
            assert (await raised(store, 4)).prune_in_us == -1

    on_server(test)


TEXT_ONLY = """
local real = redis
local function checked(call)
    return function(...)
        for _, argument in ipairs({...}) do assert(type(argument) == 'string', 'not text') end
        return call(...)
    end
end
local redis = {call = checked(real.call), pcall = checked(real.pcall)}
"""


def test_scripts_pass_only_text_to_commands(monkeypatch):
    """Redis 7.2.0 to 7.2.4 write round numbers with an exponent, and then reject them."""
    for name, script in list(vars(redis_store).items()):
        if isinstance(script, redis_store._Script):
            monkeypatch.setattr(redis_store, name, redis_store._Script(TEXT_ONLY + script.source))

    async def test(server):
        await compare([server.url], server.flush, 8)
        server.flush()
        server.client.set(f"{PREFIX}:fence", b"%020d:word" % 1)
        async with store_at(server.url) as store:
            await raised(store)
            await save(store, keep("z", 1, b"v", 100_000_000_000))
            assert 9e7 < server.client.pttl(f"{PREFIX}:v:c\0z") <= 1e8
            add_expired(server, "c", 5)
            await store.execute(PARTITION, Prune(1))
            assert server.client.zcard(f"{PREFIX}:k:c") == 1

    on_server(test)


# --- changes to a Redis Cluster ---------------------------------------------------------------


@contextlib.contextmanager
def cluster_node(*arguments):
    with contextlib.closing(RedisServer(clustered=True, append=True)) as server:
        server.arguments = list(arguments)
        server.start()
        yield server


def wait_for_cluster(server):
    until(lambda: b"state:ok" in server.client.execute_command("CLUSTER", "INFO"), "a cluster")


def test_a_redis_cluster_is_found_again_at_new_addresses():
    async def test(server):
        server.client.execute_command("CLUSTER ADDSLOTSRANGE", 0, 16383)
        wait_for_cluster(server)
        async with store_at(server.url) as store:
            await raised(store)
            await save(store, keep("k", 5, b"v"))
            server.client.config_set(
                "cluster-announce-ip", "127.0.0.3", "bind", "127.0.0.1 127.0.0.3"
            )
            server.client.client_kill_filter(_type="normal")
            with pytest.raises((redis.RedisError, redis.exceptions.RedisClusterException)):
                await store.check()
            assert await load(store, "k") == [(5, b"v")]

    with cluster_node("--cluster-announce-ip", "127.0.0.2") as server:
        server.client.config_set("bind", "127.0.0.1 127.0.0.2")
        asyncio.run(test(server))


def test_a_slot_moves_key_by_key_to_a_new_server():
    async def test(source, target):
        async def attempt(task):
            outcome = await store.execute(PARTITION, task)
            if isinstance(outcome, Failure):
                assert outcome.code is Code.NO_STORE or type(task) is Save
                assert "moving" in outcome.text
            elif isinstance(outcome, Loaded):
                assert outcome.rows == (StoredValue(5, b"v"),)[: len(task.names)]
            else:
                assert type(outcome) is Stored

        def command(server, *words):
            return server.client.execute_command("CLUSTER", *words)

        async with store_at(source.url) as store:
            await raised(store)
            await save(store, keep("k", 5, b"v"))
            slot = command(source, "KEYSLOT", PREFIX)
            command(target, "SETSLOT", slot, "IMPORTING", command(source, "MYID"))
            command(source, "SETSLOT", slot, "MIGRATING", command(target, "MYID"))
            await raised(store)
            assert await load(store, "k") == [(5, b"v")]
            for key in sorted(source.client.keys()):
                source.client.migrate("127.0.0.1", target.port, key, 0, 5000)
                tasks = Load(1, ()), Load(1, (("c", "k"),)), Save(1, (keep("new", 6, b"w"),))
                await asyncio.gather(*map(attempt, tasks))
            for server in (target, source):
                command(server, "SETSLOT", slot, "NODE", command(target, "MYID"))
            assert not (await fence_when_possible(store)).empty
            assert await load(store, "k", "new", token=2) == [(5, b"v"), None]

    with cluster_node() as source, cluster_node() as target:
        source.client.execute_command("CLUSTER ADDSLOTSRANGE", 0, 16383)
        target.client.execute_command("CLUSTER MEET", "127.0.0.1", source.port)
        wait_for_cluster(source)
        wait_for_cluster(target)
        until(lambda: len(source.client.execute_command("CLUSTER NODES")) == 2, "both nodes")
        until(
            lambda: b"handshake" not in source.client.execute_command("CLUSTER", "NODES"), "its id"
        )
        asyncio.run(test(source, target))
