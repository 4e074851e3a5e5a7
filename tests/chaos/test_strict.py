"""Short strict runs on real nodes: routine events cost nothing, and a crash is noticed."""

from __future__ import annotations

import json
from functools import partial

import pytest

from coterie.bench.verification.chaos.stepwise.cluster import Deployment
from coterie.bench.verification.chaos.stepwise.run import Options, Run
from coterie.bench.verification.chaos.strict import events
from coterie.bench.verification.chaos.strict.mode import Strict
from coterie.bench.verification.chaos.strict.sizes import SMALL

from support.processes import coterie

pytestmark = pytest.mark.slow


def clean_report(cwd, *options):
    ran = coterie("chaos", "--json", "--seed", 1, *options, cwd=cwd, deadline_s=400)
    assert ran.returncode == 0, f"{ran.stdout}\n{ran.stderr}"
    assert list(cwd.iterdir()) == []
    return json.loads(ran.stdout)


@pytest.mark.parametrize("event", events.EVENTS)
def test_a_routine_event_costs_the_clients_nothing(tmp_path, event):
    report = clean_report(tmp_path, "--strict", "--minutes", 0.15, "--events", event)
    assert report["result"] == "clean" and report["events"][event] > 0
    done = {"turns", "jobs", "local writes", "from disk", "short-lived clients", "HTTP requests"}
    assert done <= report["operations"].keys()
    assert report["queue_bytes"]["on disk"] > 0


def test_service_is_normal_with_one_of_five_nodes_dead(tmp_path):
    report = clean_report(tmp_path, "--one-dead", "--minutes", 0.3, "--no-secure")
    assert (report["result"], report["nodes"]) == ("clean", 5)


def test_a_crash_in_place_of_a_graceful_stop_fails_the_run(tmp_path, monkeypatch):
    def crash(operator):
        cluster = operator._cluster
        index = cluster.leader(1)
        operator.publish(without=index)
        operator._note("a crash")
        cluster.kill(index)
        cluster.restart(index)
        operator._settle()

    monkeypatch.setitem(events.EVENTS, "restart", crash)
    options = Options(
        minutes=0.1, seed=1, events=("restart",), deployment=Deployment(nodes=3), failures=tmp_path
    )
    report = Run(options, partial(Strict, sizes=SMALL, one_dead=False, minutes=0.1), print).go()
    assert report.result == "violated"
    assert any(f.startswith("volatile miss") and 'after "a crash"' in f for f in report.failures)
    kept = {path.name for path in tmp_path.glob("seed1-strict/*")}
    assert {"events.txt", "node1.log", "worker1.log"} <= kept
