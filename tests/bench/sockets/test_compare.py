"""`coterie bench compare`, against real servers."""

import asyncio
import contextlib
import importlib.util
import json
import os
import shutil
import subprocess
import sys

import pytest
from click.testing import CliRunner

from coterie.bench.compare import command, report
from coterie.bench.compare.sweep import mixed_jobs
from coterie.bench.compare.sweep.rows import CELLS, INTERFACES
from coterie.bench.compare.workloads import WORKLOADS

from support.processes import command_line

SERVERS = ("redis-server", "etcd", "nats-server", "rabbitmq-server")
CLIENTS = ("hiredis", "aetcd", "nats", "pika", "dramatiq", "taskiq_redis", "django_tasks_rq")
MISSING = [name for name in SERVERS if not shutil.which(name)]
MISSING += [name for name in CLIENTS if not importlib.util.find_spec(name)]
NEEDS_RIVALS = pytest.mark.skipif(bool(MISSING), reason=f"not installed: {MISSING}")

SMALL = """
from coterie.bench.compare import processes, workloads
from coterie.bench.compare.sweep import drain
drain.TASKS_PER_SECOND = dict.fromkeys(drain.TASKS_PER_SECOND, 500)
processes.PROCESSES = 2
workloads.RATE = 50
workloads.BACKLOG_PER_SECOND = 2_000
del workloads.KEYS[1_000:]
"""
"""The loads that `--seconds` does not shorten. A busy machine cannot deliver them in time."""


@pytest.mark.slow
@NEEDS_RIVALS
def test_every_workload_runs_on_all_its_systems(tmp_path):
    page = tmp_path / "report.html"
    arguments = ["--seconds", "0.1", "--pairs", "1", "--json", "--report", page]
    # A killed command could not stop its servers.
    interrupted = ["timeout", "--foreground", "--signal", "INT", "600"]
    run = subprocess.run(
        [*interrupted, *command_line("bench", "compare", *arguments, changes=SMALL)],
        cwd="/",
        env={**os.environ, "TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
    )
    assert run.returncode == 0 and "Traceback" not in run.stderr, run.stderr
    found = json.loads(run.stdout)
    for name, workload in WORKLOADS.items():
        row = found["workloads"][name]
        assert list(row["medians"]) == ["coterie", *workload.rivals]
        assert row["ratios"] and f"] {name}: " in run.stderr
        assert workload.title in page.read_text()
    for name in WORKLOADS["backlog"].more:
        assert found["workloads"][name]["ratios"]["nats"] > 0
    assert "appendfsync always" in found["systems"]["redis"]["durability"]
    assert list(tmp_path.iterdir()) == [page]


def sweep(*patterns):
    arguments = ["--seconds=0.05", "--pairs=1", "--json", *(f"--row={one}" for one in patterns)]
    run = CliRunner().invoke(command.compare, arguments, catch_exceptions=False)
    return run, json.loads(run.stdout)


@pytest.mark.slow
@NEEDS_RIVALS
@pytest.mark.parametrize("interface", INTERFACES)
def test_every_row_of_the_sweep_runs_on_all_its_systems(interface):
    run, found = sweep(f"{interface}.*")
    assert run.exit_code == 0, run.stderr
    rows = found["workloads"]
    assert set(rows) == {name for name, cell in CELLS.items() if cell.interface == interface}
    for row in rows.values():
        assert tuple(row["ratios"]) == tuple(row["cpu"]["ratios"]) == INTERFACES[interface].rivals
    worst = [max(row["ratios"].values()) for row in rows.values()]
    assert worst == sorted(worst, reverse=True)


@pytest.mark.slow
@NEEDS_RIVALS
def test_the_sweep_goes_on_after_a_row_that_fails(tmp_path, monkeypatch):
    script = f'[ "$4" = SET ] || exec {shutil.which("redis-cli")} "$@"'  # It stores nothing.
    (tmp_path / "redis-cli").write_text(f"#!/bin/sh\n{script}\n")
    (tmp_path / "redis-cli").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    run, found = sweep("command.set.100B", "command.cancel")
    assert run.exit_code == 1 and "repeat one with --row" in run.stderr
    assert list(found["workloads"]) == ["command.cancel"]
    assert "on redis: RuntimeError: a key has the wrong" in found["failures"]["command.set.100B"]


@pytest.mark.slow
@NEEDS_RIVALS
def test_a_worker_that_exits_before_its_backlog_is_drained_is_reported(tmp_path, monkeypatch):
    script = "import os, sys\nif 'dramatiq' in sys.orig_argv:\n    os._exit(1)\n"
    (tmp_path / "sitecustomize.py").write_text(script)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    run = CliRunner().invoke(command.compare, "--only=dramatiq --seconds=0.05 --pairs=1")
    assert run.exit_code == 1
    assert "dramatiq failed on coterie: RuntimeError: the worker did not finish" in run.stderr


@pytest.mark.slow
@NEEDS_RIVALS
def test_a_server_that_exits_is_reported_with_its_output(tmp_path, monkeypatch):
    (tmp_path / "redis-server").write_text("#!/bin/sh\necho out of memory\nexit 1\n")
    (tmp_path / "redis-server").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with contextlib.ExitStack() as stack, pytest.raises(RuntimeError, match="out of memory"):
        asyncio.run(command.load("redis")(stack).start())


@pytest.mark.slow
@pytest.mark.parametrize("others", [["lock_tasks"], []])
def test_a_workload_that_fails_leaves_the_others_their_results(others, tmp_path, monkeypatch):
    def fail(system, seconds):
        raise ModuleNotFoundError("No module named 'packaging'")

    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setitem(WORKLOADS, "get", WORKLOADS["get"]._replace(measure=fail))
    page = tmp_path / "report.html"
    arguments = [f"--only={name}" for name in ("get", *others)]
    arguments += ["--seconds=0.1", "--pairs=1", "--json", f"--report={page}"]
    run = CliRunner().invoke(command.compare, arguments)
    assert run.exit_code == 1 and "no result for get" in run.stderr
    found = json.loads(run.stdout)
    assert list(found["workloads"]) == others
    assert found["failures"] == {"get": "get failed on coterie: No module named 'packaging'"}
    assert "get failed on coterie" in page.read_text()


def test_ratios_are_medians_of_pairs(capsys):
    row = report.summarize("get", {"coterie": [10, 20, 90], "redis": [100, 40, 300]})
    assert (row.medians, row.ratios) == ({"coterie": 20, "redis": 100}, {"redis": 0.3})
    systems = {name: {"version": "1", "durability": "fsync"} for name in row.runs}
    result = report.Comparison("a machine", 1, 3, systems, {"etcd": "<why>"}, {"get": row})
    report.show(result)
    assert "100 (0.30)" in capsys.readouterr().out
    assert '<rect width="33.3%"' in report.html(result) and "&lt;why&gt;" in report.html(result)


def test_a_row_without_its_package_is_skipped(monkeypatch):
    monkeypatch.setitem(sys.modules, "django", None)
    assert not command.can_run("django_get", required=False)
    assert "django is missing" in CliRunner().invoke(command.compare, "--only django_get").output


def test_a_missing_rival_is_skipped(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    classes, skipped = command.select_systems(["lock_tasks"], ())
    assert (list(classes), list(skipped)) == (["coterie", "bare"], ["redis", "etcd"])


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ("--rival etcd", "etcd is not on PATH"),
        ("--rival nats --only get", "nats runs none of the selected workloads"),
        ("--row sync.nothing", "'sync.nothing' matches no row"),
        ("--sweep --only get", "use --row"),
        ("--report missing/report.html", "cannot write in missing"),
    ],
)
def test_bad_arguments_are_refused_before_anything_starts(arguments, text, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    run = CliRunner().invoke(command.compare, arguments)
    assert run.exit_code and text in run.output and "starting" not in run.output


def test_the_ideal_time_of_mixed_jobs_leaves_out_the_killed_workers_job():
    # Three jobs start at 0 and one at 1. The first is lost, and the fifth starts at 2.
    assert mixed_jobs.ideal_s([2.0] * 5, joins_s=1.0, killed_s=1.5) == 4.0
    assert mixed_jobs.ideal_s([9.0, 2.0, 2.0], joins_s=1.0, killed_s=1.5) == 2.0
