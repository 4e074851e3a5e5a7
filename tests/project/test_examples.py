"""The manual's Python examples run as written, and do what their pages say."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.clusters import new_cluster
from support.processes import clean_environment, ended, until, user_program

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(scope="module")
def cluster():
    """A reader's cluster. The examples use fixed names, so other tests must not share it."""
    with new_cluster(3) as cluster:
        yield cluster


def examples(page):
    return re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


def run(blocks, cluster, directory):
    """Runs the blocks in order, as one program."""
    endpoints = ",".join(cluster.endpoints)
    program = "\n".join(blocks)
    assert ":7001" not in program, "an example must take its endpoints from the environment"
    result = subprocess.run(
        [sys.executable, "-P", "-c", program],
        env=clean_environment(COTERIE_ENDPOINTS=endpoints),
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert result.returncode == 0, result.stderr
    return result


def test_the_tutorial_holds_after_the_readme(cluster, tmp_path):
    readme = run(examples("README.md"), cluster, tmp_path)
    tutorial = run(examples("docs/index.md"), cluster, tmp_path)

    assert readme.stderr == tutorial.stderr == ""
    first = re.fullmatch(r"fencing token (\d+)\nb'photo-1.jpg'\nb'1.10'\n", readme.stdout)
    second = re.fullmatch(r"fencing token (\d+)\nb'photo-1.jpg' 1\nb'1.10'\n", tutorial.stdout)
    assert int(first[1]) < int(second[1])
    promised = re.search(r"message (\d+) seconds later", (ROOT / "docs/index.md").read_text())
    with cluster.client() as client:
        photos = client.queue("photos").stats()
        assert photos["settings"]["visibility"] == int(promised[1])
        assert photos["acked"] == 2
        assert photos["ready"] == photos["leased"] == 0
        assert not client.lock("orders/42").locked()


@pytest.mark.slow
def test_the_lock_guide_fences_a_late_write(cluster, tmp_path):
    result = run(examples("docs/locks.md"), cluster, tmp_path)

    assert result.stdout.split() == ["True", "True", "False"]
    assert result.stderr == ""


@pytest.mark.slow
def test_the_lock_guides_leader_resigns_on_sigterm(cluster):
    (handler,) = [block for block in examples("docs/clients.md") if "SIGTERM" in block]
    (source,) = [block for block in examples("docs/locks.md") if "c.election(" in block]
    program = user_program(cluster.endpoints, handler + source.replace("...", "signal.pause()"))
    with cluster.client() as client:
        try:
            until(client.election("scheduler").leader, "the program to lead")
            program.terminate()
        finally:
            code, _, errors = ended(program)
        assert code == 0 and client.election("scheduler").leader() is None, errors


def test_the_job_guide_prints_what_its_comments_say(cluster, tmp_path):
    _worker_process, *blocks = examples("docs/jobs.md")
    promised = re.findall(r"^print\(.*# (.*)$", "".join(blocks), re.MULTILINE)
    assert promised and run(blocks, cluster, tmp_path).stdout.splitlines() == promised


@pytest.mark.slow
def test_the_queue_guides_worker_retries_and_leaves_dead_letters(cluster, tmp_path):
    result = run(examples("docs/queues.md"), cluster, tmp_path)

    received, rejected, exhausted = result.stdout.splitlines()
    assert received == "b'resize photo-7.jpg' 1"
    assert rejected == "{'to': 'bob'} no address"
    assert exhausted.startswith("{'to': 'eve@mail.invalid'} delivered 3 times")
    assert result.stderr.count("ConnectionError: no mail server") == 3
    with cluster.client() as client:
        emails = client.queue("emails").stats()
        assert emails["acked"] == 1
        assert emails["ready"] == 2  # redriven


@pytest.mark.slow
def test_the_topic_guide_reports_a_gap(cluster, tmp_path):
    result = run(examples("docs/topics.md"), cluster, tmp_path)

    assert result.stdout.splitlines() == ["1", "b'hello'", "b'b' True"]
    assert result.stderr == ""


@pytest.mark.slow
def test_the_cache_guide_stores_what_it_says(cluster, tmp_path):
    result = run(examples("docs/cache.md"), cluster, tmp_path)

    assert result.stdout.splitlines() == ["b'Ada'", "3600.0", "1", "booked", "['user:42:name']"]
    assert result.stderr == ""
    with cluster.client() as client:
        assert client.cache("carts", codec="json")["42"] == {"apples": 4}
        assert client.cache("progress")["job-7"] == b"9999"


def test_the_memoize_guide_computes_a_result_once(cluster, tmp_path):
    result = run(examples("docs/memoize.md"), cluster, tmp_path)

    assert (result.stdout, result.stderr) == ("computing\n", "")
    with cluster.client() as client:
        assert client.cache("reports").size() == 0  # invalidated


def test_the_client_guides_task_puts_an_order(cluster, tmp_path):
    assert run(examples("docs/clients.md"), cluster, tmp_path).stderr == ""
    with cluster.client() as client:
        assert client.queue("orders").get_nowait().body == b"42"


@pytest.mark.slow
def test_the_job_guides_worker_runs_its_schedule_and_retries_until_sigterm(cluster):
    source = examples("docs/jobs.md")[0].replace("30 2 * * *", "* * * * * *")  # each second
    with cluster.client() as client:
        reports = client.queue("reports", codec="json")
        reports.put({"kind is missing": True})
        program = user_program(cluster.endpoints, source)
        try:
            assert program.stdout.readline() == "building sales\n"
            until(reports.retrying, "the failed job to wait for its retry")
            program.terminate()
        finally:
            code, _, errors = ended(program)
            reports.delete()

    assert code == 0 and "will be retried" in errors, errors
