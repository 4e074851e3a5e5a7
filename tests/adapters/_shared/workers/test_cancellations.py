"""A framework's worker hears of each job that was cancelled or replaced."""

import pytest

import coterie
from coterie.clients.contrib._shared.site import Site
from coterie.clients.contrib._shared.workers.cancellations import Cancellations

from support.processes import until


@pytest.fixture
def new_site(cluster):
    sites = []
    yield lambda: sites.append(Site(endpoints=cluster.endpoints)) or sites[-1]
    for site in sites:
        site.client.close()


def reader(site, name, ended):
    return Cancellations(site, name, lambda message, cause: ended.append((message.body, cause)))


def test_each_job_that_will_never_run_is_reported_once(new_site, name):
    site, ended = new_site(), []
    queue = site.queue(name)
    queue.configure(max_rate="1/h")
    queue.put(b"running", key="a")
    running = queue.get()
    queue.put(b"old", key="b", delay=60)
    queue.put(b"new", key="b", if_exists="replace")
    queue.put_many([b"tenant"] * 120, group="g")
    assert queue.cancel(group="g") + queue.cancel(key="a", running=True) == 121
    running.nack()
    assert [one.body for one in queue.peek(9)] == [b"new"] and queue.stats()["ready"] == 1
    cancellations = reader(site, name, ended)
    cancellations.start()
    try:
        until(lambda: len(ended) >= 122, "all are reported")
    finally:
        cancellations.stop()
    tenant = [(b"tenant", "cancelled")] * 120
    assert ended == [(b"old", "replaced"), *tenant, (b"running", "cancelled")]


def test_one_worker_at_a_time_records_them(new_site, name):
    first, second, ended = new_site(), new_site(), []
    first.queue(name).put_many([b"job"] * 60, group="g")
    first.queue(name).cancel(group="g")
    one, two = reader(first, name, ended), reader(second, name, ended)
    assert [one.step(), two.step(), one.step(), one.step(), two.step()] == [1, 0, 1, 0, 0]
    assert len(ended) == 60


def test_an_end_is_repeated_only_if_the_cluster_refused_it(new_site, name):
    site, errors = new_site(), [ValueError("no task"), coterie.Full("full")]

    def end(message, cause):
        raise errors.pop()

    site.queue(name).cancel([site.queue(name).put(b"job")])
    cancellations = Cancellations(site, name, end)
    assert [cancellations.step() for _ in range(3)] == [False, True, False]
    assert not errors


def test_a_finished_job_and_another_queue_keep_nothing(new_site, client, name):
    site, ended = new_site(), []
    client.queue(name).cancel([client.queue(name).put(b"plain")])
    job = site.queue(name).put(b"finished")
    with site.queue(name).get():
        site.queue(name).cancel([job], running=True)
    site.queue(name).join(5)
    assert not reader(site, name, ended).step() and not ended
