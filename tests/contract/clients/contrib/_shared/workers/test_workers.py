"""Dramatiq's and taskiq's workers, under their own command lines. See also `test_scenarios.py`."""

import os
import re
import signal
import subprocess
import sys
import time
from datetime import UTC, datetime

import pytest

from support.clusters import new_cluster
from support.processes import clean_environment, coterie, until
from support.worker_jobs import RETRIES
from support.worker_sites import framework_of, process_group, sites

pytestmark = pytest.mark.slow


@pytest.fixture(params=["dramatiq", "taskiq"])
def site_on(request, tmp_path):
    with sites(framework_of(request.param), tmp_path) as site_on:
        yield site_on


def test_a_long_job_keeps_its_lease_and_runs_again_after_a_kill(site_on, cluster, tmp_path):
    site = site_on(cluster)
    sent = site.app.send("hold")
    with site.worker():
        until(lambda: site.queue.stats()["longest"] > 5, "a job that outlasts two leases")
        (pid,) = site.lines("started")
        assert site.queue.stats()["running"] == 1
    (tmp_path / "go").touch()
    with site.worker():
        assert site.app.results(sent) == ["held"]
        site.until(acked=1)
    assert site.lines("started")[0] == pid and len(site.lines("started")) == 2


@pytest.mark.parametrize("max_deliveries", [20, 2])
def test_a_job_is_retried_as_often_as_it_asks_and_then_dead(site_on, cluster, max_deliveries):
    site = site_on(cluster, f"max_deliveries={max_deliveries}")
    with site.worker():
        assert site.app.results(site.app.send("fail")) == ["ValueError"]
        site.until(dead=1)
        assert len(site.lines("tries")) == 1 + RETRIES
        assert site.queue.dead_letters()[0].reason == "ValueError: boom"
        assert site.queue.redrive() == 1
        site.until(dead=1)
        assert len(site.lines("tries")) == 2 * (1 + RETRIES)


def test_queue_why_names_the_failure_of_jobs_that_will_be_retried(site_on, cluster, tmp_path):
    site = site_on(cluster, retry_delay_s=600)
    site.app.send("fail", [()] * 5)
    with site.worker():
        site.until(retrying=5, acked=0)
        endpoints = ",".join(cluster.endpoints)
        why = coterie("queue", "why", site.queue.name, cwd=tmp_path, COTERIE_ENDPOINTS=endpoints)
    text = " ".join(why.stdout.split())
    assert "Jobs are failing: 5 to be retried, 0 dead" in text and "ValueError" in text


def test_a_job_whose_result_is_too_large_is_dead_and_the_worker_goes_on(site_on, cluster):
    site = site_on(cluster)
    sent = site.app.send("large") + site.app.send("count", [(7,)])
    with site.worker():
        assert site.app.results(sent) == ["TooLarge", 7]
        site.until(dead=1, acked=1)
    assert site.queue.dead_letters()[0].reason.startswith("TooLarge: ")
    assert site.lines("done").count("large") == 1
    assert site.queue.stats()["settings"]["visibility"] == 2  # The worker has applied its URL.


def test_a_reload_and_a_shutdown_run_each_job_once(site_on, cluster, tmp_path):
    site = site_on(cluster, "lease=600")
    with site.worker() as worker:
        site.app.send("hold")
        (before,) = until(lambda: site.lines("started"), "the first job")
        (tmp_path / "go").touch()
        site.until(acked=1)
        worker.send_signal(signal.SIGHUP)
        until(lambda: not os.path.exists(f"/proc/{before}"), "the old process to end")
        (tmp_path / "stop-0").touch()
        site.app.send("count", [(number,) for number in range(500)])
        until(lambda: site.queue.stats()["leased"] > 8, "a new process to take jobs")
        worker.terminate()
        (tmp_path / "stop-0").unlink()
        assert worker.wait(30) == 0
    assert site.queue.stats()["leased"] == 0
    with site.worker():
        site.until(acked=501, failed=0)
    assert sorted(site.lines("done")) == sorted(["held", *map(str, range(500))])


def test_the_keys_of_the_url_are_used(site_on):
    with new_cluster(1, keys=True) as cluster:
        site = site_on(cluster, f"keys={cluster.keys}")
        with site.worker():
            assert site.app.results(site.app.send("count", [(1,)])) == [1]


def test_a_result_outlasts_an_outage(site_on, tmp_path):
    with new_cluster(1) as cluster:
        site = site_on(cluster, "lease=600")
        sent = site.app.send("hold")
        with site.worker():
            until(lambda: site.lines("started"), "the job")
            cluster.kill(0)
            (tmp_path / "go").touch()
            until(lambda: "Waiting for the cluster" in "".join(site.lines("log")), "a timeout")
            cluster.restart(0)
            site.until(acked=1)
        assert site.app.results(sent) == ["held"] and len(site.lines("started")) == 1


def guide(name, root, directory):
    """Write the guide's `tasks.py`. Return its commands and its program."""
    pytest.importorskip(name)
    page = (root / f"docs/{name}.md").read_text()
    tasks, program, *_ = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    (directory / "tasks.py").write_text(tasks)
    return [one.split() for one in re.findall(rf"`({name} [^`]*tasks[^`]*)`", page)], program


def output_of(program, directory, env):
    command = [sys.executable, "-c", program]
    run = subprocess.run(
        command, cwd=directory, env=clean_environment(**env), capture_output=True, timeout=50
    )
    assert run.returncode == 0 and not run.stderr, run.stderr
    return run.stdout


@pytest.mark.parametrize("name", ["dramatiq", "taskiq"])
def test_the_guides_example_adds(name, root, tmp_path):
    (worker, *_), program = guide(name, root, tmp_path)
    with new_cluster(1) as cluster:
        env = {"COTERIE_ENDPOINTS": ",".join(cluster.endpoints)}
        with process_group(worker, tmp_path, **env):
            assert output_of(program, tmp_path, env) == b"3\n"


def test_taskiqs_scheduler_sends_a_single_run_and_deletes_it(root, tmp_path):
    (_, scheduler), _ = guide("taskiq", root, tmp_path)
    now = datetime.fromtimestamp(time.time(), UTC)
    program = "import asyncio, datetime, tasks\n"
    program += f"asyncio.run(tasks.add.schedule_by_time(tasks.schedules, {now!r}, 1, 2))"
    with new_cluster(1) as cluster, cluster.client() as client:
        env = {"COTERIE_ENDPOINTS": ",".join(cluster.endpoints)}
        output_of(program, tmp_path, env)
        with process_group(scheduler, tmp_path, **env):
            until(lambda: not client.cache("shop.taskiq.schedules").size(), "the run")
        assert client.queue("shop.taskiq").qsize() == 1
