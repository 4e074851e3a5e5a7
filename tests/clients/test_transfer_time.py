"""How long a client waits for a large frame that shows no progress."""

import math
from types import SimpleNamespace

import pytest

from coterie.clients.runtime import connections


@pytest.mark.parametrize(
    ("needed_in_s", "session_s", "expected_s"),
    [
        pytest.param(2.0, 2.0, 0.5, id="a renewal keeps time to reconnect"),
        pytest.param(9.0, None, 7.5, id="so does a call"),
        pytest.param(0.1, 9.0, 3.0, id="an impatient call does not count"),
        pytest.param(math.inf, 2.0, math.inf, id="the session does not need this node"),
    ],
)
def test_the_time_for_a_stalled_frame(monkeypatch, needed_in_s, session_s, expected_s):
    monkeypatch.setattr(connections, "now", lambda: 0.0)
    core = SimpleNamespace(timeout=9.0, session=session_s and SimpleNamespace(lost_at=session_s))
    links = SimpleNamespace(_owner=SimpleNamespace(core=core), time_left_s=lambda _: needed_in_s)
    assert connections.Connections.transfer_left_s(links, "endpoint") == expected_s
