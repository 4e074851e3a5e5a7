"""One table of scenarios, which runs against every adapter with its framework's real workers.

A new adapter gets a column in `worker_sites.MODULES`. A new scenario runs for all columns, unless
it says why one cannot apply.
"""

import contextlib
import os
import signal
import time
import urllib.request
import uuid
from collections import defaultdict
from itertools import pairwise

import pytest

import coterie

from support.clusters import new_cluster
from support.processes import coterie as command
from support.processes import holds_for, until
from support.worker_jobs import Options
from support.worker_sites import MODULES, framework_of, id_of, sites, url_of

pytestmark = pytest.mark.slow

SMALL_CACHES = {"COTERIE_CACHE_MEMORY_BYTES": "8MiB"}
CANCELLED = {
    "celery": "TaskRevokedError",
    "dramatiq": "TaskCancelled",
    "taskiq": "TaskCancelled",
    "django": "TaskResultDoesNotExist",
}
"""The error that the result of a cancelled task gives."""


def scenario(**reasons):
    """Run a test for each framework, except those with a reason why it cannot apply."""
    assert reasons.keys() <= MODULES.keys()
    names = [name for name in MODULES if name not in reasons]
    return pytest.mark.parametrize("framework", names, indirect=True)


@pytest.fixture
def framework(request):
    return framework_of(request.param)


@pytest.fixture
def cancelled(request):
    return CANCELLED[request.node.callspec.params["framework"]]


@pytest.fixture
def site_on(framework, tmp_path):
    with sites(framework, tmp_path) as site_on:
        yield site_on


def has_async_jobs(site):
    return hasattr(site.app, "send_from_task")


@scenario()
def test_no_job_is_lost_with_a_leader_and_a_worker(site_on, tmp_path):
    numbers = range(10_000)
    with new_cluster(3) as cluster:
        site = site_on(cluster, "lease=5")
        sent = site.app.send("count", [(number,) for number in numbers])
        site.touch("stop-6")
        with site.worker():
            until(lambda: len(site.lines("done")) > 1_000, "the first jobs", 120)
            cluster.kill(cluster.leader(site.queue.stats()["partition"]))
            until(lambda: len(site.lines("done")) > 5_000, "jobs after the failover", 120)
            until(lambda: site.queue.stats()["running"], "jobs to die with their worker")
        (tmp_path / "stop-6").unlink()
        with site.worker():
            until(lambda: len(site.lines("done")) >= len(numbers), "the remaining jobs", 120)
            site.until(ready=0, leased=0, delayed=0, dead=0)
        assert set(site.lines("done")) == set(map(str, numbers))
        assert site.app.results(sent) == list(numbers)


@scenario()
def test_a_jobs_own_sends_outlast_a_lost_quorum_from_any_thread_or_task(site_on):
    with new_cluster(3) as cluster:
        site = site_on(cluster, "lease=600", retries=0, processes=1)
        sent = site.app.send("send_when_told", [(0, False), (1, True)])
        sent += site.app.send("send_from_task", [(2,)]) if has_async_jobs(site) else []
        with site.worker():
            until(lambda: len(site.lines("started")) == len(sent), "the jobs")
            cluster.kill(1)
            cluster.kill(2)
            site.touch("go")
            holds_for(20, lambda: "0" not in site.lines("done"))
            cluster.restart(1)
            site.until(acked=2 * len(sent), failed=0, dead=0)
        assert site.app.results(sent) == [None] * len(sent)
    children = [line for line in site.lines("done") if line != "held"]
    assert sorted(children) == [str(number) for number in range(len(sent))]
    assert len(site.lines("started")) == len(sent)


@scenario()
def test_a_worker_that_stops_takes_nothing_more_and_returns_the_unstarted(site_on, cluster):
    site = site_on(cluster, "lease=600", processes=1, threads=1)
    site.app.send("hold")
    site.app.send("count", [(number,) for number in range(5)])
    with site.worker() as worker:
        until(lambda: site.lines("started"), "the long job")
        worker.terminate()
        site.until(leased=1, ready=5)
        site.app.send("count", [(number,) for number in range(5, 10)])
        holds_for(2, lambda: site.queue.stats()["ready"] == 10)
        site.touch("go")
        assert worker.wait(30) == 0
    assert site.lines("done") == ["held"]
    site.until(acked=1, leased=0, ready=10, failed=0)


@scenario()
def test_a_paused_queues_worker_starts_nothing_that_it_has_prefetched(site_on, cluster):
    site = site_on(cluster, "lease=600", processes=1, threads=1, tasks=10)
    site.app.send("hold")
    site.app.send("count", [(number,) for number in range(5)])
    with site.worker():
        until(lambda: site.lines("started"), "the long job")
        site.queue.pause()
        holds_for(0.5, lambda: not site.lines("done"))
        site.touch("go")
        site.until(acked=1, leased=0, ready=5)
        assert site.lines("done") == ["held"]
        site.queue.resume()
        site.until(acked=6, failed=0)
    assert sorted(site.lines("done")) == [*"01234", "held"]


@scenario()
def test_a_worker_that_has_stalled_starts_no_job_that_another_has_taken(site_on, cluster):
    site = site_on(cluster, "lease=2", processes=1, threads=1, tasks=10)
    site.app.send("hold")
    site.app.send("count", [(number,) for number in range(3)])
    with site.worker() as worker:
        until(lambda: site.lines("started"), "the long job")
        holds_for(0.5, lambda: not site.lines("done"))  # while it prefetches
        os.killpg(worker.pid, signal.SIGSTOP)
        for _ in range(4):
            site.queue.get(timeout=30).ack()
        site.touch("go")
        os.killpg(worker.pid, signal.SIGCONT)
        assert site.app.results(site.app.send("count", [(9,)])) == [9]
    assert site.lines("done") == ["held", "9"]


@scenario()
def test_a_job_that_blocks_for_three_leases_runs_once_and_so_do_its_neighbours(site_on, cluster):
    site = site_on(cluster, "lease=2", processes=1)
    neighbours = [(number,) for number in range(4 * has_async_jobs(site))]
    with site.worker():
        site.app.send("neighbour", neighbours)
        site.app.send("hold")
        until(lambda: len(site.lines("neighbours")) == len(neighbours), "the neighbours")
        until(lambda: site.lines("started"), "the job that blocks a thread")
        blockers = 1 + len(site.app.send("block_loop", [()] * has_async_jobs(site)))
        until(lambda: len(site.lines("started")) == blockers, "the job that blocks the loop")
        with site.worker():  # It would take the jobs whose leases expire.
            blocked_at = site.queue.stats()["longest"]
            until(lambda: site.queue.stats()["longest"] > blocked_at + 7, "three leases")
            site.touch("go")
            site.until(acked=blockers + len(neighbours), leased=0, failed=0)
    assert len(site.lines("started")) == blockers
    assert len(site.lines("neighbours")) == len(neighbours)


@scenario()
def test_jobs_that_fail_while_the_cache_is_full_keep_their_count_and_back_off(site_on):
    names = [str(number) for number in range(150)]
    with new_cluster(1, env=SMALL_CACHES) as cluster:
        site = site_on(cluster, "lease=10", retries=2, retry_delay_s=3, has_results=False)
        site.app.send("fail", [(name, "x" * 200_000) for name in names])
        with site.worker():
            site.until(ready=0, leased=0, delayed=0)
    times = defaultdict(list)
    for name, time_s in map(str.split, site.lines("tries")):
        times[name].append(float(time_s))
    assert {name: len(tries) for name, tries in times.items()} == dict.fromkeys(names, 3)
    assert min(late - early for one in times.values() for early, late in pairwise(one)) > 2.9


@scenario(celery="its own worker decides what becomes of an unknown task")
def test_a_job_that_a_worker_cannot_run_waits_for_one_that_can(site_on, cluster):
    site = site_on(cluster, "max_deliveries=2", processes=1, threads=1)
    foreign = [b"\xff", b"[]", b"{}"]
    site.queue.put_many(foreign)
    new = site.app.send("count", [(1,)])
    site.touch("go")
    with site.worker(lacks="count"):
        assert site.app.results(site.app.send("hold")) == ["held"]
        until(lambda: site.queue.stats()["delivered"] > 20, "more offers than max_deliveries")
        before = site.queue.stats()["delivered"]
        holds_for(1, lambda: site.queue.stats()["delivered"] < before + 50)
    assert "for another worker" in "".join(site.lines("log"))
    with site.worker() as worker:
        assert site.app.results(new) == [1]
        worker.terminate()
        assert worker.wait(30) == 0
    assert sorted(site.queue.get(timeout=30).body for _ in foreign) == sorted(foreign)


@scenario(celery="it keeps no count of retries in deliveries")
def test_a_lowered_max_deliveries_limits_no_retries(site_on, cluster):
    site = site_on(cluster, processes=1, retries=5)
    with site.worker():
        assert site.app.results(site.app.send("count", [(1,)])) == [1]
        site.queue.configure(max_deliveries=3)
        assert site.app.results(site.app.send("fail")) == ["ValueError"]
        site.until(dead=1)
    assert len(site.lines("tries")) == 6


def results_of(site, client):
    return client.cache(f"{site.namespace}.{site.framework.RESULTS}.recent")


def flood(site, client):
    """Run jobs until no earlier result is left. Nobody reads their results."""
    acked, results = site.queue.stats()["acked"], results_of(site, client)
    earlier = list(results)
    while not earlier or results.get_many(earlier):
        acked += len(site.app.send("large", [(30_000,)] * 50))
        site.until(acked=acked)
        earlier = earlier or list(results)


@scenario()
def test_unread_results_make_room_for_new_ones_and_status_says_so(site_on, tmp_path):
    with new_cluster(1, env=SMALL_CACHES) as cluster, cluster.client() as client:
        site = site_on(cluster, "lease=10", processes=1)
        with site.worker():
            flood(site, client)
            assert site.app.results(site.app.send("large", [(30_000,)] * 3)) == ["x" * 30_000] * 3
        status = command("status", "--endpoints", cluster.endpoints[0], cwd=tmp_path)
        warning = f"{results_of(site, client).name!r} evicts results before their time"
    assert f"{warning}; they now last about " in " ".join(status.stdout.split())
    assert status.returncode == 0


@scenario()
def test_results_are_stored_after_others_have_filled_the_nodes_and_their_reserve(site_on):
    with new_cluster(1, env=SMALL_CACHES) as cluster, cluster.client() as client:
        site = site_on(cluster, "lease=10", processes=1)
        with site.worker():
            site.until(consumers=1)
            for prefix in "klmnopqrstuvwxyz":
                for size in (100_000, 1_000):
                    with pytest.raises(coterie.Full):
                        for number in range(10_000):
                            client.cache(prefix).set(f"{size}/{number}", bytes(size))
            for size in (10, 100_000, 1_000):
                for _ in range(3):
                    assert site.app.results(site.app.send("large", [(size,)])) == ["x" * size]
            site.until(acked=9, failed=0, dead=0)


@scenario(
    taskiq="its groups are a pipeline's steps, which test_taskiq_pipelines.py checks",
    django="django.tasks has no groups",
)
def test_a_group_ends_although_its_members_results_were_evicted(site_on):
    with new_cluster(1, env=SMALL_CACHES) as cluster, cluster.client() as client:
        site = site_on(cluster, "lease=10", processes=1)
        site.app.send_group([("count", 0), ("count", 1), ("hold",)], callback=("count", 9))
        with site.worker():
            site.until(acked=2)
            flood(site, client)
            site.touch("go")
            until(lambda: "9" in site.lines("done"), "the callback")


@scenario()
def test_results_in_the_cache_of_earlier_releases_are_read(site_on, framework, cluster, client):
    site = site_on(cluster, processes=1, retries=0)
    sent = site.app.send("count", [(1,)]) + site.app.send("fail")
    with site.worker():
        until(lambda: (stats := site.queue.stats())["acked"] + stats["dead"] == 2, "both jobs")
    results = results_of(site, client)
    client.cache(f"{site.namespace}.{framework.RESULTS}").update(results)
    assert results.clear() == 2
    assert site.app.results(sent) == [1, "ValueError"]


@scenario(
    celery="it defers the step, which test_celery_full_queue.py checks",
    django="django.tasks has no pipelines",
)
@pytest.mark.parametrize("gets_room", [True, False])
def test_a_job_whose_next_step_is_refused_waits_and_then_stays(site_on, cluster, client, gets_room):
    site = site_on(cluster, processes=1)
    later = client.queue(f"{site.namespace}.later")
    later.configure(max_length=1)
    later.put(b"older")
    site.touch("go")
    site.app.send_two_steps("hold", "later")
    with site.worker():
        until(lambda: "Waiting for the cluster" in "".join(site.lines("log")), "the wait")
        if not gets_room:
            site.until(dead=1)
        later.purge()
        assert site.queue.redrive() == (not gets_room)
        site.until(acked=1)
    assert later.qsize() == 1


@scenario(
    taskiq="taskiq-pipelines waits for each member's result, and counts nothing",
    django="django.tasks has no groups",
)
def test_a_member_of_a_group_that_runs_twice_counts_once(site_on, cluster, tmp_path):
    site = site_on(cluster, processes=1)
    site.touch("no-acks")
    site.app.send_group([("count", 0), ("count", 1), ("hold",)], callback=("count", 9))
    with site.worker():
        until(lambda: len(site.lines("unacked")) == 2, "two members that have counted")
    (tmp_path / "no-acks").unlink()
    with site.worker():
        site.until(acked=2)
        assert site.queue.stats()["put"] == 3, "the callback was sent early"
        site.touch("go")
        site.until(acked=4)
    assert sorted(site.lines("done")) == ["0", "0", "1", "1", "9", "held"]


@scenario()
def test_priorities_and_times_mean_what_they_do_on_other_brokers(site_on, framework, cluster):
    site = site_on(cluster, processes=1, threads=1)
    send, options_for = site.app.send, framework.options_for
    send("count", [(1,)] * 30, **options_for(priority=1))
    send("count", [(9,)] * 2, **options_for(priority=9))
    send("count", [(-1,)] * 20, **options_for(delay_s=3_600))
    send("count", [(-1,)] * 20, **options_for(due_at=time.time() + 3_600))
    send("count", [(-1,)], **options_for(delay_s=2 * 366 * 86_400))
    with site.worker():
        site.until(acked=32, delayed=41, leased=0)
        assert site.lines("done") == ["9"] * 2 + ["1"] * 30
        due_at = time.time() + 1
        assert site.app.results(send("count", [(5,)], **options_for(due_at=due_at))) == [5]
        assert time.time() > due_at


@scenario()
def test_a_duplicate_is_not_stored_and_its_sender_gets_the_waiting_tasks_result(site_on, cluster):
    site = site_on(cluster, processes=1)
    sent = [site.send("count", number, key="order/42", group="acme") for number in (1, 2, 3)]
    sent.append(site.send("count", 4, key="order/43"))
    assert sorted(str(one.group) for one in site.queue.peek(9)) == ["None", "acme"]
    with site.worker():
        assert site.app.results(sent) == [1, 1, 1, 4]
        assert site.app.results([site.send("count", 5, key="order/42")]) == [5]
    assert sorted(site.lines("done")) == ["1", "4", "5"]


@scenario()
def test_a_key_and_a_group_survive_a_retry_which_keeps_no_new_task_out(site_on, cluster):
    site = site_on(cluster, processes=1, retry_delay_s=600)
    site.send("fail", key="order/42", group="acme")
    [first] = site.queue.peek()
    with site.worker():
        until(lambda: site.lines("tries"), "the first attempt")
        site.until(delayed=1, leased=0)
        assert [(one.key, one.group) for one in site.queue.delayed()] == [(first.key, "acme")]
        site.send("fail", key="order/42", group="acme")
        until(lambda: len(site.lines("tries")) == 2, "the new task")
        site.until(delayed=2, leased=0)
        assert site.queue.cancel(key=first.key) == 2


@scenario()
def test_a_task_passes_no_key_or_group_to_the_tasks_that_it_sends(site_on, cluster):
    site = site_on(cluster, processes=1)
    site.send("send_when_told", 1, False, key="order/42", group="acme")
    with site.worker():
        until(lambda: site.lines("started"), "the first task")
        site.queue.pause()
        site.touch("go")
        [child] = until(site.queue.peek, "the second task")
    assert child.group is None and child.key != "order/42"


@scenario()
def test_the_result_of_a_cancelled_or_replaced_task_ends(site_on, cluster, cancelled, tmp_path):
    site = site_on(cluster, processes=1, threads=1, tasks=10, retry_delay_s=600)
    sent = [site.send("count", number, key="export", if_exists="replace") for number in (1, 2)]
    sent += [site.send("count", 3, delay_s=3_600), site.send("fail", group="retrying")]
    [delayed] = site.queue.delayed()
    access = "--endpoints", cluster.endpoints[0]
    done = command("queue", "cancel", site.queue.name, delayed.id, *access, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    with site.worker():
        site.until(acked=1, delayed=1, ready=0, leased=0)
        assert site.queue.cancel(group="retrying") == 1
        sent.append(site.send("hold", group="running"))
        until(lambda: site.lines("started"), "the long job")
        sent.append(site.send("count", 4, group="prefetched"))
        holds_for(0.5, lambda: site.lines("done") == ["2"])
        for group in ("running", "prefetched"):
            assert site.queue.cancel(group=group, running=True) == 1
        site.touch("go")
        site.until(ready=0, leased=0, dead=0)
        assert site.app.results(sent) == [cancelled, 2, cancelled, cancelled, "held", cancelled]
    assert site.lines("done") == ["2", "held"]


@scenario(**dict.fromkeys(("celery", "dramatiq", "taskiq"), "a cancelled task has a result"))
def test_a_cancelled_task_leaves_no_record_of_its_attempts(site_on, cluster, client):
    site = site_on(cluster, processes=1, retry_delay_s=600)
    site.send("fail", group="acme")
    with site.worker():
        site.until(delayed=1, failed=1)
        assert len(results_of(site, client)) == site.queue.cancel(group="acme") == 1
        until(lambda: not len(results_of(site, client)), "the record's end")


@scenario(
    celery="a chord fails instead, which its own tests check",
    taskiq="its groups are a pipeline's steps, which test_taskiq_pipelines.py checks",
    django="django.tasks has no groups",
)
def test_a_cancelled_member_counts_once_in_its_group(site_on, cluster, tmp_path):
    site = site_on(cluster, processes=1)
    site.touch("no-acks")
    site.app.send_group([("count", 0), ("count", 1), ("hold",)], callback=("count", 9))
    waiting, counted, _ = site.queue.peek(3)
    assert site.queue.cancel([waiting.id]) == 1
    with site.worker():
        until(lambda: site.lines("unacked"), "a member that has counted")
        assert site.queue.cancel([counted.id], running=True) == 1
    (tmp_path / "no-acks").unlink()
    with site.worker():
        until(lambda: len(site.lines("started")) == 2, "the last member's second run")
        holds_for(3, lambda: site.queue.stats()["put"] == 3)
        site.touch("go")
        site.until(acked=2)
    assert site.lines("done") == ["1", "held", "9"]


@scenario()
@pytest.mark.parametrize("when", ["delay_s", "due_at"])
def test_a_task_runs_at_the_time_that_an_operator_gives_it(site_on, cluster, when):
    site = site_on(cluster, processes=1)
    later = {when: 3_600 + (time.time() if when == "due_at" else 0)}
    sent = [site.send("clock", name, group=name, **later) for name in ("now", "soon")]
    with site.worker():
        site.until(consumers=1, delayed=2)
        moved_at = time.time()
        assert site.queue.reschedule(group="soon", delay=2) == 1
        assert site.queue.reschedule(group="now", delay=0) == 1
        assert site.app.results(sent) == [None, None]
    assert float(dict(map(str.split, site.lines("times")))["soon"]) > moved_at + 1.9


@scenario(celery="its schedules are beat's")
def test_each_run_of_a_schedule_is_a_task_with_its_own_id(site_on, cluster, client):
    site = site_on(cluster, every_s=0.2)
    with site.worker():
        until(lambda: len(site.lines("done")) >= 5, "five runs")
        [schedule] = site.queue.schedules()
        site.queue.pause()
        site.until(leased=0, dead=0, failed=0)
        assert (schedule.every, schedule.group) == (0.2, "cron")
        assert site.lines("done") == ["7"] * len(results_of(site, client))


@scenario(celery="its schedules are beat's")
def test_a_worker_deletes_a_schedule_that_no_worker_has_any_more(site_on, cluster):
    site = site_on(cluster, processes=1, every_s=3_600)
    with site.worker():
        until(site.queue.schedules, "the schedule")
    site.options = Options(site.options.url, processes=1)
    with site.worker():
        until(lambda: not site.queue.schedules(), "the schedule's end", 60)


@scenario()
def test_a_tenants_rate_holds_across_workers_and_occupies_none(site_on, cluster):
    site = site_on(cluster, processes=2, threads=1)
    site.queue.configure(group_rate="4/s", group_concurrency=10)
    with site.worker():
        site.until(consumers=2)
        for _ in range(13):
            site.send("clock", "throttled", group="throttled")
        assert site.app.results([site.send("count", 1, group="other")]) == [1]
        assert len(site.lines("times")) < 13
        until(lambda: len(site.lines("times")) == 13, "the throttled tasks")
    times = sorted(float(line.split()[1]) for line in site.lines("times"))
    assert times[-1] - times[0] > 2.5
    assert min(late - early for early, late in zip(times, times[5:], strict=False)) > 0.75


@scenario()
def test_a_quiet_tenant_waits_one_round_beside_100_000_tasks_and_a_nodes_kill(site_on):
    def wait_of(name):
        """Return how many of the other tenant's tasks start between a task's send and its start."""
        for _ in range(3):  # A send can fail in the failover.
            with contextlib.suppress(Exception):
                site.send("nap", name, group="quiet")
                break
        sent_at = len(site.lines("done"))
        until(lambda: name in site.lines("done"), f"the task {name}", 60)
        return site.lines("done").index(name) - sent_at

    with new_cluster(3) as cluster:
        site = site_on(cluster, "lease=10", processes=1, threads=4, has_results=False)
        task_id = id_of(site.send("nap", "noisy", group="noisy")).encode()
        [first] = site.queue.peek()
        for _ in range(100):  # The framework would take minutes to send these.
            copies = [first.body.replace(task_id, uuid.uuid4().hex.encode()) for _ in range(1_000)]
            site.queue.put_many(copies, group=first.group, headers=first.headers)
        site.queue.configure(group_concurrency=1_000)
        with site.worker():
            until(lambda: len(site.lines("done")) > 200, "the backlog's first tasks", 120)
            waits = [wait_of("before")]
            cluster.kill(cluster.leader(site.queue.stats()["partition"]))
            waits += [wait_of("during"), wait_of("after")]
        assert site.queue.stats()["ready"] > 90_000
    assert max(waits) < 150, "only what the worker has prefetched may come first"


@scenario()
def test_a_value_that_redis_ignores_fails_no_send(site_on, framework, cluster):
    site = site_on(cluster, processes=1)
    sent = [site.app.send("count", [(1,)], **options)[0] for options in framework.ODD_OPTIONS]
    with site.worker():
        assert site.app.results(sent) == [1] * len(sent)


@scenario(celery="its guide has rules of its own")
def test_the_rules_in_the_manual_suffice(site_on, framework, tmp_path):
    with new_cluster(1, keys=True) as cluster:
        site = site_on(cluster, f"keys={cluster.keys}")
        own_caches = framework.RESULTS.removesuffix(".results")
        rules = f"queue:{site.namespace}.*:write", f"cache:{site.namespace}.{own_caches}.*:write"
        key, allowed = tmp_path / "shop.key", [f"--allow={rule}" for rule in rules]
        access = "--endpoints", cluster.endpoints[0], "--keys", cluster.keys
        added = command("user", "add", "shop", "--out", key, *allowed, *access, cwd=tmp_path)
        assert added.returncode == 0, added.stderr
        site.options = Options(url_of(cluster, f"{site.namespace}?keys={key}"))
        sent = site.app.send("fail_once", [(1,)])
        with site.worker():
            site.until(acked=1, failed=1)
        assert site.app.results(sent) == [1]


def operations_of(cluster):
    """The clients' operations that the nodes have received."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    pages = [opener.open(f"{url}/metrics?format=prometheus").read() for url in cluster.http]
    lines = [line.split() for page in pages for line in page.decode().splitlines()]
    return sum(float(one[-1]) for one in lines if one[0].startswith("coterie_operations_total"))


@scenario()
def test_eight_idle_processes_on_ten_queues_ask_little_of_the_nodes(site_on):
    """An operation costs an idle node up to 0.5 ms, so 50 a second are under 3 % of a core."""

    def operations_per_second():
        before = operations_of(cluster)
        holds_for(5, lambda: not site.lines("done"))
        return (operations_of(cluster) - before) / 5

    with new_cluster(3) as cluster:
        site = site_on(cluster, "lease=10", processes=8, queues=10, threads=2)
        with site.worker():
            until(lambda: site.queue.stats()["consumers"] >= 8, "all workers", 120)
            until(lambda: operations_per_second() < 50, "idle workers", 30)
            assert site.app.results(site.app.send("count", [(1,)])) == [1]


@scenario()
def test_a_second_broker_connects_anew(framework, monkeypatch):
    for _ in range(2):
        with new_cluster(1) as cluster, cluster.client() as client:
            monkeypatch.setenv("COTERIE_ENDPOINTS", ",".join(cluster.endpoints))
            app = framework.App(Options("coterie:///shop"))
            app.send("count", [(1,)])
            app.close()
            assert client.queue(f"shop.{framework.QUEUE}").qsize() == 1
