"""The simulator finds a bounded count that counts wrongly."""

import pytest
from msgspec.structs import replace

from coterie.bench.verification.simulation.scenario import Options, Scenario
from coterie.bench.verification.simulation.simulator import Failed, simulate
from coterie.protocols.mesi import counts
from coterie.protocols.mesi.messages import MOVING

pytestmark = pytest.mark.slow

OPTIONS = Options(seconds=5.0, groups=2)


def forget_ids(count):
    return replace(count, id=b"")


def refuse_early(count):
    return replace(count, maximum=count.maximum - 1)


def shorten_windows(count):
    return replace(count, ttl_us=count.ttl_us // 4) if count.kind == MOVING else count


@pytest.mark.parametrize(
    ("distort", "symptom"),
    [(forget_ids, "and not"), (refuse_early, "refuses at a total"), (shorten_windows, "has let")],
)
def test_the_checker_detects_an_injected_bug(distort, symptom, monkeypatch):
    decide = counts.decide
    monkeypatch.setattr(counts, "decide", lambda count, *stored: decide(distort(count), *stored))
    with pytest.raises(Failed, match=symptom):
        for seed in range(1, 100):
            caches = Scenario(seed, OPTIONS).caches
            if caches.enabled and not caches.memory_bytes:
                simulate(seed, OPTIONS)
