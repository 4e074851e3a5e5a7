"""The timeouts with which the operator's tools poll the nodes."""

from types import SimpleNamespace

from coterie.nodes.admin import probe
from coterie.protocols.records import Member
from coterie.protocols.session.messages import Located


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


def test_the_search_for_a_leader_waits_for_most_voters_and_for_no_dead_member():
    names = "abcdefghijklm"
    members = tuple(Member(name, 1, name in "abc") for name in names)

    def request(endpoints, query, timeout_s, enough):
        responses = {}
        for name in "adbc":
            responses[name] = Located(1, name, "a", 1, 0, members)
            assert enough(responses) == ("b" in responses)
        return responses

    assert probe.find_leader(SimpleNamespace(request=request), list(names))[0] == "a"
