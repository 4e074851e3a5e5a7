"""Today's client has no fallback for a cluster at the latest release's version."""

import asyncio
import contextlib

import pytest

import coterie
from coterie.clients.runtime import wire_codec
from coterie.protocols.coordination.messages import SetEvent
from coterie.protocols.queue.messages import ConfigureSettings, DeclareSettings
from coterie.protocols.versions import CLUSTER_VERSION, since

from support.mixed_nodes import Nodes
from support.processes import until
from support.releases import PREVIOUS, Installation

pytestmark = pytest.mark.slow

STEP = "Upgrade every node, and run 'coterie upgrade finish' before you upgrade clients"
CALLS = {
    "put": lambda client: client.queue("jobs", max_deliveries=1).put(b"job"),
    "get": lambda client: client.queue("jobs", max_deliveries=1).get(timeout=30),
    "configure": lambda client: client.queue("jobs").configure(max_length=5),
    "event": lambda client: client.event("done").set(),
}
"""Each sends one of the `NEW_KINDS`."""

NEW_KINDS = (DeclareSettings, ConfigureSettings, SetEvent)
"""They stand for the requests that the newest cluster version adds."""


def make_new(installation, monkeypatch):
    """Let the `NEW_KINDS` need the newest cluster version, here and in the installation."""
    # A codec that an earlier test has built would not check them.
    monkeypatch.setattr(wire_codec, "_shared", wire_codec._shared.__wrapped__)
    installation.customize("from coterie.protocols.versions import since")
    for kind in NEW_KINDS:
        monkeypatch.setattr(kind, "__since__", getattr(kind, "__since__", ()), raising=False)
        since(CLUSTER_VERSION)(kind)
        installation.customize(f"from {kind.__module__} import {kind.__name__} as kind")
        installation.customize(f"since({CLUSTER_VERSION})(kind)")


def assert_refused(endpoints):
    async def with_async_client(call):
        async with coterie.AsyncClient(endpoints) as client:
            await call(client)

    for call in CALLS.values():
        with coterie.Client(endpoints) as client, pytest.raises(coterie.Unsupported, match=STEP):
            call(client)
        with pytest.raises(coterie.Unsupported, match=STEP):
            asyncio.run(with_async_client(call))
    with coterie.Client(endpoints) as client:
        with pytest.raises(coterie.Unsupported, match=STEP):
            client.queue("jobs", max_deliveries=1).consume(print).join()
        assert not any(one["put"] for one in client.queues())


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
@pytest.mark.parametrize("release", [PREVIOUS])
def test_a_call_names_the_step_until_the_upgrade_is_finished(old_source, tmp_path, monkeypatch):
    old = Installation(tmp_path / "old", old_source)
    new = Installation(tmp_path / "new", plugins=old_source)
    make_new(new, monkeypatch)
    with contextlib.closing(Nodes(tmp_path, 1)) as nodes:
        for installation in (old, new):
            nodes.start(0, installation)
            until(nodes.are_healthy, "the node", 60)
            assert_refused(nodes.endpoints)
        with coterie.Client(nodes.endpoints) as client:
            with pytest.raises(coterie.Unsupported):
                CALLS["put"](client)
            nodes.finish_upgrade()
            for call in CALLS.values():
                call(client)
