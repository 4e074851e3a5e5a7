"""Celery with real worker and beat processes. CELERY_TEST_TASKS=10000 enlarges the fault test."""

import configparser
import contextlib
import os
import signal
import subprocess
import sys
import time
import uuid
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from celery import VERSION, Celery, chord, group
from celery.app.task import Context
from celery.exceptions import ChordError, TaskRevokedError
from kombu import Exchange, Queue

import coterie.clients.contrib.celery  # noqa: F401  (registers the URL scheme)
from coterie import Empty, Full, TooLarge

from support.clusters import new_cluster
from support.processes import holds_for, until

LEASE = 4
LONG_S = 2.5 * LEASE
WAIT = 60


class Site:
    def __init__(self, cluster, stack, directory, root, lease):
        self.name, self.stack, self.log = uuid.uuid4().hex, stack, directory / "runs"
        hosts = ",".join(cluster.endpoints).replace("tcp://", "")
        url = f"coterie://{hosts}/{self.name}?lease={lease}"
        self.app = stack.enter_context(Celery(broker=url, backend=url, set_as_current=False))
        self.client = stack.enter_context(cluster.client())
        self.queue = self.client.queue(f"{self.name}.celery")
        self.env = {**os.environ, "TEST_URL": url, "TEST_RUNS": str(self.log)}
        self.cwd = root / "tests"
        self.log.touch()

    def start(self, command, app="support.celery_app"):
        arguments = [sys.executable, "-m", "celery", "-A", app, *command.split()]
        process = subprocess.Popen(arguments, cwd=self.cwd, env=self.env, start_new_session=True)
        self.stack.callback(kill, process)
        return process

    def task(self, name, *args):
        return self.app.signature(name, args)

    def runs(self):
        runs = defaultdict(list)
        for line in self.log.read_text().split("\n")[:-1]:
            label, worker, at = line.split()
            runs[label].append((worker, float(at)))
        return runs

    def drained(self):
        stats = self.queue.stats()
        return not (stats["ready"] or stats["leased"] or stats["delayed"])


def kill(process):
    if process.returncode is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.fixture
def site(current_cluster, tmp_path, root, request):
    with contextlib.ExitStack() as stack:
        yield Site(current_cluster, stack, tmp_path, root, getattr(request, "param", 10))


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_results_control_and_events_on_each_pool(site, pool):
    expired = site.task("record", "expired").apply_async(expires=0.001)
    worker = site.start(f"worker -P {pool} -c 2 -n a@test -E --without-mingle")
    sums = [site.task("sum", [n, n]) for n in range(12)]
    assert group(sums, app=site.app)().get(WAIT, interval=0.05) == list(range(0, 24, 2))
    assert chord(sums, app=site.app)(site.task("sum")).get(WAIT) == 132
    failing = chord([site.task("sum", [n]) for n in (1, "x")], app=site.app)
    with pytest.raises(ChordError):
        failing(site.task("sum")).get(WAIT, follow_parents=False)
    with pytest.raises(TaskRevokedError):
        expired.get(WAIT)
    assert len(site.task("text", 2**21).delay().get(WAIT)) == 2**21
    texts = chord([site.task("text", n) for n in (1, 2**21)], app=site.app)
    assert texts(site.task("length")).get(WAIT) == 1 + 2**21
    inspect = site.app.control.inspect(["a@test"], timeout=WAIT)
    assert inspect.stats()["a@test"]["broker"]["transport"] == "coterie"
    assert inspect.conf()["a@test"].get("task_acks_late")
    with site.app.connection() as connection:
        events = []
        site.app.events.Receiver(connection, {"*": events.append}).capture(1, WAIT)
        assert events[0]["hostname"] == "a@test"
    last = site.task("record", "last", 0.3).delay()
    until(site.log.with_suffix(".accepted").exists, "the worker knows that the last task runs")
    worker.terminate()
    assert worker.wait(WAIT) == 0
    if pool == "gevent" and VERSION < (5, 5):  # it skips the acks of its shutdown, on any broker
        assert site.queue.purge() <= 1
    assert last.get(WAIT) == "last" and site.drained(), str(site.queue.stats())


@pytest.mark.slow
def test_a_worker_shares_slow_tasks_after_a_burst_and_gets_none_once_dead(site):
    for _ in range(300):
        site.task("sum", []).apply_async(ignore_result=True)
    for number in range(100):
        site.task("record", f"slow{number}", 0.3).apply_async(ignore_result=True)
    worker = site.start("worker -P solo -n a@test --without-mingle")
    until(site.runs, "the slow tasks begin", WAIT)
    taken = []

    def is_drained():
        with contextlib.suppress(Empty):
            taken.extend(batch := site.queue.get_many(100, timeout=0.05))
            site.queue.ack_many(batch)
        return site.drained()

    until(is_drained, "the queue is drained", WAIT)
    assert len(taken) > 70
    kill(worker)
    site.task("sum", []).apply_async(ignore_result=True)
    assert site.queue.stats()["leased"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("site", [LEASE], indirect=True)
def test_long_and_eta_tasks_run_once_and_a_dead_workers_queues_are_deleted(site):
    def queues():
        return [q["name"] for q in site.client.queues() if q["name"].startswith(site.name)]

    workers = [site.start(f"worker -P solo -n {name}@test") for name in "ab"]
    until(lambda: site.queue.stats()["consumers"] == 2, "both workers start", WAIT)
    due = time.time() + LONG_S
    results = [site.task("record", "eta").apply_async(countdown=LONG_S)]
    assert site.queue.stats()["delayed"] == 1
    results.append(site.task("record", "long", LONG_S).delay())
    assert [result.get(WAIT) for result in results] == ["eta", "long"]
    until(site.drained, "both are acknowledged")
    runs = site.runs()
    assert len(runs["long"]) == len(runs["eta"]) == 1 and runs["eta"][0][1] >= due
    assert len(queues()) == 5
    kill(workers[0])
    until(lambda: len(queues()) == 3, "its control and event queues are deleted")
    assert f"{site.name}.b@test.celery.pidbox" in queues()


@pytest.mark.slow
@pytest.mark.parametrize("site", [10 if "CELERY_TEST_TASKS" in os.environ else 6], indirect=True)
def test_killing_a_node_and_a_worker_loses_nothing(whole, site):
    count = int(os.environ.get("CELERY_TEST_TASKS", 400))
    wait = WAIT + count / 50
    victim = site.start("worker -c 2 -n victim@test --without-mingle")
    site.start("worker -c 2 -n survivor@test --without-mingle")
    until(lambda: site.queue.stats()["consumers"] == 2, "both workers start", WAIT)
    site.queue.pause()
    send = partial(site.app.send_task, "record", ignore_result=True)
    send([0])  # creates the producer pool on one thread
    with ThreadPoolExecutor(10) as pool:
        list(pool.map(send, ([n, 2 / count] for n in range(1, count))))
    leader = whole.leader(site.queue.stats()["partition"])
    site.queue.resume()
    until(lambda: site.log.read_bytes().count(b"\n") > count / 4, "a quarter has run", wait)
    whole.kill(leader)
    until(lambda: site.log.read_bytes().count(b"\n") > count / 2, "half has run", wait)
    kill(victim)
    killed_at = time.time()
    until(site.drained, "all are acknowledged", wait)
    runs = site.runs()
    assert set(runs) == {str(n) for n in range(count)}
    for (first, _), (_, repeated_at) in (each for each in runs.values() if len(each) > 1):
        print(f"repeated after {repeated_at - killed_at:.1f} s")
        assert first == "victim@test" and repeated_at - killed_at < 30


@pytest.mark.slow
@pytest.mark.parametrize("site", [LEASE], indirect=True)
def test_one_beat_is_active_and_another_takes_over(site):
    command = "beat -S coterie.clients.contrib.celery.beat:Scheduler"
    first = site.start(command)
    until(site.queue.qsize, "the first sends", WAIT)
    site.start(command)
    until(lambda: site.queue.qsize() > 10, "both have run for a while")
    kill(first)
    sent = site.queue.qsize()
    until(lambda: site.queue.qsize() > sent + 2, "the second sends", WAIT)
    sent = site.queue.qsize()
    # The last run may not be recorded yet.
    assert sent <= site.client.cache(f"{site.name}.celery.beat", codec="json")["tick"][1] + 1


@pytest.mark.slow
def test_a_worker_starts_and_works_while_its_control_messages_are_refused(site):
    with site.app.connection() as connection:
        for exchange in (Exchange("celery.pidbox", "fanout"), Exchange("celeryev", "topic")):
            Queue("full", exchange, "#")(connection).declare()
    full = site.client.queue(f"{site.name}.full")
    full.configure(max_length=1)
    full.put(b"")
    result = site.task("sum", [1, 2]).delay()
    worker = site.start("worker -P solo -E")
    until(lambda: result.ready() or worker.poll() is not None, "the task runs", WAIT)
    assert worker.poll() is None and result.get(WAIT) == 3


NO_IMPORT = """
import os, celery
app = celery.Celery(broker=os.environ["TEST_URL"], backend=os.environ["TEST_URL"])
app.conf.broker_transport = "coterie.clients.contrib.celery.transport:Transport"

@app.task(name="work")
def work():
    import coterie
    from coterie.clients.contrib.celery import retries
    app.client = coterie.Client(os.environ["ENDPOINTS"], session_ttl=600)
    app.grant = app.client.lock(os.environ["NAME"]).__enter__()
    return retries.in_worker()
"""


@pytest.mark.slow
def test_a_worker_needs_no_import_and_its_recycled_processes_free_their_locks(
    site, cluster, tmp_path, root
):
    (tmp_path / "tasks.py").write_text(NO_IMPORT)
    # An editable install keeps the entry points that it was made with.
    setup = configparser.ConfigParser()
    setup.read(root / "setup.cfg")
    entry = setup["options.entry_points"]["celery.result_backends"]
    (metadata := tmp_path / "checkout-0.dist-info").mkdir()
    (metadata / "METADATA").write_text("Name: checkout\nVersion: 0\n")
    (metadata / "entry_points.txt").write_text(f"[celery.result_backends]{entry}\n")
    site.cwd = tmp_path
    site.env |= {"ENDPOINTS": ",".join(cluster.endpoints), "NAME": site.name}
    site.start("worker -c 1 --max-tasks-per-child=1", app="tasks")
    assert [site.task("work").delay().get(WAIT) for _ in range(2)] == [True, True]


def test_a_report_shows_a_url_of_several_nodes_and_no_password(site):
    site.app.conf.other_backend = "redis://:hunter2@host"
    report = site.app.bugreport()
    assert site.name in report and "hunter2" not in report


def test_a_redelivered_chord_part_counts_once(site):
    backend, body = site.app.backend, site.task("sum")
    result = body.freeze()
    backend.apply_chord(("group", [site.app.AsyncResult(part) for part in "ab"]), body)
    for part, sent in zip("aabb", [0, 0, 1, 1], strict=True):
        backend.mark_as_done(part, 1, Context(id=part, group="group", chord=body))
        assert (site.queue.qsize(), result.state) == (sent, "PENDING")


def test_results_expire(site):
    site.app.conf.result_expires = 1_000
    site.app.backend.mark_as_done("id", 1)
    assert site.app.AsyncResult("id").state == "SUCCESS"
    results = site.client.cache(f"{site.name}.celery.results.recent")
    [key] = results
    assert 900 < results.ttl(key) <= 1_000
    results.touch(key, 0.01)  # as if the time had passed
    until(lambda: site.app.AsyncResult("id").state == "PENDING", "the result expires")


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_an_eta_task_is_listed_until_it_is_revoked(site, pool):
    def scheduled():
        reply = until(site.app.control.inspect(["a@test"]).scheduled, "the worker replies")
        return {task["request"]["id"] for task in reply["a@test"]}

    site.start(f"worker -P {pool} -c 1 -n a@test")
    until(lambda: site.app.control.ping(["a@test"]), "the worker takes commands")
    kept, revoked = (site.task("record", "eta").apply_async(countdown=86_400) for _ in range(2))
    assert scheduled() == {kept.id, revoked.id}
    revoked.revoke()
    until(lambda: site.queue.stats()["delayed"] == 1, "the worker has deleted it")
    until(revoked.ready, "its result has ended")
    assert (scheduled(), revoked.state, site.runs()) == ({kept.id}, "REVOKED", {})


@pytest.mark.slow
def test_a_result_that_is_too_large_to_pass_on_fails_whatever_waits_for_it(site):
    site.env["TEST_MESSAGE_BYTES"] = "800000"
    site.start("worker -P solo -n a@test --without-mingle --without-gossip")
    step, app = partial(site.task, "sum"), site.app
    for length in (900_000, 2**21):  # The second is also a large value in a chord's log.
        text = partial(site.task, "text", length)
        for canvas in (
            text() | step() | step(),
            text() | group(step(), step(), app=app),
            text() | step() | group(step() | step(), step(), app=app),
            text() | chord([step(), step()], group(step(), step(), app=app), app=app),
            chord([text() | group(step(), step(), app=app), step([1])], step(), app=app),
            text() | chord([step(), step()], step(), app=app),
            chord([text() | step(), step([1])], step(), app=app),
            chord([text(), text()], step() | step(), app=app),
            chord([text(), text()], group(step(), step(), app=app), app=app),
        ):
            with pytest.raises((TooLarge, ChordError), match="a reference"):
                canvas.delay().get(timeout=WAIT)
        assert (text() | step([1]).set(immutable=True)).delay().get(WAIT) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pool", "stop"),
    [
        *((pool, signal.SIGTERM) for pool in ("prefork", "threads", "solo", "gevent")),
        *([("prefork", signal.SIGQUIT)] if VERSION >= (5, 5) else []),
    ],
)
def test_a_worker_that_shuts_down_returns_its_unstarted_tasks_at_once(site, pool, stop):
    site.env["TEST_SOFT_SHUTDOWN_S"] = str(WAIT)
    for label in ("first", "second"):
        site.task("limited", label).delay()
    site.task("record", "long", 3 * WAIT).delay()
    for number in range(5):
        site.task("record", number).delay()
    options = "--prefetch-multiplier 6 --without-mingle --without-gossip"
    worker = site.start(f"worker -P {pool} -c 1 -n a@test {options}")
    until(lambda: "long" in site.runs(), "the long task runs", WAIT)
    until(lambda: site.queue.stats()["leased"] >= 6, "the worker has prefetched")
    started = set(site.runs())
    worker.send_signal(stop)
    left = 8 - len(started)
    until(lambda: site.queue.stats()["ready"] == left, "all others are back")
    assert worker.poll() is None and set(site.runs()) == started
    assert [message.deliveries for message in site.queue.peek(8)] == [0] * left


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["threads", "solo", "gevent"])
def test_no_returned_task_also_runs_on_the_worker_that_stops(site, pool):
    for number in range(60):
        site.task("record", number, 0.1).delay()
    worker = site.start(f"worker -P {pool} -c 2 --prefetch-multiplier 10 --without-mingle")
    until(lambda: len(site.runs()) > 2, "the worker runs tasks", WAIT)
    worker.terminate()
    assert worker.wait(WAIT) == 0
    stats, ran = site.queue.stats(), len(site.runs())
    assert ran < 20 and stats["ready"] + stats["leased"] >= 60 - ran
    if pool != "gevent" or VERSION >= (5, 5):  # 5.4 does not ack the last tasks of a green pool.
        assert (stats["ready"], stats["leased"]) == (60 - ran, 0)


@pytest.mark.slow
def test_an_autoscaled_pool_returns_the_tasks_that_it_has_no_process_for(site):
    for number in range(12):
        site.task("record", number, 3 * WAIT).delay()
    worker = site.start("worker --autoscale 4,1 -n a@test --without-mingle --without-gossip")
    inspect = site.app.control.inspect(["a@test"])
    until(lambda: len((inspect.active() or {}).get("a@test", ())) == 4, "all processes run", WAIT)
    worker.terminate()
    until(lambda: site.queue.stats()["ready"] == 8, "all others are back")
    assert len(site.runs()) == 4


@pytest.mark.slow
def test_each_process_that_pool_grow_adds_starts_a_waiting_task(site):
    site.start("worker -c 1 -n a@test --without-mingle --without-gossip")
    site.task("hold", 1).delay()
    until(site.runs, "the first task runs", WAIT)
    inspect = site.app.control.inspect(["a@test"], timeout=WAIT)
    for count in (2, 3):
        site.task("hold", count).delay()
        until(lambda: inspect.reserved()["a@test"], "the worker has the next task")
        assert site.app.control.pool_grow(1, ["a@test"], reply=True, timeout=WAIT)
        until(lambda count=count: len(site.runs()) == count, "the new process runs it", WAIT)


@pytest.mark.slow
def test_a_cold_shutdown_ends_cleanly_and_returns_all_tasks(site):
    for number in range(4):
        site.task("record", number, 3 * WAIT).delay()
    worker = site.start("worker -c 1 -n a@test --without-mingle --without-gossip")
    until(site.log.with_suffix(".accepted").exists, "a task runs", WAIT)
    worker.send_signal(signal.SIGQUIT)
    worker.wait(WAIT)
    assert site.queue.stats()["ready"] == 4


POOLS = ["-P prefork -c 1", "-P threads -c 1", "-P solo", "-P gevent -c 1"]


@pytest.mark.slow
@pytest.mark.parametrize("pool", [*POOLS, "--autoscale 2,0"])
def test_a_paused_queue_starts_no_prefetched_task(site, pool):
    busy = 2 if "autoscale" in pool else 1
    for number in range(8):
        site.task("hold", f"task{number}").delay()
    site.start(f"worker {pool} -n a@test --without-mingle")
    until(lambda: len(site.runs()) == busy, "the first tasks", WAIT)
    until(lambda: site.queue.stats()["leased"] > busy, "the prefetch")
    site.queue.pause()
    holds_for(0.5, lambda: len(site.runs()) == busy)
    site.log.with_suffix(".go").touch()
    until(lambda: not site.queue.stats()["leased"], "the prefetched tasks are back")
    assert len(site.runs()) == busy
    assert site.app.control.inspect(["a@test"], timeout=WAIT).reserved() == {"a@test": []}
    site.queue.resume()
    until(site.drained, "the rest", WAIT)
    assert [len(runs) for runs in site.runs().values()] == [1] * 8


@pytest.mark.slow
@pytest.mark.parametrize("site", [2], indirect=True)
@pytest.mark.parametrize("pool", POOLS)
def test_a_stalled_worker_starts_no_task_whose_lease_has_ended(site, pool):
    site.env["TEST_EARLY_ACK"] = "1"
    site.task("hold", "long").delay()
    for number in range(3):
        site.task("record", f"short{number}").delay()
    worker = site.start(f"worker {pool} -n a@test --without-mingle")
    until(site.runs, "the long task", WAIT)
    until(lambda: {"acked": 1, "leased": 3}.items() <= site.queue.stats().items(), "its ack")
    os.killpg(worker.pid, signal.SIGSTOP)
    for _ in range(3):
        site.queue.get(timeout=WAIT).ack()
    site.log.with_suffix(".go").touch()
    os.killpg(worker.pid, signal.SIGCONT)
    assert site.task("record", "last").delay().get(WAIT) == "last"
    assert list(site.runs()) == ["long", "last"]


@pytest.mark.slow
@pytest.mark.parametrize("pool", POOLS[1:])
def test_an_early_ack_leaves_before_its_task_can_block_the_worker(site, pool):
    site.env["TEST_EARLY_ACK"] = "1"
    site.task("keep_gil", "long", WAIT).delay()
    site.start(f"worker {pool} -n a@test --without-mingle")
    until(site.runs, "the task", WAIT)
    until(lambda: site.queue.stats()["acked"], "its ack", 10)


@pytest.mark.slow
@pytest.mark.parametrize("site", [2], indirect=True)
def test_a_next_step_that_its_queue_refuses_is_sent_once_there_is_room(site):
    site.env["TEST_EARLY_ACK"] = "1"
    later = site.client.queue(f"{site.name}.later")
    later.configure(max_length=1)
    later.put(b"older")
    first = (site.task("record", "first") | site.task("record").set(queue="later")).delay().parent
    site.start("worker -c 1 -n a@test --without-mingle")
    assert first.get(WAIT) == "first"
    later.purge()
    until(later.qsize, "the next step", WAIT)


@pytest.mark.slow
def test_a_task_that_starts_a_chord_waits_for_room(tmp_path, root):
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(new_cluster(1, env={"COTERIE_CACHE_MEMORY_BYTES": "8MiB"}))
        site = Site(cluster, stack, tmp_path, root, LEASE)
        site.env["TEST_EARLY_ACK"] = "1"
        sent = site.task("fan_out", 1).delay()
        results = site.client.cache(f"{site.name}.celery.results")
        for size in (500_000, 5_000, 50):
            with pytest.raises(Full):
                for number in range(10_000):
                    results.set(f"filler/{size}/{number}", bytes(size))
        site.start("worker -c 2 -n a@test --without-mingle")
        until(lambda: site.queue.stats()["acked"] == 1, "the task", WAIT)
        assert site.task("record", "free").delay().get(WAIT) == "free"
        assert not sent.ready()
        results.delete_prefix("filler/")
        assert sent.get(WAIT) == 2
