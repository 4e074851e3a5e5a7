"""The checkers of keys, cancellations and schedules catch each broken promise."""

import pytest

from coterie.bench.verification.histories.job_edits import JobEdits
from coterie.bench.verification.simulation.checkers.schedules import ScheduleChecker
from coterie.bench.verification.simulation.scheduler import Scheduler
from coterie.bench.verification.simulation.violation import Violation

from support.histories import NEVER, op


def put(body, at, id, key="k", replaces=False):
    return op("p", at, at + 1, "put", id, body=body, job_key=key, replaces=replaces)


def got(body, at, id="1"):
    return op("c", at, at, "get", {"body": body, "id": id, "token": 5})


def ack(body, at):
    return op("c", at, at + 1, "ack", True, body=body, token=5)


def cancel(at, count=1, **named):
    return op("p", at, at + 1 if count is not None else NEVER, "cancel", count, **named)


@pytest.mark.parametrize(
    ("records", "remaining", "kinds"),
    [
        ([got("a", 1), cancel(2, body="a")], [], []),
        ([cancel(1, 0, body="a"), got("a", 5), ack("a", 6)], [], []),
        ([cancel(1, None, body="a"), got("a", 5)], ["a"], []),
        ([cancel(1, body="a"), got("a", 5)], [], ["cancelled, started"]),
        ([cancel(1, body="a"), cancel(3, body="a")], [], ["cancelled twice"]),
        ([cancel(1, body="a")], ["a"], ["cancelled, kept"]),
        ([got("a", 1), cancel(2, body="a"), ack("a", 4)], [], ["cancelled, kept"]),
        ([put("a", 1, "1"), put("b", 3, "1"), got("a", 5), ack("a", 6)], [], []),
        ([put("a", 1, "1"), got("a", 3), put("b", 4, "1"), ack("a", 6)], [], ["joined too late"]),
        ([put("a", 1, "1"), put("b", 3, "1", key="other"), got("a", 5)], [], ["wrong key"]),
        ([put("a", 1, "1"), put("b", 3, "1", replaces=True), got("a", 5)], [], ["wrong key"]),
    ],
)
def test_violations_are_named(records, remaining, kinds):
    assert [one.kind for one in JobEdits(records, remaining).check().violations] == kinds


@pytest.mark.parametrize(
    ("records", "excused"),
    [
        ([put("a", 1, "1"), put("b", 3, "1")], ["b"]),
        ([put("a", 1, "1"), put("b", 3, "2")], []),
        ([put("a", 1, "1"), put("b", 3, "2", replaces=True)], ["a"]),
        ([put("a", 1, "1"), cancel(3, job_key="k"), put("b", 5, "2")], ["a"]),
        ([put("a", 1, "1"), cancel(3, 0, job_key="k"), cancel(5, job_key="other")], []),
    ],
)
def test_only_an_edit_excuses_a_loss(records, excused):
    assert JobEdits(records, []).excused() == excused


def runs_of(*runs, sleep_s=0):
    """Each run is the time that it serves and the time at which it comes, once a second."""
    scheduler = Scheduler()
    scheduler.suspend(sleep_s)
    checker = ScheduleChecker(scheduler, "job", 1.0, lambda path: None)
    for number, (due_s, scheduler.now) in enumerate(runs):
        checker.on_run(str(number), due_s)
    return checker.missing(None)


def test_only_a_long_delay_excuses_a_gap_between_runs():
    assert runs_of((1, 1), (2, 30), (3, 30)) == runs_of((1, 1), (2, 90), (91, 91)) == ""
    assert "lacks the runs between 2 and 31" in runs_of((1, 1), (2, 30), (31, 31))


@pytest.mark.parametrize(
    ("runs", "words"),
    [
        ([(1, 1), (1, 2)], "put twice"),
        ([(9, 1)], "came at"),
        ([(1, 1), (2.5, 3)], "follows that of"),
        ([(5, 900), (6, 900)], "one long outage"),
    ],
)
def test_a_wrong_run_is_caught(runs, words):
    with pytest.raises(Violation, match=words):
        runs_of(*runs, sleep_s=900)
