"""Each kind of violation fails a strict run, and so does growth."""

from __future__ import annotations

import itertools
import logging
import os
import sys
import threading
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import MagicMock

import msgspec
import pytest
from click.testing import CliRunner

from coterie import (
    DirtyLost,
    Empty,
    Indeterminate,
    LockLost,
    SessionExpired,
    StaleLease,
    Unavailable,
)
from coterie.bench.verification.chaos import command
from coterie.bench.verification.chaos.stepwise.cluster import Deployment
from coterie.bench.verification.chaos.stepwise.operator import Operator
from coterie.bench.verification.chaos.stepwise.report import FAILURES_MAX, Report
from coterie.bench.verification.chaos.strict import checks, growth
from coterie.bench.verification.chaos.strict.activities import Activities
from coterie.bench.verification.chaos.strict.checks import Numbered
from coterie.bench.verification.chaos.strict.growth import Samples, Usage
from coterie.bench.verification.chaos.strict.http_caller import HttpCaller
from coterie.bench.verification.chaos.strict.messages import Assignment, Violation
from coterie.bench.verification.chaos.strict.mode import Strict
from coterie.bench.verification.chaos.strict.sizes import REAL, SMALL
from coterie.bench.verification.chaos.strict.worker import Worker
from coterie.bench.verification.chaos.testbed import Broken, Overdue, Starved

ASSIGNMENT = Assignment(name="worker1", worker=0, sizes=SMALL, seed=1, keys="", token="")
CACHES = ("counters", "durable", "volatile", "write-back")
TIMELINE = [(0.0, "start"), (1.0, "stop node2"), (float("inf"), "start node2")]


def new_mode(minutes=30, cluster=None, starvation=""):
    """A strict run that has no processes, and its report."""
    operator = Operator(cluster, Report(nodes=3, seed=1), lambda text: None)
    operator.timeline = TIMELINE
    operator.watch = SimpleNamespace(starved=lambda *period: starvation)
    mode = Strict(operator, sizes=SMALL, one_dead=False, minutes=minutes)
    operator.report.figures = mode.figures
    return mode, operator.report


@pytest.fixture
def kinds(capfdbinary):
    """Run a step as a client process would, and return the kinds that the report then has."""

    def kinds(step, *arguments):
        with Activities("worker1").checking("a step"):
            step(*arguments)
        mode, report = new_mode()
        for line in capfdbinary.readouterr().out.splitlines():
            mode._on_client_violation(msgspec.json.decode(line, type=Violation))
            text = report.failures[-1]
            assert 'after "stop node2"' in text and text in report.text()
        assert report.result == ("violated" if report.violations else "clean")
        return list(report.violations)

    return kinds


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (Unavailable("no leader"), "error"),
        (ConnectionResetError(), "error"),
        (LockLost("lost"), "lost lock"),
        (SessionExpired("expired"), "lost lock"),
        (StaleLease("stale"), "redelivery"),
        (DirtyLost("lost"), "lost write-back"),
    ],
)
def test_any_exception_is_a_violation(kinds, error, kind):
    assert kinds(MagicMock(side_effect=error)) == [kind]


def test_an_error_that_a_client_only_logs_is_a_violation(kinds):
    logger = logging.Logger("client")
    logger.addHandler(Activities("worker1"))
    assert kinds(logger.warning, "slow") == []
    assert kinds(logger.error, "failed") == ["error"]


def test_an_error_in_a_nodes_log_is_a_violation_once():
    log = "time=1 level=warning msg=slow\ntime=2 level=error msg=failed\n"
    cluster = SimpleNamespace(indexes=[0], log=lambda _: log, name=lambda _: "node1")
    mode, report = new_mode(cluster=cluster, starvation="no CPU")
    mode._check_logs()
    mode._check_logs()
    assert (report.violations, report.result) == ({"error": 1}, "violated")


@pytest.mark.parametrize(
    ("cache", "value", "expected"),
    [
        ("durable", b"6", []),
        ("durable", b"5", ["wrong value"]),
        ("volatile", b"5", ["wrong value"]),
        ("volatile", None, ["volatile miss"]),
        ("write-back", b"overwritten", ["lost write-back"]),
    ],
)
def test_a_turn_must_find_the_previous_turns_values(kinds, cache, value, expected):
    values = {"counters": b"6", "durable": b"6", "volatile": b"6", "write-back": b"6", cache: value}
    client = MagicMock()
    client.cache().incr.return_value, client.cache().get.return_value = 7, b"6"
    caches = {name: MagicMock(**{"get.return_value": one}) for name, one in values.items()}
    assert kinds(checks.take_turn, client, caches, 0) == expected

    def respond(method, path, body=b""):
        if path.startswith("/cache/"):
            return values[path.split("/")[2]]
        return b'{"session": "s", "token": 1}'

    caller = HttpCaller(ASSIGNMENT, Activities("visitors"))
    caller._request = respond
    assert kinds(caller._take_turn) == expected


class Store(dict):
    """All caches in one. The call number `fails` times out, before or after it takes effect."""

    def __init__(self, fails, is_applied):
        super().__init__(dict.fromkeys(itertools.product(CACHES, ["slot/0"]), b"0"))
        self.calls, self.fails, self.is_applied = 0, fails, is_applied

    def set(self, name, key, value):
        self.calls += 1
        if self.calls != self.fails or self.is_applied:
            self[name, key] = value
        if self.calls == self.fails:
            raise Indeterminate("timed out")
        return int(value) if value.isdigit() else 0

    def cache(self, name):
        return SimpleNamespace(
            get=lambda key: self.get((name, key)),
            set=lambda key, value: self.set(name, key, value),
            incr=lambda key: self.set(name, key, b"%d" % (int(self[name, key]) + 1)),
        )

    def lock(self, key, timeout):
        return nullcontext()

    def take_turn(self):
        checks.take_turn(self, {name: self.cache(name) for name in CACHES[1:]}, 0)


@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("fails", range(1, 7))
def test_a_timeout_in_a_turn_is_no_wrong_value(kinds, fails, is_applied):
    store = Store(fails, is_applied)
    assert kinds(store.take_turn) == ["error"]
    assert kinds(store.take_turn) in ([], ["error"])
    assert kinds(store.take_turn) == []
    store["durable", "slot/0"] = b"0"
    assert kinds(store.take_turn) == ["wrong value"]


@pytest.mark.parametrize(("counter", "kind"), [(b"0", "wrong value"), (b"2", "error")])
def test_a_counter_must_count_each_turn_once(kinds, counter, kind):
    store = Store(0, True)
    store.take_turn()
    store["counters", "slot/0"] = counter
    assert kinds(store.take_turn) == [kind]


class NoAnswer(Empty, Unavailable):
    pass


@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("fails", ["put", "get", "ack"])
def test_a_timeout_is_no_lost_message(kinds, fails, is_applied):
    bodies, failing, numbered = [], [fails], Numbered("q")

    def call(name, effect):
        if name not in failing:
            return effect()
        failing.clear()
        if is_applied:
            effect()
        raise NoAnswer("timed out") if name == "get" else Indeterminate("timed out")

    def get(timeout):
        body = call("get", lambda: bodies.pop(0))
        return SimpleNamespace(body=body, deliveries=1, ack=lambda: call("ack", list))

    queue = SimpleNamespace(put=lambda body: call("put", lambda: bodies.append(body)), get=get)
    client = SimpleNamespace(queue=lambda name: queue)
    bodies.append(numbered.next_body())
    found = [kinds(checks.pass_message, client, numbered) for _ in range(4)]
    assert found == [["error"], [], [], []]
    del bodies[0]
    assert kinds(checks.pass_message, client, numbered) == ["lost message"]


@pytest.mark.parametrize(("ready", "kind"), [(1, "error"), (0, "lost message")])
def test_a_job_is_lost_only_if_it_was_put_and_is_gone(kinds, monkeypatch, ready, kind):
    monkeypatch.setattr(checks, "WAIT_S", 0)
    client = MagicMock()
    client.queue().put.side_effect = [Indeterminate("timed out"), None]
    client.queue().stats.return_value = {"ready": ready, "leased": 0}
    worker = Worker(client, ASSIGNMENT, Activities("worker1"))
    assert [kinds(worker._put_job) for _ in range(3)] == [["error"], [], [kind]]


def test_one_missing_line_in_a_batch_is_a_volatile_miss(kinds):
    cache = MagicMock(**{"get_many.return_value": {"a": checks.line_value("a")}})
    assert kinds(checks.read_lines, "volatile", cache, ["a"]) == []
    assert kinds(checks.read_lines, "volatile", cache, ["a", "b"]) == ["volatile miss"]


def test_messages_must_come_once_whole_and_in_order(kinds):
    numbered = Numbered("jobs")
    bodies = [numbered.next_body() for _ in range(5)]
    assert kinds(numbered.check, bodies[0], 1) == []
    assert kinds(numbered.check, bodies[0], 1) == ["redelivery"]
    assert kinds(numbered.check, bodies[1], 2) == ["redelivery"]
    assert kinds(numbered.check, bodies[3], 1) == ["lost message"]
    assert kinds(numbered.check, bodies[4][:-1], 1) == ["wrong value"]
    client = MagicMock()
    client.queue().get.side_effect = Empty("none")
    assert kinds(checks.pass_message, client, numbered) == ["lost message"]


@pytest.mark.parametrize(("lost", "rival_wins"), [(False, False), (True, False), (False, True)])
def test_a_held_lock_must_stay_held(kinds, lost, rival_wins):
    client = MagicMock()
    client.lock().lost = lost
    client.lock().acquire.return_value = rival_wins
    client.lock().release.side_effect = LockLost("lost") if lost else None
    worker = Worker(client, ASSIGNMENT, Activities("worker1"))
    assert kinds(worker._check_held) == (["lost lock"] if lost or rival_wins else [])


def test_the_report_counts_every_violation_and_describes_the_first():
    mode, report = new_mode()
    for _ in range(FAILURES_MAX + 5):
        mode._on_client_violation(Violation(2.0, "worker1", "error", "failed"))
    assert (report.violations, len(report.failures)) == ({"error": FAILURES_MAX + 5}, FAILURES_MAX)
    mode._on_client_violation(Violation(2.0, "worker1", "wrong value", "7"))
    assert report.failures[-1].startswith("wrong value")


@pytest.mark.parametrize(
    ("found", "result"),
    [
        (["error", "lost lock", "redelivery", "lost write-back"], "starved"),
        (["wrong value", "error"], "violated"),
        (["error", "lost message"], "violated"),
        (["volatile miss"], "violated"),
    ],
)
def test_starvation_explains_only_what_late_clients_cause(found, result):
    mode, report = new_mode(starvation="no CPU")
    for kind in found:
        mode._on_client_violation(Violation(2.0, "worker1", kind, "failed"))
        if report.starvation:
            mode._operator.watch.starved = lambda *period: ""  # Its effects can come later.
    assert ("no CPU" in report.text()) == ("error" in found)
    assert report.result == result and len(report.failures) == len(found)
    report.end("starved", "late")
    assert report.result == result


@pytest.mark.parametrize(
    ("error", "starvation", "raised"),
    [(Overdue, "no CPU", Starved), (Overdue, "", Overdue), (Broken, "no CPU", Broken)],
)
def test_starvation_explains_only_a_missed_deadline(error, starvation, raised):
    mode, _ = new_mode(starvation=starvation)
    with pytest.raises(Broken) as caught, mode._operator.awaiting_clients():
        raise error("failed")
    assert caught.type is raised


def judged(value_at, resource="memory_kib", minutes=30):
    samples = Samples()
    for second in range(90):
        samples.add(second, "node1", Usage(100, 100, 100)._replace(**{resource: value_at(second)}))
    mode, report = new_mode(minutes)
    mode._judge_growth(samples.growth(90))
    return report


@pytest.mark.parametrize("resource", Usage._fields)
def test_growth_of_five_percent_fails(resource):
    report = judged(lambda second: 105 if second >= 60 else 100, resource)
    assert report.result == "violated"
    assert report.failures == [f"growth in node1: {resource} 100 → 105 (+5.0%)"]
    assert judged(lambda second: 104.9 if second >= 60 else 100, resource).result == "clean"


def test_warming_up_and_a_brief_peak_are_not_growth():
    assert judged(lambda second: 1 + min(second, 30)).result == "clean"
    assert judged(lambda second: 900 if second == 80 else 100).result == "clean"


def test_a_short_run_shows_its_growth_and_says_that_it_is_not_judged():
    report = judged(lambda second: 1 + second, minutes=2)
    assert report.result == "clean" and "not judged" in report.text() and "%" in report.text()


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_usage_sees_memory_descriptors_and_threads():
    before = growth.usage(os.getpid())
    ended = threading.Event()
    threads = [threading.Thread(target=ended.wait) for _ in range(20)]
    descriptors = [os.open(os.devnull, os.O_RDONLY) for _ in range(100)]
    memory = b"x" * (64 << 20)
    for thread in threads:
        thread.start()
    after = growth.usage(os.getpid())
    ended.set()
    for descriptor in descriptors:
        os.close(descriptor)
    assert after.memory_kib > before.memory_kib + len(memory) / 2048
    assert after.descriptors > before.descriptors and after.threads > before.threads


@pytest.fixture
def invoke(monkeypatch):
    """Run the command without a cluster. Its run ends with a given result."""

    def invoke(*arguments, result="clean"):
        run = MagicMock()
        run().go.return_value = Report(nodes=3, seed=1, result=result)
        monkeypatch.setattr(command.stepwise, "Run", run)
        monkeypatch.setattr(command.signal, "signal", lambda *_: None)
        return CliRunner().invoke(command.chaos, arguments), run.call_args.args[:2]

    return invoke


@pytest.mark.parametrize(
    ("result", "code"), [("clean", 0), ("violated", 1), ("broken", 70), ("starved", 75)]
)
def test_the_result_decides_the_exit_code(invoke, result, code):
    assert invoke("--strict", result=result)[0].exit_code == code


def test_the_flags_choose_nodes_sizes_and_events(invoke):
    _, (options, mode) = invoke("--strict", "--real-sizes")
    assert (options.deployment, mode.keywords["sizes"]) == (Deployment(nodes=3, keys=True), REAL)
    assert "rotate-keys" in options.events
    _, (options, mode) = invoke("--one-dead")
    assert (options.deployment.nodes, mode.keywords["one_dead"]) == (5, True)
    assert "restart" not in options.events


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ("--strict --faults kill", "--faults cannot be used with --strict"),
        ("--real-sizes", "--real-sizes needs --strict"),
        ("--one-dead --nodes 3", "at least 5"),
        ("--strict --no-secure --events rotate-keys", "this mode has restart"),
    ],
)
def test_flags_that_would_have_no_effect_are_refused(invoke, arguments, words):
    ran, options = invoke(*arguments.split())
    assert ran.exit_code != 0 and words in ran.output and not options
