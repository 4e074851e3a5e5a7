"""An event outlives its sessions, and a full table forgets the events of jobs."""

import random
import string

import pytest

from coterie.protocols.coordination import kept_events, names
from coterie.protocols.coordination.messages import ClearEvent, InspectEvent, SetEvent, WaitEvent
from coterie.protocols.coordination.table import CoordinationTable
from coterie.protocols.session.messages import EndSession

from support.control_group import ControlGroup, restore

EVENTS_MAX = 20


class Events:
    def __init__(self):
        self.group = ControlGroup()
        self.table = self.group.replica.machines["coordination"]
        self.session = self.group.open(1)

    def request(self, operation):
        return self.group.request(self.session, operation, "coordination")

    def set(self, *events):
        for name in events:
            assert self.request(SetEvent(name, kept=True)).is_set

    def is_set(self, name):
        return self.table.query(self.group.replica.moment, InspectEvent(name)).is_set

    def restart_client(self):
        self.group.one("session", EndSession(self.session), client=1)
        assert not self.table.store.primitives
        self.session = self.group.open(1, attempt=2)


@pytest.fixture
def events(monkeypatch):
    monkeypatch.setattr(kept_events, "EVENTS_MAX", EVENTS_MAX)
    monkeypatch.setattr(kept_events, "FORGET_STEP", 3)
    return Events()


def jobs(start, stop):
    return [f"job-{number}" for number in range(start, stop)]


def test_an_event_stays_set_until_it_is_cleared(events):
    events.set("migrated")
    events.restart_client()
    assert events.is_set("migrated") and events.request(WaitEvent("migrated")).is_set
    events.request(ClearEvent("migrated"))
    assert not events.is_set("migrated") and not events.table.store.kept_events.names


@pytest.mark.parametrize("limit", ["PRIMITIVES_MAX", "PRIMITIVES_PER_SESSION_MAX"])
def test_an_event_per_job_fills_no_table_and_pushes_out_no_other(events, monkeypatch, limit):
    monkeypatch.setattr(names, limit, 2 * EVENTS_MAX)
    events.set("migrated", *jobs(0, 200))
    assert len(events.table.store.kept_events.names) <= EVENTS_MAX
    assert events.is_set("migrated") and not events.is_set("job-0")
    assert all(map(events.is_set, jobs(200 - EVENTS_MAX // 2, 200)))


def test_events_that_are_named_by_random_ids_push_out_no_other(events):
    draw = random.Random(0).choices
    ids = ["".join(draw(string.ascii_letters, k=21)) for _ in range(200)]
    others = ["migrated", "deploy/web", "deploy/workers"]
    events.set(*others, *ids)
    assert all(map(events.is_set, others)) and not events.is_set(ids[0])


def test_the_newer_half_stays_although_its_prefix_is_the_commonest(events):
    events.set(*(f"{letter}/only" for letter in "ghijklmnopqrstuvwxyz"))
    for count in range(1, 50):
        events.set(f"job-{count}")
        assert all(map(events.is_set, jobs(max(1, count - EVENTS_MAX // 2), count)))


def test_a_wait_makes_an_event_recent(events):
    events.set("job-0")
    for name in jobs(1, 100):
        events.set(name)
        assert events.request(WaitEvent("job-0", wait=False)).is_set


def test_a_durable_event_is_never_forgotten(events):
    events.set("job-0")
    for name in ("job-0", "job-1"):
        events.request(SetEvent(name, durable=True))
    events.set(*jobs(1, 100))
    assert events.is_set("job-0") and events.is_set("job-1")


def test_a_restored_table_forgets_the_same_events(events):
    events.set(*jobs(0, 12), *(f"deploy/{number}" for number in range(8)))
    restored = CoordinationTable()
    restore(restored, events.table.snapshot())
    ours, theirs = events.table.store.kept_events, restored.store.kept_events
    for table in (ours, theirs):
        table.use("one more")
    assert theirs.to_forget() == ours.to_forget() == jobs(0, 3)
