"""How long a job that no worker can run is passed on."""

import time
import types
import uuid

import pytest

from coterie.clients.contrib.workers import unclaimed
from coterie.clients.contrib.workers.jobs import Job, Source
from coterie.clients.contrib.workers.site import Site

from support.worker_sites import url_of

DAY_S = 86_400


@pytest.fixture
def source(cluster):
    site = Site(url_of(cluster, uuid.uuid4().hex))
    with site.client:
        source = Source(site, "jobs", "copies")
        source.queue.put(b"job")
        yield source


@pytest.fixture
def set_clock(monkeypatch):
    """Sets the worker's clock ahead by some seconds."""

    def set_clock(ahead_s):
        clock = types.SimpleNamespace(time=lambda: time.time() + ahead_s, monotonic=time.monotonic)
        monkeypatch.setattr(unclaimed, "time", clock)

    return set_clock


def pass_on(source):
    return Job(source.queue.get(timeout=30), source).pass_on("UnknownTask: new")


def test_an_old_job_dies_a_day_after_it_was_first_left_and_a_redrive_starts_anew(source, set_clock):
    set_clock(30 * DAY_S)
    assert pass_on(source)
    set_clock(31 * DAY_S)
    assert not pass_on(source)
    assert source.queue.dead_letters()[0].reason == "UnknownTask: new"
    source.queue.redrive()
    assert pass_on(source)


def test_the_wait_starts_anew_once_a_worker_has_taken_the_job(source, set_clock):
    set_clock(DAY_S)
    assert pass_on(source)
    source.queue.get(timeout=30).nack()
    set_clock(3 * DAY_S)
    assert pass_on(source)


@pytest.mark.parametrize("skew_s", [60, -DAY_S])
def test_the_delay_grows_with_the_wait_whatever_the_senders_clock(source, set_clock, skew_s):
    message = source.queue.get(timeout=30)
    for waited_s, least_s in ((0, 0.1), (40, 10), (3_000, 300)):
        set_clock(skew_s + waited_s)
        assert least_s <= source.unclaimed.next_delay_s(message, "") < 1.5 * least_s


def test_a_young_job_takes_no_cache_memory(source):
    assert pass_on(source)
    assert source.copies.size() == 0
