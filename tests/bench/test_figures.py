"""The scripts that measure and render the published figures. The numbers here are made up."""

import importlib
import json
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import click
import msgspec
import pytest
from click.testing import CliRunner

from coterie.bench.commands import bench
from coterie.bench.compare.report import Comparison, summarize
from coterie.bench.compare.workloads import OF_IDEAL, WORKLOADS
from coterie.bench.workloads.cost import KINDS, Cost, Usage
from coterie.bench.workloads.crowd import Crowd
from coterie.bench.workloads.fleet import Fleet, Phase
from coterie.bench.workloads.jobs import Jobs, Timing

SCRIPTS = Path(__file__).resolve().parents[2] / "docs" / "figures"


@pytest.fixture
def load(monkeypatch):
    monkeypatch.syspath_prepend(SCRIPTS)
    yield importlib.import_module
    for script in SCRIPTS.glob("*.py"):
        sys.modules.pop(script.stem, None)


def parsed(command):
    name, *arguments = command.split()
    return name, bench.commands[name].make_context(name, [*arguments, "--json"]).params


def made_up(command):
    """A result of the command, in which each figure of coterie is four times the rival's."""
    if "aged" in command:
        times = ("slowest call", "Its restart, until healthy", "Refill of a lost disk")
        times += ("Backup", "Restore", "Start of all nodes, until healthy")
        sizes = ("memory per node", "peak memory per node", "disk per node", "size")
        return dict.fromkeys(times, 30) | dict.fromkeys(sizes, 512)
    if command.startswith("tests/"):
        names = [f"{cause} {nodes}" for cause in ("worker", "task") for nodes in ("all", "busiest")]
        return dict.fromkeys(names, 0.002)
    name, options = parsed(command)
    if name == "crowd":
        return Crowd(
            options["clients"], Phase(0, 0, 0), Phase(0.9, 0.7, 10_000 * 2**15), 0, 0, 0, 1
        )
    if name == "compare":
        rows, systems = {}, {}
        for row in options["only"]:
            runs = {"coterie": [4000.0], **{rival: [1000.0] for rival in WORKLOADS[row].rivals}}
            rows[row] = summarize(row, runs)
            systems |= {system: {"version": "9.8.7"} for system in runs}
        return Comparison("", 1, 1, systems, {}, rows)
    if name == "fleet":
        phases = Phase(0.3, 0.1, 0), Phase(0.4, 0.12, 2**20, 1), Phase(0.6, 0.2, 2**21, 2)
        return Fleet(options["clients"], *phases, 1, 1, 1, 0, 0, 0)
    if name == "jobs":
        return Jobs(options["short"], options["long"], 7, {"find": Timing(1, 4, 4)}, 8)
    if name == "cost":
        used = {kind: Usage(1, 0.9, 0.3, 2) for kind in options["only"] or KINDS}
        return Cost(options["nodes"], "fsync", 1, options["body"], 1, 1, Usage(0, 0.3, 0.1), used)
    if name == "http":
        runs = [{"name": each, "ops_per_s": 600, "p95_ms": 9} for each in options["only"]]
        return {"http": {**runs[0], "name": "http"}, "runs": runs[1:]}
    if name == "failover":
        return {"workload": options["workload"], "task_gap_ms": {"median": 200, "max": 300}}
    run = {"ops_per_s": 900 if options["secure"] else 1000}
    run |= {"hit_rate": 0.5, "ideal_hit_rate": 0.6, "ratio": 0.7, "reference": {"ops_per_s": 1}}
    return {"runs": [{**run, "mode": mode} for mode in options.get("mode") or ["write-back"]]}


@pytest.fixture
def measure(load, monkeypatch, tmp_path):
    """`measure.py` in a repository of its own. `ran` lists the commands that it has run."""

    def run(command):
        module.ran.append(command)
        return msgspec.to_builtins(made_up(command))

    module = load("measure")
    load("render")  # It keeps the real repository.
    root = tmp_path.resolve()
    (root / "__init__.py").touch()
    monkeypatch.setattr(module, "ROOT", root)
    monkeypatch.setattr(module.coterie, "__file__", str(root / "__init__.py"))
    monkeypatch.setattr(module, "bench", run)
    module.ran = []
    module.git("init")
    commit(module)
    return module


def commit(measure):
    author = ("-c", "user.name=test", "-c", "user.email=test@example.org")
    measure.git("add", ".")
    measure.git(*author, "commit", "--no-gpg-sign", "--message", "A change")


def invoke(measure, *names):
    measure.ran.clear()
    return CliRunner().invoke(measure.main, [*names, "--results", str(measure.ROOT / "out.json")])


def test_a_measurement_resumes_and_repeats_single_sets(measure):
    assert invoke(measure, "fleet").exit_code == 0
    [first] = set(measure.ran)
    commit(measure)  # of the results, which are no code
    assert invoke(measure).exit_code == 0
    assert measure.ran and first not in measure.ran
    assert invoke(measure).exit_code == 0 and measure.ran == []
    assert invoke(measure, "fleet").exit_code == 0 and measure.ran == [first] * 5


def test_results_of_different_code_are_never_mixed(measure):
    invoke(measure, "fleet")
    [first] = set(measure.ran)
    (measure.ROOT / "__init__.py").write_text("changed = True\n")
    assert "uncommitted" in invoke(measure).output
    commit(measure)
    assert "measure all of them again" in invoke(measure, "crowd").output
    assert invoke(measure).exit_code == 0 and first in measure.ran
    stored = json.loads((measure.ROOT / "out.json").read_text())
    assert measure.git("rev-parse", "HEAD").startswith(stored["commit"])


def test_a_set_that_names_its_own_origin_is_measured_alone(load, measure):
    invoke(measure)
    old = measure.origin()["commit"]
    (measure.ROOT / "__init__.py").write_text("changed = True\n")
    assert "uncommitted" in invoke(measure, "site").output
    commit(measure)
    assert invoke(measure, "site", "fleet").exit_code == 1
    assert invoke(measure, "site").exit_code == 0
    page = load("render").rendered(measure.ROOT / "out.json")["docs/sizing.md"]
    assert f"The figures were measured at commit {old}" in page
    assert f"These figures were measured at commit {measure.origin()['commit']}" in page
    assert invoke(measure).exit_code == 0 and not any(map(measure.is_test, measure.ran))
    page = load("render").rendered(measure.ROOT / "out.json")["docs/sizing.md"]
    assert page.count(f"These figures were measured at commit {old}") == 1  # `aged`


def test_the_runs_of_a_figure_are_apart_and_four_are_too_few(load, measure):
    invoke(measure)
    commands = set(measure.ran)
    assert set(measure.ran[: len(commands)]) == commands
    stored = json.loads((path := measure.ROOT / "out.json").read_text())
    [(command, rounds)] = stored["sets"]["crowd"].items()
    rounds.pop()
    measure.save(stored, path)
    with pytest.raises(click.ClickException, match="lacks crowd;"):
        load("render").rendered(path)
    assert invoke(measure).exit_code == 0 and measure.ran == [command]


def test_a_ratio_is_the_median_of_its_pairs_with_their_range(load):
    results = load("results")
    row = results.Row("", "", {"coterie": [1, 20, 9], "rival": [2, 5, 9]})
    assert results.spread(row.ratios("rival")) == "1.0 (0.50\N{EN DASH}4.0)"


def test_a_failed_set_spares_the_others_and_is_not_rendered(load, measure, monkeypatch):
    def run(command):
        if "crowd" in command.split():
            raise click.ClickException("a client lost its lock")
        return msgspec.to_builtins(made_up(command))

    monkeypatch.setattr(measure, "bench", run)
    outcome = invoke(measure)
    assert outcome.exit_code == 1 and "a client lost its lock" in outcome.output
    with pytest.raises(click.ClickException, match="lacks crowd;"):
        load("render").rendered(measure.ROOT / "out.json")


def test_a_missing_rival_fails_its_set(load, monkeypatch):
    output = json.dumps({"skipped": {"etcd": "etcd is not on PATH"}})
    monkeypatch.setattr(
        subprocess, "run", lambda *_, **__: subprocess.CompletedProcess((), 0, output)
    )
    with pytest.raises(click.ClickException, match="etcd is not on PATH"):
        load("measure").bench("compare --only get")


def test_every_part_is_rendered(load, measure):
    render = load("render")
    invoke(measure)
    files = render.rendered(measure.ROOT / "out.json")
    text = "".join(files[page] for page in render.PAGES)
    assert {part[2] for part in render.MARKED.finditer(text)} == set(render.PARTS)
    assert {*load("benchmarks").TITLES, "backlog", "mixed_jobs"} == set(WORKLOADS)
    text = text.replace("\N{EN DASH}", "-")
    assert "| `get` | `get` | 4,000 (4,000-4,000) | 4.0 (4.0-4.0) | 4.0 (4.0-4.0) |" in text
    assert "| `set_processes` | 4,000 (4,000-4,000) | | 4.0 (4.0-4.0) |" in text
    assert "| `put_processes` | 4,000 (4,000-4,000) | 4.0 (4.0-4.0) | | |" in text
    assert "| Lock operations over HTTP | 2,500 | 600 (600-600) |" in text
    assert "0.90 (0.90-0.90) for puts" in text  # with keys
    assert "| 0.70 cores (0.70-0.70) | 32 KiB (32-32) | 0 |" in text
    assert "800 (800-800) reading clients" in text
    assert "0.50 GiB of disk" in text  # `aged` runs once.
    assert "| Restoring it, and starting all nodes | 60 s |" in text


def test_the_chart_shows_a_longer_time_as_slower(load, measure):
    invoke(measure)
    chart = load("render").rendered(measure.ROOT / "out.json")["docs/comparison.svg"]
    labels = [element.text for element in ElementTree.fromstring(chart) if element.text]
    assert labels[labels.index(WORKLOADS["get"].title) + 1] == "4.0"
    assert labels[labels.index(WORKLOADS["queue_latency"].title) + 1] == "0.25"


@pytest.mark.parametrize(
    ("value", "text"), [(0, "0"), (0.01449, "0.014"), (0.996, "1.0"), (9.96, "10"), (2449, "2,400")]
)
def test_numbers_have_two_significant_digits(load, value, text):
    assert load("results").number(value) == text


def test_the_pages_show_the_stored_results(load):
    render = load("render")
    assert render.RESULTS.exists() == (render.ROOT / render.CHART).exists()
    if render.RESULTS.exists():
        for file, text in render.rendered(render.RESULTS).items():
            stored = (render.ROOT / file).read_text(encoding="utf-8")
            assert stored == text, "run 'python docs/figures/render.py'"


def test_the_chart_draws_less_time_as_more_speed(load):
    runs = {"coterie": [1], "r": [2]}
    rows = [load("results").Row("", unit, runs) for unit in ("per second", "ms", OF_IDEAL)]
    assert [load("chart").speeds(row, "r") for row in rows] == [[0.5], [2], [2]]
