"""Transactions and the family of locks by both clients against real nodes."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coterie

from support.processes import DEADLINE_S, side_by_side, until

pytestmark = pytest.mark.slow


def edges(client: coterie.Client, prefix: str) -> list[Any]:
    """The wait graph without what other tests left in the shared cluster."""
    return [edge for edge in client.wait_graph() if edge.name.startswith(prefix)]


def test_a_transaction_gives_all_back_at_its_end(client: coterie.Client, name: str) -> None:
    with client.transaction() as t:
        true: Any = 1
        one = t.lock(f"{name}/a", shared=true, timeout=10)
        assert t.lock(f"{name}/a") == t.lock(f"{name}/a") != one
        both = t.lock_all([f"{name}/b", f"{name}/a", f"{name}/c"])
        assert [grant.name for grant in both] == [f"{name}/b", f"{name}/a", f"{name}/c"]
        assert len(client.locks(name)) == 3
    assert client.locks(name) == []
    with pytest.raises(RuntimeError, match="has ended"):
        t.lock(name)
    t.abort()
    with pytest.raises(KeyError), client.transaction() as t:
        t.lock(name)
        raise KeyError
    assert client.locks(name) == []


def test_a_timeout_keeps_the_transactions_other_locks(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    with other.lock(f"{name}/b"), client.transaction() as t:
        t.lock(f"{name}/a")
        for timeout in (0, 0.05):
            with pytest.raises(coterie.Timeout):
                t.lock(f"{name}/b", timeout=timeout)
            with pytest.raises(coterie.Timeout):
                t.lock_all([f"{name}/b", f"{name}/c"], timeout=timeout)
        assert [lock.name for lock in client.locks(name)] == [f"{name}/a", f"{name}/b"]
        assert not any(lock.waiters for lock in client.locks(name))


def test_the_younger_of_two_transactions_is_the_victim(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    meet = threading.Barrier(2)
    reported: list[tuple[int, coterie.Deadlock]] = []
    resumed: list[int] = []

    def take(by: coterie.Client, first: str, second: str) -> None:
        try:
            with by.transaction() as t:
                grant = t.lock(first)
                meet.wait(DEADLINE_S)
                t.lock(second)
                resumed.append(t.id)
        except coterie.Deadlock as deadlock:
            assert grant.lost
            reported.append((t.id, deadlock))

    a, b = f"{name}/a", f"{name}/b"
    side_by_side(lambda: take(client, a, b), lambda: take(other, b, a))
    [(victim, deadlock)] = reported
    assert victim > resumed[0]
    assert sorted((waiter, holder) for waiter, holder, _ in deadlock.cycle) == [
        (resumed[0], victim),
        (victim, resumed[0]),
    ]
    assert client.locks(name) == edges(client, name) == []


def test_run_repeats_the_victim_with_its_first_id(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    meet = threading.Barrier(2)
    ids: dict[str, list[int]] = {"first": [], "second": []}

    def move(by: coterie.Client, first: str, second: str) -> None:
        def both(t: coterie.Transaction) -> None:
            ids[by.name].append(t.id)
            t.lock(first)
            if len(ids[by.name]) == 1:
                meet.wait(DEADLINE_S)
            t.lock(second)

        by.run(both)

    a, b = f"{name}/a", f"{name}/b"
    side_by_side(lambda: move(client, a, b), lambda: move(other, b, a))
    repeated = [seen for seen in ids.values() if len(seen) > 1]
    assert len(repeated) == 1 and len(set(repeated[0])) == 1
    with pytest.raises(ValueError):
        client.run(lambda t: None, attempts=0)


def transaction_in_block(by: coterie.Client, own: str, wanted: str, meet: Any) -> None:
    with by.lock(own), by.transaction() as t:
        meet()
        t.lock(wanted, timeout=DEADLINE_S)


def block_in_transaction(by: coterie.Client, own: str, wanted: str, meet: Any) -> None:
    with by.transaction() as t:
        t.lock(own)
        meet()
        with by.lock(wanted, timeout=DEADLINE_S):
            pass


def block_around_a_transactions_wait(by: coterie.Client, own: str, wanted: str, meet: Any) -> None:
    with by.transaction() as t, by.lock(own):
        meet()
        t.lock_all([wanted], timeout=DEADLINE_S)


def transaction_in_transaction(by: coterie.Client, own: str, wanted: str, meet: Any) -> None:
    with by.transaction() as outer, by.transaction() as inner:
        outer.lock(own)
        meet()
        inner.lock(wanted, timeout=DEADLINE_S)


def upgrade_in_transaction(by: coterie.Client, own: str, wanted: str, meet: Any) -> None:
    lock = by.lock(wanted, shared=True)
    with by.transaction() as t, lock:
        t.lock(own, shared=True)
        meet()
        lock.upgrade(DEADLINE_S)


@pytest.mark.parametrize(
    "program",
    [
        transaction_in_block,
        block_in_transaction,
        block_around_a_transactions_wait,
        transaction_in_transaction,
        upgrade_in_transaction,
    ],
)
def test_a_deadlock_of_nested_blocks_and_transactions_has_one_victim(
    client: coterie.Client, other: coterie.Client, name: str, program: Any
) -> None:
    both = threading.Barrier(2)
    reported: list[coterie.Deadlock] = []

    def run(by: coterie.Client, own: str, wanted: str) -> None:
        try:
            program(by, own, wanted, lambda: both.wait(DEADLINE_S))
        except coterie.Deadlock as deadlock:
            reported.append(deadlock)

    a, b = f"{name}/a", f"{name}/b"
    side_by_side(lambda: run(client, a, b), lambda: run(other, b, a))
    assert len(reported) == 1 and not hasattr(reported[0], "__notes__")
    assert client.locks(name) == []


def test_run_does_not_repeat_a_deadlock_with_the_block_around_it(
    client: coterie.Client, name: str
) -> None:
    attempts: list[object] = []
    with client.lock(name), pytest.raises(coterie.Deadlock):
        client.run(lambda t: attempts.append(t) or t.lock(name, timeout=DEADLINE_S))
    assert len(attempts) == 1


def test_run_repeats_a_transaction_whose_block_was_the_victim(
    cluster: coterie.LocalCluster, name: str
) -> None:
    attempts: list[str] = []

    async def run() -> None:
        both = asyncio.Barrier(2)

        async def move(own: str, wanted: str) -> None:
            async def body(t: coterie.AsyncTransaction) -> None:
                attempts.append(own)
                await t.lock(own)
                if attempts.count(own) == 1:
                    await both.wait()
                async with client.lock(wanted, timeout=DEADLINE_S):
                    pass

            await client.run(body)

        async with cluster.async_client() as client:
            await asyncio.gather(move(f"{name}/a", f"{name}/b"), move(f"{name}/b", f"{name}/a"))

    asyncio.run(run())
    assert len(attempts) > 2


def test_a_task_does_not_wait_with_the_transaction_that_started_it(
    cluster: coterie.LocalCluster, name: str
) -> None:
    async def run() -> None:
        async def take() -> None:
            async with client.lock(name):
                pass

        async with cluster.async_client() as client:
            async with client.transaction() as t:
                await t.lock(name)
                task = asyncio.create_task(take())
                while not (task.done() or (await client.locks(name))[0].waiters):
                    await asyncio.sleep(0)
            await task

    asyncio.run(run())


def test_threads_that_nest_locks_are_in_the_graph(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    meet = threading.Barrier(2)
    reported: list[coterie.Deadlock] = []

    def lock_both(by: coterie.Client, first: str, second: str) -> None:
        try:
            with by.lock(first):
                meet.wait(DEADLINE_S)
                with by.rlock(second):
                    pass
        except coterie.Deadlock as deadlock:
            reported.append(deadlock)

    a, b = f"{name}/a", f"{name}/b"
    side_by_side(lambda: lock_both(client, a, b), lambda: lock_both(other, b, a))
    assert len(reported) == 1 and not hasattr(reported[0], "__notes__")
    assert client.locks(name) == []
    with client.lock(a), other.lock(b):
        pass  # who was a victim begins anew


def test_tasks_that_nest_locks_are_in_the_graph(cluster: coterie.LocalCluster, name: str) -> None:
    async def run() -> None:
        async with cluster.async_client() as client:
            meet = asyncio.Barrier(2)

            async def lock_both(first: str, second: str) -> None:
                async with client.lock(first):
                    await meet.wait()
                    async with client.lock(second):
                        pass

            a, b = f"{name}/a", f"{name}/b"
            async with asyncio.timeout(DEADLINE_S):
                ended = await asyncio.gather(
                    lock_both(a, b), lock_both(b, a), return_exceptions=True
                )
            assert sum(isinstance(one, coterie.Deadlock) for one in ended) == 1
            assert await client.locks(name) == []

    asyncio.run(run())


PROGRAM = """
import sys, coterie
first, second = sys.argv[1:]
with coterie.Client() as c:
    try:
        with c.transaction() as t:
            t.lock(first)
            print("holds", flush=True)
            sys.stdin.readline()
            t.lock(second)
        print("both")
    except coterie.Deadlock:
        print("deadlock")
"""


def test_a_deadlock_between_two_programs_has_one_victim(
    cluster: coterie.LocalCluster, name: str
) -> None:
    environment = {**os.environ, "COTERIE_ENDPOINTS": ",".join(cluster.endpoints)}
    programs = [
        subprocess.Popen(
            [sys.executable, "-c", PROGRAM, f"{name}/{first}", f"{name}/{second}"],
            cwd="/",
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for first, second in ("ab", "ba")
    ]
    try:
        for program in programs:
            assert program.stdout is not None and program.stdout.readline() == "holds\n"
        for program in programs:
            assert program.stdin is not None
            program.stdin.write("\n")
            program.stdin.flush()
        reported = [program.communicate(timeout=DEADLINE_S)[0] for program in programs]
        assert sorted(reported) == ["both\n", "deadlock\n"]
    finally:
        for program in programs:
            program.kill()


HOLDER = """
import sys, coterie
name = sys.argv[1]
with coterie.Client(session_ttl=1.0) as c:
    lock = c.lock(name)
    lock.acquire()
    token = lock.token
    print(token, flush=True)
    sys.stdin.readline()
    try:
        c.fence(name).check(token)
        print("written", lock.lost)
    except coterie.StaleToken:
        print("refused", lock.lost)
"""


def test_a_holder_stopped_past_its_ttl_writes_no_more(
    cluster: coterie.LocalCluster, client: coterie.Client, name: str
) -> None:
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLDER, name],
        cwd="/",
        env={**os.environ, "COTERIE_ENDPOINTS": ",".join(cluster.endpoints)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert holder.stdout is not None
        token = int(holder.stdout.readline())
        holder.send_signal(signal.SIGSTOP)
        with client.lock(name, timeout=DEADLINE_S) as grant:
            assert grant.token > token
            client.fence(name).check(grant.token)
            holder.send_signal(signal.SIGCONT)
            reported, _ = holder.communicate("\n", timeout=DEADLINE_S)
        assert reported == "refused True\n"
    finally:
        holder.kill()
        holder.wait()


def test_a_cancel_at_every_await_of_a_transaction_leaves_nothing(
    cluster: coterie.LocalCluster, name: str
) -> None:
    async def run() -> None:
        async with cluster.async_client() as client:

            async def take() -> None:
                async with client.transaction() as t:
                    await t.lock(f"{name}/a")
                    await t.lock_all([f"{name}/b", f"{name}/c"])

            for turns in range(60):
                task = asyncio.create_task(take())
                for _ in range(turns):
                    await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task])
                async with asyncio.timeout(DEADLINE_S):
                    while await client.locks(name):
                        await asyncio.sleep(0.005)

    asyncio.run(run())


def test_a_shared_lock_can_be_upgraded_and_downgraded(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    lock, theirs = client.lock(name, shared=True), other.lock(name, shared=True)
    with lock as grant:
        upgraded = lock.upgrade()
        assert upgraded.mode == "exclusive" and upgraded.token > grant.token == grant.token
        assert lock.token == upgraded.token and not theirs.acquire(False)
        assert lock.upgrade() == upgraded
        assert lock.downgrade().mode == "shared"
        assert theirs.acquire(False)
        with pytest.raises(coterie.Timeout, match="still shared"):
            lock.upgrade(timeout=0.05)
        assert lock.downgrade().mode == "shared" and not lock.lost
        theirs.release()
    assert client.locks(name) == []


def test_a_lock_taken_away_is_lost(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    reported = threading.Event()
    lock = client.lock(name)
    with pytest.raises(coterie.LockLost, match="revoked"), lock as grant:
        grant.on_lost(reported.set)
        assert other.force_release(name) is True
        assert reported.wait(DEADLINE_S) and grant.lost
    assert other.force_release(name) is False
    lock.acquire()
    other.force_release(name)
    until(lambda: lock.lost, "the loss is known")
    with pytest.raises(coterie.LockLost):
        lock.upgrade()
    with pytest.raises(coterie.LockLost):
        lock.release()


def test_a_transaction_hands_out_no_lock_it_has_lost(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    transaction = client.transaction()
    grant = transaction.lock(name, shared=True)
    other.force_release(name)
    until(lambda: grant.lost, "the loss is known")
    with pytest.raises(coterie.LockLost):
        transaction.lock(name)
    with pytest.raises(coterie.LockLost):
        transaction.lock_all([name], shared=True)
    transaction.abort()


def test_a_commit_on_another_thread_fails_the_pending_wait(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    transaction = client.transaction()
    transaction.lock(f"{name}/mine")
    with other.lock(name), ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(transaction.lock, name)
        until(lambda: any(lock.waiters for lock in other.locks(name)), "it waits")
        transaction.commit()
        with pytest.raises(coterie.LockLost, match="ended while it waited"):
            waiting.result(DEADLINE_S)


def test_a_commit_raises_after_a_forced_release(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    with pytest.raises(coterie.LockLost, match=name), client.transaction() as t:
        t.lock(name)
        other.force_release(name)


def test_a_grant_that_was_given_back_is_not_lost(client: coterie.Client, name: str) -> None:
    """Not either if it was upgraded meanwhile, and another grant stands for it."""
    reported: list[str] = []
    lock = client.lock(name, shared=True)
    with lock as shared:
        lock.upgrade()
        shared.on_lost(lambda: reported.append("lock"))
    with client.transaction() as t:
        grant = t.lock(name, shared=True)
        grant.on_lost(lambda: reported.append("transaction"))
        t.lock(name)
    with pytest.raises(coterie.LockLost), lock as watched:
        watched.on_lost(lambda: reported.append("by force"))
        client.force_release(name)
        until(lambda: reported, "what is lost")
    assert reported == ["by force"]


def test_a_grant_that_was_given_back_is_not_counted_on(client: coterie.Client, name: str) -> None:
    """A thread that outlives the `with` is told."""
    lock = client.lock(name, shared=True)
    with lock as grant:
        upgraded = lock.upgrade()
        grant.ensure_held()
    with client.transaction() as t:
        shared, exclusive = t.lock(name, shared=True), t.lock(name)
    for given_back in (grant, upgraded, shared, exclusive):
        assert not given_back.lost
        with pytest.raises(coterie.LockLost, match="was released"):
            given_back.ensure_held()


def test_a_transaction_honours_its_timeout_without_a_cluster() -> None:
    with coterie.Client("tcp://127.0.0.1:9", timeout=0.3) as client:
        with pytest.raises(coterie.Timeout):
            client.transaction().lock("a", timeout=0.2)
        with pytest.raises(coterie.Unavailable), client.transaction():
            pass
        with pytest.raises(coterie.Unavailable):
            client.run(lambda t: None)


def test_an_election_may_be_left_on_another_thread(client: coterie.Client, name: str) -> None:
    election = client.election(name)
    side_by_side(election.__enter__)
    election.__exit__(None, None, None)
    assert election.leader() is None


def test_a_transactions_second_task_honours_its_own_timeout() -> None:
    async def run() -> None:
        async with coterie.AsyncClient("tcp://127.0.0.1:9", timeout=0.3) as client:
            transaction = client.transaction()
            first = asyncio.create_task(transaction.lock("a"))
            await asyncio.sleep(0)
            with pytest.raises(coterie.Timeout):
                await transaction.lock("b", timeout=0.1)
            first.cancel()

    asyncio.run(run())


def test_coroutines_are_run_or_refused(cluster: coterie.LocalCluster, name: str) -> None:
    async def reported() -> None:
        received.set()

    async def run() -> None:
        async with cluster.async_client() as client, asyncio.timeout(DEADLINE_S):
            lock = client.lock(name)
            await lock.acquire()
            lock.on_lost(reported)
            await client.force_release(name)
            await received.wait()

    received = asyncio.Event()
    asyncio.run(run())
    with cluster.client() as client, pytest.raises(TypeError, match="plain function"):
        client.run(lambda t: reported())


def test_wrong_arguments_raise_at_once(client: coterie.Client, name: str) -> None:
    """Also those of which only the loop's thread comes to know."""
    with pytest.raises(TypeError):
        client.semaphore(name).acquire(block=False)  # type: ignore[call-arg]
    with pytest.raises(TypeError):
        client.cache(name).set("k", b"v", 60)  # type: ignore[misc]
    with pytest.raises(TypeError):
        client.transaction().commit(name)  # type: ignore[call-arg]
    semaphore = client.semaphore(name)
    assert not semaphore.locked()
    assert semaphore.acquire() and semaphore.locked()


def test_a_watch_reports_grants_and_releases(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    with client.lock(f"{name}/a"):
        events = other.watch_locks(name)
        first = next(events)
        assert (first.kind, first.name, first.client) == ("listed", f"{name}/a", "first")
    assert next(events).kind == "released"
    with client.lock(f"{name}/b") as grant:
        seen = next(events)
        assert (seen.kind, seen.name, seen.token) == ("granted", f"{name}/b", grant.token)


def test_an_election_has_one_leader_and_is_observed(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    election, theirs = client.election(name), other.election(name)
    assert election.leader() is None
    seen = theirs.observe()
    assert next(seen) is None
    with election as grant:
        assert election.leader() == next(seen) == ("first", b"", grant.token)
        with pytest.raises(coterie.Timeout):
            theirs.campaign(b"x", timeout=0)
        with pytest.raises(RuntimeError):
            election.campaign()
    assert theirs.campaign(b"x").token > grant.token
    assert election.leader() == coterie.Leader("second", b"x", theirs.leader().token)  # type: ignore[union-attr]
    other.close()
    until(lambda: election.leader() is None, "the leader is gone with its session")
    with pytest.raises(RuntimeError):
        election.resign()


def test_a_notification_of_a_cancelled_waiter_goes_to_another(
    cluster: coterie.LocalCluster, name: str
) -> None:
    async def run() -> None:
        async with cluster.async_client() as client, asyncio.timeout(DEADLINE_S):
            condition = client.condition(client.lock(name))
            entered: list[int] = []

            async def wait() -> None:
                async with condition:
                    entered.append(1)
                    await condition.wait()

            first, second = [asyncio.create_task(wait()) for _ in range(2)]
            while len(entered) < 2:
                await asyncio.sleep(0)
            async with condition:
                await condition.notify()
                while not any(lock.waiters for lock in await client.locks(name)):
                    await asyncio.sleep(0)
                first.cancel()
            await second
            with pytest.raises(asyncio.CancelledError):
                await first

    asyncio.run(run())


def test_settings_of_first_use_stay(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    assert client.semaphore(name, 3).acquire()
    with pytest.raises(ValueError, match="3"):
        other.semaphore(name, 4).acquire()


def test_a_permit_is_released_when_its_session_ends(
    cluster: coterie.LocalCluster, client: coterie.Client, name: str
) -> None:
    ours = client.semaphore(name)
    with cluster.client() as third:
        assert third.semaphore(name).acquire()
        assert not ours.acquire(False)
    assert ours.acquire(timeout=DEADLINE_S)


def test_a_condition_wakes_a_waiter_in_another_client(
    client: coterie.Client, other: coterie.Client, name: str
) -> None:
    ready: list[int] = []
    ours, theirs = client.condition(client.rlock(name)), other.condition(other.lock(name))
    with pytest.raises(RuntimeError):
        ours.notify()

    def change() -> None:
        with theirs:
            ready.append(1)
            theirs.notify_all()

    with ours:
        assert ours.wait(0.05) is False
        thread = threading.Thread(target=change)
        thread.start()
        assert ours.wait_for(lambda: ready, DEADLINE_S) == [1]
        assert client.lock(name).locked()
    thread.join(DEADLINE_S)


def test_a_fence_in_the_cluster_refuses_a_late_write(
    cluster: coterie.LocalCluster, client: coterie.Client, name: str
) -> None:
    with cluster.client() as paused:
        first = paused.lock(name)
        first.acquire()
        old = first.token
        client.fence(name).check(old)
        client.force_release(name)
        with client.lock(name) as grant:
            client.fence(name).check(grant.token)
        with pytest.raises(coterie.StaleToken):
            paused.fence(name).check(old)
        client.fence(name).check(grant.token)


def coterie_locks(cluster: coterie.LocalCluster, *arguments: str) -> tuple[int, str]:
    run = subprocess.run(
        [sys.executable, "-m", "coterie", "locks", *arguments],
        cwd="/",
        env={**os.environ, "COTERIE_ENDPOINTS": ",".join(cluster.endpoints)},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
    )
    return run.returncode, run.stdout + run.stderr


def test_the_terminal_draws_the_graph_and_takes_a_lock_away(
    cluster: coterie.LocalCluster, client: coterie.Client, other: coterie.Client, name: str
) -> None:
    with client.transaction() as t, other.transaction() as waiting:
        t.lock(name)
        thread = threading.Thread(target=waiting.lock, args=(name,), daemon=True)
        thread.start()
        until(lambda: len(edges(client, name)) == 1, "one waits for the other")
        code, graph = coterie_locks(cluster, "graph", "--dot")
        edge = f'"transaction second#{waiting.id}" -> "transaction first#{t.id}"'
        assert code == 0 and f'  {edge} [label="{name}"];' in graph
        code, reported = coterie_locks(cluster, "release", name)
        assert code == 0 and name in reported
        thread.join(DEADLINE_S)
        assert not thread.is_alive()
        with pytest.raises(coterie.LockLost):
            t.commit()
    code, reported = coterie_locks(cluster, "release", name)
    assert code == 1 and "nobody holds" in reported


def test_lock_all_stops_reading_at_its_limit(client: coterie.Client, name: str) -> None:
    names = (f"{name}/{number}" for number in range(5_000))
    with client.transaction() as transaction, pytest.raises(coterie.TooLarge):
        transaction.lock_all(names)
    assert next(names) == f"{name}/1001"
