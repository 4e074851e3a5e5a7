"""How long an event stays set."""

import pytest


@pytest.mark.parametrize(
    ("options", "stays"), [({}, True), ({"durable": True}, True), ({"durable": False}, False)]
)
def test_an_event_after_its_setter_has_exited(cluster, client, name, options, stays):
    with cluster.client() as job:
        job.event(name, **options).set()
    event = client.event(name)
    assert event.is_set() == event.wait(0) == stays
    event.clear()
    assert not event.wait(0)
