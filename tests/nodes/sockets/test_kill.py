"""Real nodes killed, paused and wiped while clients take locks."""

from __future__ import annotations

import asyncio
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import coterie
from coterie.nodes.demo.command import PYTHON, LockRun

from support.clusters import new_cluster
from support.contention import make_progress, under_load
from support.healing import agreed, heal, locate, recorded
from support.processes import DEADLINE_S, script, until
from support.processes import coterie as coterie_command

pytestmark = pytest.mark.slow

NODES = range(3)


def kill_all(cluster: coterie.LocalCluster) -> None:
    with ThreadPoolExecutor(len(NODES)) as pool:
        list(pool.map(cluster.kill, NODES))


def test_the_demo_detects_two_holders_and_a_falling_token() -> None:
    act = LockRun()
    act.enter("orders", "one", 7)
    act.leave("orders")
    act.enter("orders", "two", 8)
    assert (act.overlaps, act.not_rising) == (0, 0)
    act.enter("orders", "three", 9)
    assert (act.overlaps, act.not_rising) == (1, 0)
    act.leave("orders")
    act.enter("orders", "four", 9)
    assert (act.overlaps, act.not_rising) == (1, 1)
    kept = act.guarantees()
    assert [promise for promise, held in kept.items() if held] == ["no client saw an error"]


def test_clients_go_on_when_the_leader_is_killed(whole: coterie.LocalCluster) -> None:
    async def trouble(act: LockRun) -> None:
        for _ in range(2):
            leader = await asyncio.to_thread(whole.leader)
            await asyncio.to_thread(whole.kill, leader)
            await make_progress(act)
            await asyncio.to_thread(whole.restart, leader)

    under_load(whole, trouble)


def test_clients_go_on_when_the_leader_is_stopped(whole: coterie.LocalCluster) -> None:
    async def trouble(act: LockRun) -> None:
        leader = await asyncio.to_thread(whole.leader)
        await asyncio.to_thread(whole.stop, leader)
        await make_progress(act)

    under_load(whole, trouble)


def test_a_paused_leader_is_replaced_and_steps_down(whole: coterie.LocalCluster) -> None:
    async def trouble(act: LockRun) -> None:
        leader = await asyncio.to_thread(whole.leader)
        await asyncio.to_thread(whole.pause, leader)
        await make_progress(act)
        loop = asyncio.get_running_loop()
        until_s = loop.time() + 2.0  # the others' grants go on while it sleeps
        while loop.time() < until_s:
            await asyncio.sleep(0.05)
        await asyncio.to_thread(whole.resume, leader)
        # From its first answer on it may say that it leads only if it does: in the last term.
        for _ in range(20):
            responses = await asyncio.to_thread(locate, whole.endpoints)
            term = max(
                (response.term for response in responses), default=0
            )  # a busy machine is silent
            claims = [a for a in responses if a.leader == a.node and a.term == term]
            assert len(claims) <= 1
            await make_progress(act)

    under_load(whole, trouble)
    until(lambda: agreed(whole), "it follows the new leader")


def test_locks_outlive_the_death_of_all_nodes(whole: coterie.LocalCluster) -> None:
    """What was granted is held after all were killed, again and again; nothing is granted twice."""
    tokens = [0]
    with (
        whole.client(session_ttl=60.0, timeout=30.0) as holder,
        whole.client(session_ttl=60.0, timeout=30.0) as other,
    ):
        held = holder.lock("held")
        assert held.acquire()
        for _ in range(4):
            loop = other.lock("loop")
            assert loop.acquire()
            tokens.append(loop.token)
            kill_all(whole)
            heal(whole)
            loop.release()
            assert not held.lost
            assert not other.lock("held").acquire(blocking=False)
        token = held.token
        held.release()
        after = other.lock("held")
        assert after.acquire(timeout=DEADLINE_S)
        assert after.token > token
        after.release()
    assert tokens == sorted(set(tokens))


def test_clients_go_on_after_all_were_killed(whole: coterie.LocalCluster) -> None:
    async def trouble(act: LockRun) -> None:
        for _ in range(2):
            await asyncio.to_thread(kill_all, whole)
            await asyncio.to_thread(heal, whole)
            await make_progress(act)

    under_load(whole, trouble)


def test_a_wiped_node_comes_back_and_counts_again() -> None:
    """It lost its disk: under a new incarnation it is filled, and then the quorum can be it."""
    with new_cluster(3) as cluster:
        before = {member.node: member.incarnation for member in recorded(cluster.endpoints).members}

        async def trouble(act: LockRun) -> None:
            wiped = (await asyncio.to_thread(cluster.leader) + 1) % 3
            name = f"node{wiped + 1}"
            await asyncio.to_thread(cluster.kill, wiped)
            shutil.rmtree(cluster.data_dir / name)
            await asyncio.to_thread(cluster.restart, wiped)

            def votes_again() -> bool:
                responses = locate(cluster.endpoints)
                return len(responses) == 3 and all(
                    member.voter and member.incarnation not in (0, before[name])
                    for response in responses
                    for member in response.members
                    if member.node == name
                )

            await asyncio.to_thread(until, votes_again, "the wiped node votes again")
            await asyncio.to_thread(cluster.kill, (wiped + 1) % 3)
            await make_progress(act)

        under_load(cluster, trouble)


def test_the_ten_lines_of_the_demo_run(tmp_path: Path) -> None:
    assert len(PYTHON.splitlines()) == 10
    with script(PYTHON, tmp_path) as program:
        reported, _ = program.communicate(timeout=DEADLINE_S)
        assert program.returncode == 0
    first, second = reported.splitlines()
    assert int(second.split()[1]) > int(first.split()[1])


PATIENT = """
from coterie.nodes.demo import cache as demo_cache, command as demo
from coterie.nodes.demo import deadlock as demo_deadlock, queue as demo_queue
demo.BEFORE_S = demo.AFTER_S = 1.0
demo.GAP_MAX_S = demo_cache.WAIT_MAX_S = demo_deadlock.AT_ONCE_S = demo_queue.WAIT_MAX_S = 30.0
"""


def test_the_demo_keeps_every_promise(tmp_path: Path) -> None:
    """All but how soon, which a busy machine may not keep."""
    done = coterie_command("demo", cwd=tmp_path, deadline_s=4 * DEADLINE_S, changes=PATIENT)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "0 overlaps; last tokens" in done.stdout
    assert done.stdout.count("  kept    ") == 12
    assert PYTHON in done.stdout
    assert "\x1b" not in done.stdout  # no terminal, no colours
