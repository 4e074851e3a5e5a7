from functools import partial

import pytest

from coterie.bench.verification.simulation.workloads.pool import ClientPool


@pytest.fixture(autouse=True)
def discarded_clients(request, monkeypatch):
    """A test that steps through a simulation leaves its clients' event loops open."""
    start = ClientPool.start

    def start_until_the_end(pool):
        request.addfinalizer(partial(discard, pool.hosts))
        start(pool)

    def discard(hosts):
        while hosts:
            hosts.popitem()[1].discard()

    monkeypatch.setattr(ClientPool, "start", start_until_the_end)
