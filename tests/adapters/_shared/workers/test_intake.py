"""The receive buffer that the task adapters share."""

import uuid

import pytest

from coterie.clients.contrib._shared.site import Site
from coterie.clients.contrib._shared.workers.intake import Intake
from coterie.clients.contrib._shared.workers.jobs import Source

from support.processes import until
from support.worker_sites import url_of


@pytest.fixture
def intake(cluster):
    site = Site(url_of(cluster, f"{uuid.uuid4().hex}?lease=600"))
    with site.client:
        yield Intake(Source(site, "jobs", "copies"))


def test_what_a_busy_worker_has_not_taken_goes_back_uncounted(intake):
    queue = intake.source.queue
    queue.put_many([b"job"] * 5)
    count = intake.receive_in_thread(5).result(30)
    assert count > 1
    assert intake.pop() is not None
    until(lambda: queue.stats()["leased"] == 1, "the others to return")
    assert intake.pop() is None
    intake.close()
    assert queue.get(timeout=5).deliveries == 1


def test_a_stop_ends_the_endless_wait(intake):
    receiving = intake.receive_in_thread(1)
    until(lambda: intake.source.queue.stats()["consumers"], "the wait")
    intake.stop()
    assert receiving.result(30) == 0
    until(intake.is_finished, "the close")
