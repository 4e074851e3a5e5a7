"""Celery's tasks follow the job model, on real workers, with early and with late acks."""

import contextlib
import os
import signal
import subprocess
import sys
import time
import uuid
from datetime import UTC, datetime, timedelta

import pytest
from celery import Celery, chain, chord, group
from celery.exceptions import ChordError, TaskRevokedError, WorkerLostError

import coterie.clients.contrib.celery  # noqa: F401  (registers the URL scheme)

from support.processes import holds_for, until

pytestmark = pytest.mark.slow
WAIT = 60
LARGE = "x" * 2**20


class Site:
    def __init__(self, cluster, stack, directory, root, pool, acks):
        name, self.stack, self.directory = uuid.uuid4().hex, stack, directory
        url = f"coterie://{','.join(cluster.endpoints).replace('tcp://', '')}/{name}?lease=4"
        self.app = stack.enter_context(Celery(broker=url, backend=url, set_as_current=False))
        self.queue = stack.enter_context(cluster.client()).queue(f"{name}.celery")
        self.env = {"TEST_URL": url, "TEST_ACKS": acks, "TEST_DIRECTORY": str(directory)}
        self.cwd, self.pool, self.acks = root / "tests", pool, acks

    def start_worker(self):
        command = f"celery -A support.celery_jobs_app worker -P {self.pool} -c 2 --without-mingle"
        worker = subprocess.Popen(
            [sys.executable, "-m", *command.split(), "--without-gossip"],
            cwd=self.cwd,
            env=os.environ | self.env,
            start_new_session=True,
        )
        self.stack.callback(kill, worker)
        return worker

    def task(self, name, *args, **options):
        return self.app.signature(name, args, options=options, immutable=True)

    def send(self, name, *args, **options):
        return self.task(name, *args, **options).delay()

    def runs(self):
        return (self.directory / "runs").read_text().split()

    def reset(self):
        self.queue.purge()
        self.queue.purge(dead=True)
        for name in ("repaired", "hold"):
            (self.directory / name).unlink(missing_ok=True)
        (self.directory / "runs").write_text("")

    @contextlib.contextmanager
    def holding(self):
        (self.directory / "hold").touch()
        yield
        (self.directory / "hold").unlink()

    def dead_letter(self):
        [letter] = until(self.queue.dead_letters, "it is a dead letter", WAIT)
        return letter

    def retry(self):
        def waiting():
            return [one for one in self.queue.delayed() if one.failure]

        [message] = until(waiting, "it waits for its retry", WAIT)
        return message


def kill(process):
    if process.returncode is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.fixture(scope="module", params=["prefork-early", "prefork-late", "threads-early"])
def running(cluster, tmp_path_factory, request):
    with contextlib.ExitStack() as stack:
        directory, root = tmp_path_factory.mktemp("site"), request.config.rootpath
        site = Site(cluster, stack, directory, root, *request.param.split("-"))
        site.start_worker()
        assert site.send("run", "first").get(WAIT) == "first"
        yield site


@pytest.fixture
def site(running):
    running.reset()
    yield running
    (running.directory / "hold").unlink(missing_ok=True)
    until(lambda: not running.queue.stats()["leased"], "no lease is left", WAIT)


OWN = {"coterie_key": "order/42", "coterie_group": "acme"}


@pytest.mark.parametrize(
    ("options", "padding"), [({}, ""), (OWN, ""), ({}, LARGE)], ids=["plain", "keyed", "large"]
)
def test_a_failed_task_is_a_dead_letter_that_can_run_again(site, options, padding):
    failed = site.queue.stats()["failed"]
    result = site.send("sync_crm", "acme", padding, **options)
    letter = site.dead_letter()
    assert letter.reason == "ConnectionError: no CRM for acme"
    assert (letter.key, letter.group) == (options.get("coterie_key"), options.get("coterie_group"))
    assert result.id.encode() in letter.body and result.state == "FAILURE"
    assert (site.queue.stats()["failed"], site.runs()) == (failed + 1, ["acme"])
    (site.directory / "repaired").touch()
    site.queue.redrive()
    until(lambda: site.app.AsyncResult(result.id).state == "SUCCESS", "it has run again", WAIT)


def test_a_rejection_has_its_text_and_an_expected_error_leaves_nothing(site):
    site.send("sync_crm", "expected").get(WAIT, propagate=False)
    site.send("refuse")
    assert site.dead_letter().reason == "Reject: bad payload"


def test_a_time_limit_is_one_failure(site):
    if site.pool == "prefork":
        site.send("slow")
        assert site.dead_letter().reason.startswith("TimeLimitExceeded")
        assert site.send("run", "next").get(WAIT) and len(site.queue.dead_letters()) == 1


@pytest.mark.parametrize(
    ("options", "padding"), [({}, ""), (OWN, ""), ({}, LARGE)], ids=["plain", "keyed", "large"]
)
def test_a_retry_shows_its_exception_and_can_run_now(site, options, padding):
    failed, ids = site.queue.stats()["failed"], set()
    result = site.send("flaky", "acme", padding, **options)
    for count in (1, 2):
        until(lambda: site.queue.stats()["failed"] == failed + count, "it has failed", WAIT)  # noqa: B023
        retry = site.retry()
        assert retry.failure[:2] == ("ConnectionError", "no CRM for acme")
        assert retry.due_at == pytest.approx(time.time() + 3600, abs=WAIT)
        assert not options or (retry.key, retry.group) == tuple(OWN.values())
        ids.add(retry.id)
        assert site.queue.reschedule([retry.id], delay=0) == 1
    assert site.dead_letter().reason == "ConnectionError: no CRM for acme"
    assert (result.state, site.runs()) == ("FAILURE", ["acme"] * 3)
    assert len(ids) == (1 if options or padding or site.acks == "late" else 2)


def test_a_retry_neither_keeps_out_nor_yields_to_a_newer_task(site):
    with site.holding():
        site.send("flaky", "old", coterie_key="k", coterie_if_exists="replace")
        until(site.runs, "it runs", WAIT)
        newer = site.send("run", "new", coterie_key="k", countdown=3600)
    site.retry()
    assert len(site.queue.delayed(key="k")) == 2
    site.queue.cancel([one.id for one in site.queue.delayed() if not one.failure])
    with pytest.raises(TaskRevokedError, match="cancelled"):
        newer.get(WAIT)
    assert site.send("run", "newest", coterie_key="k").get(WAIT) == "newest"


def test_a_task_that_is_replaced_while_it_runs_is_not_retried(site):
    with site.holding():
        old = site.send("flaky", "old", coterie_key="k")
        until(site.runs, "it runs", WAIT)
        new = site.send("run", "new", coterie_key="k", coterie_if_exists="replace")
    with pytest.raises(TaskRevokedError, match="replaced"):
        old.get(WAIT)
    assert new.get(WAIT) == "new" and not site.queue.delayed()


def test_a_task_that_replaces_itself_keeps_its_result(site):
    options = {"coterie_key": "k", "coterie_if_exists": "replace", "countdown": 3600}
    other = site.send("run", "a", **options)
    results = [site.send("run", label, task_id=other.id + "2", **options) for label in "bc"]
    last = site.send("run", "d", countdown=3600)
    site.queue.cancel(key=last.id)
    last.get(WAIT, propagate=False)
    assert (other.state, results[1].state) == ("REVOKED", "PENDING")


def test_a_tenants_tasks_keep_its_limit(site):
    with site.holding():
        results = [site.send("run", label, coterie_group="acme") for label in "ab"]
        until(site.runs, "one runs", WAIT)
        holds_for(1, lambda: site.runs() == ["a"])
    assert [one.get(WAIT) for one in results] == ["a", "b"]


def test_the_options_reach_no_other_task(site):
    site.send("send_another", link=site.task("run", "link", countdown=3600), **OWN).get(WAIT)
    messages = site.queue.delayed()
    assert len(messages) == 2 and not any(b"coterie_" in one.body or one.group for one in messages)


@pytest.mark.parametrize("padding", ["", LARGE], ids=["small", "large"])
def test_a_cancelled_part_ends_its_chord(site, padding):
    parts = [site.task("run", "a"), site.task("sync_crm", "b", padding, countdown=3600)]
    merged = chord(parts, app=site.app)(site.task("run", "body"))
    assert site.queue.cancel(key=merged.parent.results[1].id) == 1
    with pytest.raises(ChordError, match="TaskRevokedError"):
        merged.get(WAIT, follow_parents=False)
    assert [one.state for one in merged.parent.results] == ["SUCCESS", "REVOKED"]


def test_a_cancelled_step_ends_the_rest_of_its_chain(site):
    first, second = site.task("run", "a", countdown=3600), site.task("run", "b")
    last = group([site.task("run", label) for label in "cd"], app=site.app)
    results = chain(first, second, last, app=site.app).delay()
    assert site.queue.cancel([site.queue.delayed()[0].id]) == 1
    for one in (*results.results, results.parent):
        with pytest.raises(TaskRevokedError):
            one.get(WAIT, follow_parents=False)
    assert not site.runs()


def test_a_task_with_a_key_and_a_retry_can_be_revoked(site):
    results = [site.send("run", "a", coterie_key="k", countdown=3600), site.send("flaky", "b")]
    site.retry()
    for result in results:
        result.revoke()
    until(lambda: not site.queue.delayed(), "both have left the queue", WAIT)
    until(lambda: {one.state for one in results} == {"REVOKED"}, "both have ended", WAIT)


def test_a_task_runs_at_the_time_to_which_it_was_moved(site):
    sooner, later = (site.send("run", "a", countdown=seconds) for seconds in (3600, 3))
    at = datetime.now(UTC) + timedelta(seconds=5)
    assert site.queue.reschedule(key=later.id, at=at) == 1
    assert site.queue.reschedule(key=sooner.id, delay=0) == 1
    assert sooner.get(WAIT) == later.get(WAIT) and datetime.now(UTC) >= at


def test_a_kill_repeats_no_task_of_a_tenant_that_was_acked_early(cluster, tmp_path, root):
    with contextlib.ExitStack() as stack:
        site = Site(cluster, stack, tmp_path, root, "solo", "early")
        site.reset()
        with site.holding():
            lost, fetched = (site.send("run", name, coterie_group=name) for name in "ab")
            worker = site.start_worker()
            until(lambda: site.runs() and site.queue.stats()["leased"] == 2, "it has both", WAIT)
            kill(worker)
        site.start_worker()
        with pytest.raises(WorkerLostError):
            lost.get(WAIT)
        assert fetched.get(WAIT) == "b" and site.runs() == ["a", "b"]
        assert site.dead_letter().reason.startswith("WorkerLostError")
