"""The timeouts with which the operator's tools poll the nodes."""

from types import SimpleNamespace

from coterie.nodes.admin import probe


def test_a_round_that_took_long_is_followed_by_a_long_timeout(monkeypatch):
    clock = SimpleNamespace(now=0.0, sleep=lambda _: None)
    monkeypatch.setattr(probe, "monotonic", lambda: clock.now)
    monkeypatch.setattr(probe, "time", clock)
    rounds = probe.rounds(deadline=5.0)
    assert next(rounds) < next(rounds) < 0.05
    clock.now = 1.5
    assert next(rounds) == 0.5
    clock.now = 5.0
    assert next(rounds, None) is None
