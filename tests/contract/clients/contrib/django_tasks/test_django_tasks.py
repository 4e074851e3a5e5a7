"""What the backend for `django.tasks` does beyond `test_scenarios.py`."""

import asyncio
import importlib
import os
import re
import signal
import subprocess
import sys

import pytest

import coterie

from support.clusters import new_cluster
from support.processes import clean_environment, until
from support.worker_sites import framework_of, process_group, sites, with_tasks_package

pytestmark = pytest.mark.slow

DIES_AT_COMMIT = """
import os
from django.db import transaction
from tasks import add

with transaction.atomic():
    transaction.on_commit(lambda: os._exit(0))
    print(add.enqueue(3, 4).id, flush=True)
"""


def error_named(name):
    """The backport ends some names with "Error"."""
    package = with_tasks_package("from django.tasks").removeprefix("from ")
    errors = importlib.import_module(f"{package}.exceptions")
    return getattr(errors, name, None) or getattr(errors, f"{name}Error")


@pytest.fixture
def framework():
    return framework_of("django")


@pytest.fixture
def site_on(framework, tmp_path):
    with sites(framework, tmp_path) as site_on:
        yield site_on


def test_a_result_goes_from_ready_through_running_to_successful(site_on, cluster):
    site = site_on(cluster, processes=1)
    (result,) = site.app.send("hold", priority=5)
    result.refresh()
    assert (result.status, result.attempts, result.task.priority) == ("READY", 0, 5)
    with site.worker():
        until(lambda: site.lines("started"), "the task")
        asyncio.run(result.arefresh())
        assert (result.status, result.finished_at) == ("RUNNING", None)
        with pytest.raises(ValueError, match="not finished"):
            _ = result.return_value
        site.touch("go")
        assert site.app.results([result]) == ["held"]
    assert result.enqueued_at <= result.started_at == result.last_attempted_at < result.finished_at
    assert result.task.get_result(result.id) == result


def test_an_unknown_id_has_no_result(site_on, framework, cluster):
    site_on(cluster)
    for result_id in ("absent", "", "x" * 1_000, 7):
        with pytest.raises(error_named("TaskResultDoesNotExist")):
            framework.hold.get_result(result_id)


def test_each_retry_leaves_its_error_and_the_last_a_dead_letter(site_on, cluster):
    site = site_on(cluster, "max_deliveries=4", retries=5)
    (result,) = site.app.send("fail")
    with site.worker():
        assert site.app.results([result]) == ["ValueError"]
        site.until(dead=1)
    assert result.attempts == len(result.errors) == len(site.lines("tries")) == 6
    assert "boom" in result.errors[0].traceback
    assert site.queue.dead_letters()[0].reason == "ValueError: boom"


def test_a_task_that_keeps_killing_its_worker_ends_as_failed(site_on, cluster):
    site = site_on(cluster, "lease=1&max_deliveries=4", processes=1)
    (result,) = site.app.send("crash")
    for _ in range(3):
        with site.worker() as worker:
            assert worker.wait(30) < 0
    with site.worker():
        assert site.app.results([result]) == ["WorkerLost"]
        site.until(dead=1)
    assert result.attempts == len(site.lines("tries")) == 3
    assert (result.last_attempted_at - result.started_at).total_seconds() > 1


def test_a_task_is_failed_once_the_cluster_has_made_it_a_dead_letter(site_on, cluster):
    site = site_on(cluster, "lease=1&max_deliveries=1", processes=1)
    (result,) = site.app.send("crash")
    with site.worker() as worker:
        assert worker.wait(30) < 0
    site.until(dead=1)
    result.refresh()
    assert (result.status, result.attempts) == ("FAILED", 1)
    assert result.errors[0].exception_class.__name__ == "WorkerLost"
    assert result.finished_at > result.started_at


def test_a_task_whose_result_is_too_large_runs_once_and_the_worker_goes_on(site_on, cluster):
    site = site_on(cluster, processes=1)
    sent = site.app.send("large") + site.app.send("count", [(7,)])
    with site.worker():
        assert site.app.results(sent) == ["TooLarge", 7]
        site.until(dead=1, acked=1)
    assert site.queue.dead_letters()[0].reason.startswith("TooLarge: ")
    assert site.lines("done").count("large") == 1


def test_tasks_fail_at_their_time_limit_and_a_worker_without_threads_stops(site_on, cluster):
    site = site_on(cluster, processes=1, threads=2, retries=0, time_limit_s=0.5)
    with site.worker() as worker:
        assert site.app.results(site.app.send("sleep", [()] * 3)) == ["TimeLimitExceeded"] * 3
        assert site.app.results(site.app.send("count", [(1,)])) == [1]
        assert site.app.results(site.app.send("hold", [()] * 2)) == ["TimeLimitExceeded"] * 2
        assert worker.wait(30) == 1
    assert "beyond their time limit" in site.lines("log")[-1]


def test_a_backlog_takes_no_cache_memory_and_runs_although_the_caches_are_full(site_on):
    small = {"COTERIE_CACHE_MEMORY_BYTES": "2MiB"}
    with new_cluster(1, env=small) as cluster, cluster.client() as client:
        site = site_on(cluster, processes=1, retries=1)
        results = client.cache(f"{site.namespace}.tasks.results")  # that of earlier releases
        for size in (100_000, 100):
            with pytest.raises(coterie.Full):
                for number in range(10_000):
                    results.set(f"filler/{size}/{number}", bytes(size))
        sent = site.app.send("count", [(1,)] * 50)
        with site.worker():
            assert site.app.results(sent) == [1] * len(sent)
    assert len(site.lines("done")) == len(sent)


@pytest.mark.parametrize("retries", [0, 1])
def test_a_worker_that_was_paused_replaces_no_success(site_on, cluster, retries):
    site = site_on(cluster, "lease=1", processes=1, retries=retries)
    (result,) = site.app.send("succeed_once")
    with site.worker() as paused:
        until(lambda: site.lines("started"), "the first run")
        paused.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, paused.pid, os.WSTOPPED)  # Its threads do not stop at once.
        site.touch("go")
        with site.worker():
            assert site.app.results([result]) == ["first"]
        paused.send_signal(signal.SIGCONT)
        until(lambda: "was not settled" in "".join(site.lines("log")), "the late failure")
    result.refresh()
    assert result.return_value == "first"


def test_a_task_with_arguments_near_the_limit_ends_as_failed(site_on, cluster):
    site = site_on(cluster, processes=1, retries=1)
    sent = site.app.send("fail", [("", "x" * (2**20 - 1_000))])
    with site.worker():
        assert site.app.results(sent) == ["ValueError"]
    assert sent[0].attempts == 2


def test_a_tasks_child_process_can_be_terminated(site_on, cluster):
    site = site_on(cluster, processes=1)
    with site.worker():
        assert site.app.results(site.app.send("terminate_child")) == [-signal.SIGTERM]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"URL": None}, "not NoneType"),
        ({"URL": "redis://cache"}, "begins with redis://"),
        ({"RETRYS": 1}, "unknown option 'RETRYS'"),
        ({"TIME_LIMIT": "5"}, "TIME_LIMIT must be"),
        ({"IGNORED_DATABASES": "default"}, "DATABASES must be a list"),
        ({"IGNORED_DATABASES": ["absent"]}, "DATABASES names 'absent'"),
    ],
)
def test_a_bad_option_is_named(framework, options, text):
    from coterie.clients.contrib.django_tasks import CoterieBackend

    with pytest.raises(error_named("InvalidTaskBackend"), match=text):
        CoterieBackend("default", {"OPTIONS": options})


def test_an_option_outside_options_is_refused(framework):
    from coterie.clients.contrib.django_tasks import CoterieBackend

    with pytest.raises(error_named("InvalidTaskBackend"), match="unknown key 'URL'"):
        CoterieBackend("default", {"URL": "coterie:///shop"})


@pytest.mark.parametrize("option", [{"time_limit": "5m"}, {"retries": -1}])
def test_a_tasks_own_bad_option_is_refused_where_it_is_defined(site_on, framework, cluster, option):
    from django import VERSION

    if VERSION[:2] == (6, 0):
        pytest.skip("a task has no options of its own")
    site_on(cluster)
    with pytest.raises(error_named("InvalidTask"), match=min(option)):
        framework.tasks.task(**option)(framework.hold.func)


def test_a_new_project_works_as_the_guide_says(framework, root, tmp_path):
    page = (root / "docs/django-tasks.md").read_text()
    settings, tasks, program, *_ = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    subprocess.run([sys.executable, "-m", "django", "startproject", "shop", tmp_path], check=True)
    with open(tmp_path / "shop/settings.py", "a") as file:
        file.write(settings)
    (tmp_path / "tasks.py").write_text(with_tasks_package(tasks))

    def manage(*arguments):
        command = [sys.executable, "manage.py", *arguments]
        environment = clean_environment(**env)
        return subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=50
        )

    with new_cluster(1) as cluster:
        env = {"COTERIE_ENDPOINTS": ",".join(cluster.endpoints)}
        assert manage("migrate", "coterie_tasks").returncode == 0
        left = manage("shell", "-v0", "-c", DIES_AT_COMMIT).stdout.strip()
        read_left = program.replace("using(priority=10).enqueue(1, 2)", f"get_result({left!r})")
        with process_group(["manage", "coterie_worker"], tmp_path, **env):
            assert manage("shell", "-v0", "-c", program + read_left).stdout == "3\n7\n"
        assert "must be one of default" in manage("coterie_worker", "--queue=mail").stderr
        assert "not a CoterieBackend" in manage("coterie_worker", "--backend=other").stderr
