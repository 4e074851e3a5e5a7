"""The full site: its flags, its verdict, and a short run on real nodes."""

from __future__ import annotations

import json
import random
import resource
import sys
from functools import partial

import pytest
from click.testing import CliRunner

from coterie.bench.verification.chaos.command import chaos
from coterie.bench.verification.chaos.full_site import mode, records
from coterie.bench.verification.chaos.full_site.hoard import draw_mix, is_for_memory
from coterie.bench.verification.chaos.full_site.kinds import KINDS
from coterie.bench.verification.chaos.stepwise.report import Report
from coterie.bench.verification.chaos.stepwise.run import Options, Run
from coterie.clients.errors import error_of
from coterie.protocols.limits.admission import refusal_for
from coterie.protocols.plugin import CONTROL, Shortage
from coterie.protocols.registry import builtin
from coterie.protocols.traits import may_add_state

from support.processes import coterie

needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


@needs_linux
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("--zones 3", "--zones needs --full-site"),
        ("--strict --node-memory 1GiB", "--node-memory needs --full-site"),
        ("--fill locks", "--fill needs --full-site"),
        ("--events kill", "--events needs --strict or --one-dead, or --full-site"),
        ("--strict --events backup", "this mode has restart"),
        ("--full-site --strict", "--strict cannot be used with --full-site"),
        ("--full-site --faults kill", "--faults cannot be used with --full-site"),
        ("--full-site --node-memory much", "is not a number of bytes"),
        ("--full-site --node-memory 384", "at least 256MiB"),
        ("--full-site --nodes 2", "at least 3"),
        ("--full-site --zones 4", "only 3 nodes"),
        ("--full-site --events repair", "a full site of 3 nodes has kill"),
    ],
)
def test_flags_that_do_not_fit_are_refused(monkeypatch, arguments, words):
    monkeypatch.setattr("signal.signal", lambda number, handler: None)
    ran = CliRunner().invoke(chaos, arguments.split())
    assert ran.exit_code == 2 and words in ran.output


@pytest.mark.parametrize(
    ("outcomes", "broken", "losses", "result", "words"),
    [
        ({"ok": 1, "Busy": 9, "Full": 9, "HTTP 429": 9, "Timeout": 9}, [], [], "clean", "9 Busy"),
        ({"Full": 9}, [], [], "violated", "burst of writes: no call succeeded"),
        ({"ok": 1, "HTTP 500": 2}, [], [], "violated", "writes got 2 times HTTP 500"),
        ({"ok": 1}, [], ["a value is lost"], "violated", "a value is lost"),
        ({}, ["node2 ended"], [], "broken", "node2 ended"),
    ],
)
def test_the_verdict(outcomes, broken, losses, result, words):
    figures = mode.SiteFigures(node_memory_mib=384, outcomes={"writes": outcomes})
    report = Report(nodes=3, seed=1, figures=figures)
    for reason in broken:
        report.end("broken", reason)
    for loss in losses:
        report.add(mode.STORED, loss)
    mode.judge_bursts(report, figures.outcomes)
    assert report.result == result and words in report.text()
    assert len(report.failures) == (result == "violated")


def test_each_operation_that_adds_state_has_a_way_to_fill():
    messages = [kind for plugin in (*builtin(), records.Records) for kind in plugin.messages]
    filled = {operation for kind in KINDS.values() for operation in kind.operations}
    assert filled == set(filter(may_add_state, messages))


def test_each_kind_dominates_some_mix():
    mixes = [draw_mix(random.Random(seed), list(KINDS)) for seed in range(1_000)]
    assert all(list(mix) == list(KINDS) and min(mix.values()) > 0 for mix in mixes)
    assert {kind for mix in mixes for kind in mix if mix[kind] > 0.9} == set(KINDS)


@pytest.mark.parametrize("group", [CONTROL, 1])
@pytest.mark.parametrize("has_lasted", [False, True])
def test_the_run_knows_a_refusal_for_memory(group, has_lasted):
    shortage = Shortage("node1", "memory", reserve=0, allowance=0, has_lasted=has_lasted)
    assert is_for_memory(error_of(refusal_for(shortage, group)))


@needs_linux
@pytest.mark.slow
def test_a_node_that_ends_beside_the_faulted_one_fails_the_run(tmp_path, monkeypatch):
    def two_faults(site):
        cluster, operator = site._cluster, site._operator
        assert resource.prlimit(cluster.pid(1), resource.RLIMIT_DATA)[0] == (384 + 40) << 20
        operator.take_down("kill", cluster.kill, 0)
        operator.wait("no sample", lambda: "" if "kill" in operator.last_seen.get(1, "") else "no")
        cluster.kill(1)
        operator.check()

    monkeypatch.setattr(mode.FullSite, "_start", two_faults)
    deployment = mode.deployment(3, 3, 384 << 20, tmp_path)
    options = Options(minutes=1, seed=1, events=("kill",), deployment=deployment, failures=None)
    report = Run(options, partial(mode.FullSite, kinds=["locks"]), print).go()
    failure = report.reason
    assert report.result == "broken" and failure.startswith('during "kill node1"')
    assert "node2 ended with signal SIGKILL" in failure and "node=node2" in failure
    assert list(tmp_path.iterdir()) == []


@needs_linux
@pytest.mark.slow
def test_no_other_node_of_a_full_site_ends(tmp_path):
    options = ("--seed", 1, "--minutes", 1, "--events", "snapshots", "--data", tmp_path)
    ran = coterie("chaos", "--full-site", "--json", *options, cwd=tmp_path, deadline_s=1500)
    assert ran.returncode == 0, f"{ran.stdout}\n{ran.stderr}"
    report = json.loads(ran.stdout)
    assert report["fills"][0] >= 0.85 and report["events"]["snapshots"] > 0
    assert list(tmp_path.iterdir()) == []
