"""What a caller's wait for a chord, chain or group costs. Time passes only in its pauses."""

import contextlib
import uuid
from types import SimpleNamespace

import pytest
from celery import Celery
from celery.backends import base
from celery.exceptions import TimeoutError

from coterie.clients.contrib.celery import backend
from coterie.clients.contrib.celery.results.caches import Caches

PARTS = 50


class Caller:
    def __init__(self, cluster, monkeypatch):
        url = f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}"
        self.app = Celery(broker="memory://", backend=url, set_as_current=False)
        self.backend = self.app.backend
        self.now, self.reads, self.batches = 0.0, [], []
        cache = self.backend._reader.recent._cache
        self.backend._reader.recent._cache = SimpleNamespace(
            get=lambda key: self.reads.append(key) or cache.get(key),
            get_many=lambda keys: self.batches.append(len(keys)) or cache.get_many(keys),
        )
        changes = SimpleNamespace(wait=lambda seconds: self.advance(seconds) or True)
        monkeypatch.setattr(Caches, "changes", lambda *_: contextlib.nullcontext(changes))
        monkeypatch.setattr(backend, "monotonic", lambda: self.now)
        monkeypatch.setattr(backend, "INTERVAL_MIN_S", 0.125)
        for module in (backend, base):
            monkeypatch.setattr(module, "time", SimpleNamespace(sleep=self.advance))
        self.parts = [self.app.AsyncResult(f"part{number}") for number in range(PARTS)]

    def advance(self, seconds):
        self.now += seconds

    def group(self):
        return self.app.GroupResult("group", self.parts)

    def chord(self):
        return self.app.AsyncResult("body", parent=self.group())

    def nested(self):
        return self.app.AsyncResult("body", parent=self.app.GroupResult("outer", [self.group()]))

    def chain(self):
        for parent, child in zip(self.parts, self.parts[1:], strict=False):
            child.parent = parent
        return self.app.AsyncResult("body", parent=self.parts[-1])


@pytest.fixture
def caller(cluster, monkeypatch):
    return Caller(cluster, monkeypatch)


@pytest.mark.parametrize("shape", [Caller.chord, Caller.nested, Caller.chain])
@pytest.mark.parametrize(("interval", "checks"), [(0.5, 5), (60, 3)])
def test_unfinished_parents_are_read_together_once_per_interval(caller, shape, interval, checks):
    caller.backend.mark_as_done("part0", 1)
    with pytest.raises(TimeoutError):
        shape(caller).get(2, interval=interval)
    assert sum("part" in key for key in caller.reads) == PARTS  # Celery's, before it waits
    assert caller.batches == [PARTS - 1] * checks


@pytest.mark.parametrize("shape", [Caller.chord, Caller.group])
def test_many_parts_are_read_less_often(caller, monkeypatch, shape):
    monkeypatch.setattr(backend, "READS_PER_S", PARTS / 2)
    with pytest.raises(TimeoutError):
        shape(caller).get(3)
    assert (caller.now, caller.batches) == (3, [PARTS] * 3)


def test_a_group_that_is_nearly_done_is_polled_at_its_interval(caller, monkeypatch):
    monkeypatch.setattr(backend, "READS_PER_S", 2)
    del caller.parts[3:]
    for part in caller.parts[1:]:
        caller.backend.mark_as_done(part.id, 1)
    times = []
    caller.group().get(
        callback=lambda *_: times.append(caller.now),
        on_interval=lambda: caller.backend.mark_as_done("part0", 0),
    )
    assert times == [0, 0, 0.5]


def test_a_finished_group_does_not_time_out_in_a_slow_callback(caller):
    del caller.parts[1:]
    caller.backend.mark_as_done("part0", 0)
    caller.group().get(1, callback=lambda *_: caller.advance(2))


def test_a_part_that_finishes_during_a_slow_callback_is_not_missed(caller):
    def slow(task_id, _):
        seen.append(task_id)
        caller.backend.mark_as_done("part1", 1)
        caller.advance(5)

    del caller.parts[2:]
    seen = []
    caller.backend.mark_as_done("part0", 0)
    caller.group().get(3, callback=slow)
    assert seen == ["part0", "part1"]


def test_a_finished_group_neither_pauses_nor_times_out_on_celery_5_4(caller):
    def get_many(ids, on_interval, **_):
        on_interval()
        yield from ((task_id, {"status": "SUCCESS", "result": 1}) for task_id in ids)
        on_interval()

    caller.backend.get_many = get_many
    assert (caller.group().get(0.005, interval=0), caller.now) == ([1] * PARTS, 0.005)


def test_a_groups_last_pause_ends_at_the_timeout(caller):
    with pytest.raises(TimeoutError):
        caller.group().get(10, interval=8, on_interval=lambda: caller.now or caller.advance(5))
    assert caller.now == 10


def test_parents_that_are_not_followed_are_not_read(caller):
    with pytest.raises(TimeoutError):
        caller.chord().get(1, follow_parents=False)
    assert not caller.batches


@pytest.mark.parametrize(("timeout", "seen_at"), [(30, 0.5), (0.25, 0.25)])
def test_a_parts_failure_ends_the_wait(caller, timeout, seen_at):
    def fail(_):
        caller.backend.mark_as_failure("part7", KeyError())
        assert caller.app.AsyncResult("part7").failed()  # not the batch's value

    with pytest.raises(KeyError):
        caller.chord().get(timeout, on_interval=fail)
    assert caller.now == seen_at


def test_a_parts_exception_comes_before_the_bodys_between_two_checks(caller):
    def fail(_):
        caller.backend.mark_as_failure("part7", KeyError())
        caller.backend.mark_as_failure("body", ValueError())

    with pytest.raises(KeyError):
        caller.chord().get(30, on_interval=fail)
