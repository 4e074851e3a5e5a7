"""The stall alarm leaves no timer behind."""

import signal
from unittest.mock import Mock

from coterie.nodes.server import stall_alarm


def test_a_late_postponement_sets_no_timer(monkeypatch):
    timers = {}
    monkeypatch.setattr(signal, "signal", Mock())
    monkeypatch.setattr(signal, "setitimer", lambda kind, after, *_: timers.update({kind: after}))
    monkeypatch.setattr(stall_alarm.faulthandler, "register", Mock())
    loop = Mock(time=lambda: 0.0)
    with stall_alarm.StallAlarm() as alarm:
        alarm.watch(loop)
        assert all(timers.values())
    alarm.watch(loop)
    assert timers == {signal.ITIMER_REAL: 0, signal.ITIMER_VIRTUAL: 0}
