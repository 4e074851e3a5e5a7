"""`c.call`: a protocol of another distribution, on real nodes."""

from __future__ import annotations

import coterie
from coterie.protocols.lock.messages import Inspect, LockStates
from coterie.protocols.plugin import Message


def test_the_protocols_of_coterie_are_called_too(cluster: coterie.LocalCluster) -> None:
    with cluster.client() as client:
        response: Message = client.call("lock", Inspect("nobody's"))
        assert isinstance(response, LockStates) and response.locks == ()
