"""Runs the command of every published figure, and writes the results to one JSON file.

Each round runs every set once, with new processes. So a figure's runs are minutes apart, and their
range includes the drift of the machine. Without arguments it adds the runs that the file lacks, so
an interrupted measurement can resume. All results in the file come from the same code and machine.
Only `site` and `aged`, whose tables name their own origin, are kept until you name them.
`render.py` puts the results into the manual.
"""

import itertools
import json
import os
import platform
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple
from xml.etree import ElementTree

import click
from benchmarks import TITLES

import coterie
from coterie.bench.workloads import http

ROOT = Path(__file__).resolve().parents[2]
RESULTS = Path(__file__).with_name("results.json")
CODE = ("__init__.py", "__main__.py", "bench", "bus", "clients", "nodes", "protocols")


ROUNDS = 5

DISTRIBUTION_PREFIX = "/usr"


class Set(NamedTuple):
    """Arguments of `coterie bench`, or tests that record their figures as properties."""

    commands: tuple[str, ...]
    has_own_origin: bool = False
    rounds: int = ROUNDS


def of(*commands: str) -> Set:
    return Set(commands)


def with_and_without_keys(command: str) -> Set:
    return of(f"{command} --seconds 2", f"{command} --seconds 2 --secure")


def only(command: str, names: Iterable[str]) -> str:
    return " --only ".join((command, *names))


def compare(names: Iterable[str]) -> Set:
    return of(only("compare --seconds 1 --pairs 1", names))


FAILOVER = "failover --kills 1 --idle-near-caches 400 --workload"
WORKER_ROWS = ("dramatiq", "taskiq")
QUEUE_ROWS = ("consume", "put", "queue", "queue_tasks", "queue_latency")

SETS = {
    "stores": compare(name for name in TITLES if name not in (*QUEUE_ROWS, *WORKER_ROWS)),
    "workers": compare(WORKER_ROWS),
    "queues": compare(QUEUE_ROWS),
    "window": with_and_without_keys("queue --queues 1 --only window"),
    "end_to_end": with_and_without_keys("queue --queues 1 --only end_to_end"),
    "cache_modes": of(
        "cache --only headline --mode durable --mode volatile --repeat 1 --seconds 2",
        "cache --only headline --one-leader --repeat 1 --seconds 2",
    ),
    "http": of(only("http --seconds 1.5", (n for n in http.WORKLOADS if n != "python_100"))),
    "failover": of(*(f"{FAILOVER} {name}" for name in ("lock", "queue", "cache"))),
    "jobs": of("jobs"),
    "fleet": of("fleet --clients 200 --processes 4 --seconds 5"),
    "crowd": of("crowd --seconds 6"),
    "cost_paced": of(
        "cost --rate 150 --queues 96 --seconds 3",
        "cost --rate 150 --queues 96 --seconds 3 --nodes 9",
    ),
    "cost_processes": of("cost --processes 16 --seconds 2"),
    "cost_batches": of(
        "cost --only set --only put --batch 1000 --keys 300000 --seconds 2",
        "cost --only set --only put --batch 100 --keys 10000 --body 10000 --seconds 2",
    ),
    "site": Set(("tests/celery_site/test_celery_site.py -k steady",), has_own_origin=True),
    "aged": Set(("tests/aged/test_aged_cluster.py",), has_own_origin=True, rounds=1),
}


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", "-C", ROOT, *arguments], text=True).strip()


def has_code_of(commit: str) -> bool:
    """Whether the working tree differs from the commit only in docs, tests and the like."""
    changed = subprocess.run(
        ["git", "-C", ROOT, "diff", "--quiet", commit, "--", *CODE], capture_output=True
    )
    return not changed.returncode and not git("ls-files", "--others", "--exclude-standard", *CODE)


def machine() -> str:
    model = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    return (
        f"{len(os.sched_getaffinity(0))} cores ({model[1] if model else platform.machine()}), "
        f"{platform.system()} and {python_build()}"
    )


def python_build() -> str:
    name = f"{platform.python_implementation()} {platform.python_version()}"
    if sys.base_prefix != DISTRIBUTION_PREFIX:
        return name
    return f"{platform.freedesktop_os_release()['NAME']}'s build of {name}"


def results_to_extend(path: Path, names: tuple[str, ...]) -> dict[str, Any]:
    """The stored results if they are of this code and machine, or else those with an origin."""
    if path.exists():
        stored: dict[str, Any] = json.loads(path.read_text())
        if stored["machine"] == machine() and has_code_of(stored["commit"]):
            return stored
        if names and all(SETS[name].has_own_origin for name in names):
            return stored
        if names:
            raise click.ClickException(
                f"{path} is from commit {stored['commit']} on {stored['machine']}; "
                "name no set, to measure all of them again"
            )
        kept = [name for name in stored["sets"] if name in SETS and SETS[name].has_own_origin]
        origins = {name: stored["origins"][name] for name in kept}
        return {**origin(), "origins": origins, "sets": {one: stored["sets"][one] for one in kept}}
    return {**origin(), "origins": {}, "sets": {}}


def origin() -> dict[str, str]:
    if not has_code_of("HEAD"):
        raise click.ClickException("the code has uncommitted changes; commit them first")
    return {"commit": git("rev-parse", "--short", "HEAD"), "machine": machine()}


def is_test(command: str) -> bool:
    return command.startswith("tests/")


def command_line(command: str) -> str:
    return f"-m pytest -n 0 {command}" if is_test(command) else f"-m coterie bench {command} --json"


def output_of(command: str, *more: str) -> str:
    # The caller's settings would change the nodes, or send the load to a running cluster.
    environment = {k: v for k, v in os.environ.items() if not k.startswith(("COTERIE_", "AGED_"))}
    run = subprocess.run(
        [sys.executable, "-P", *command_line(command).split(), *more],
        cwd=ROOT,
        env=environment,
        capture_output=True,
        text=True,
    )
    if run.returncode:
        raise click.ClickException(f"'{command}' failed:\n{run.stdout}{run.stderr}")
    return run.stdout


def bench(command: str) -> dict[str, Any]:
    if is_test(command):
        with tempfile.NamedTemporaryFile() as report:
            output_of(command, f"--junitxml={report.name}")
            properties = ElementTree.parse(report.name).iter("property")
            return {one.attrib["name"]: float(one.attrib["value"]) for one in properties}
    result: dict[str, Any] = json.loads(output_of(command))
    if skipped := result.get("skipped"):
        raise click.ClickException("; ".join(skipped.values()))
    return result


def rounds_of(results: dict[str, Any], name: str) -> int:
    runs = results["sets"].get(name, {})
    return min(len(runs.get(command, ())) for command in SETS[name].commands)


def add_round(results: dict[str, Any], name: str) -> None:
    """The commands take turns in going first. If one fails, none counts."""
    commands, done = SETS[name].commands, rounds_of(results, name)
    own_origin = {name: origin()} if SETS[name].has_own_origin else {}
    new = {command: bench(command) for command in (reversed(commands) if done % 2 else commands)}
    old = results["sets"].get(name, {})
    results["sets"][name] = {one: [*old.get(one, ())[:done], new[one]] for one in commands}
    results["origins"] |= own_origin


def save(results: dict[str, Any], path: Path) -> None:
    """Write one line per set, and replace the file in one step."""
    head = json.dumps({key: results[key] for key in ("commit", "machine", "origins")})
    lines = [f"{json.dumps(name)}: {json.dumps(runs)}" for name, runs in results["sets"].items()]
    unfinished = path.with_suffix(".tmp")
    unfinished.write_text(head[:-1] + ', "sets": {\n' + ",\n".join(lines) + "\n}}\n")
    unfinished.replace(path)


@click.command(help=__doc__)
@click.argument("names", nargs=-1, type=click.Choice(list(SETS)), metavar="[SET]...")
@click.option("--list", "list_sets", is_flag=True, help="Print the sets and their commands.")
@click.option("--results", "path", type=Path, default=RESULTS, help="Write this file instead.")
def main(names: tuple[str, ...], list_sets: bool, path: Path) -> None:
    if list_sets:
        for name, listed in SETS.items():
            for command in listed.commands:
                click.echo(f"{name:<20}python {command_line(command)}")
        return
    if Path(coterie.__file__).resolve().parent != ROOT:
        raise click.ClickException(f"{coterie.__file__} is another copy; run 'pip install -e .'")
    if path == RESULTS and sys.base_prefix != DISTRIBUTION_PREFIX:
        raise click.ClickException(
            f"{sys.base_prefix} is not the distribution's Python; use '/usr/bin/python3 -m venv'"
        )
    results = results_to_extend(path, names)
    for name in names:
        results["sets"].pop(name, None)
    failed = []
    for number, name in itertools.product(range(1, ROUNDS + 1), names or SETS):
        if name in failed or rounds_of(results, name) >= min(number, SETS[name].rounds):
            continue
        click.echo(f"[{number}/{ROUNDS}] {name}: ", nl=False)
        began = time.monotonic()
        try:
            add_round(results, name)
        except click.ClickException as error:
            click.echo(error.message)
            failed.append(name)
        else:
            save(results, path)
            click.echo(f"{time.monotonic() - began:.0f} s")
    if failed:
        raise click.ClickException(f"these sets failed; run them again: {' '.join(failed)}")


if __name__ == "__main__":
    main()
