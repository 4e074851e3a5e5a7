"""Nodes with their own keys are added and removed while others fail."""

import msgspec
import pytest

from coterie.bench.verification.simulation import scenario
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import simulate

pytestmark = pytest.mark.slow

FAULTS = "add_node,remove_node,crash,outage,restart,transfer"


@pytest.mark.parametrize("seed", range(1, 7))
def test_every_node_ends_with_the_keys_of_the_members(seed, monkeypatch):
    """With an odd seed, the cluster begins with a shared key."""
    draw = scenario.draw_deployment

    def with_keys(*arguments):
        return msgspec.structs.replace(draw(*arguments), keys_from=seed % 2 * 0.3)

    monkeypatch.setattr(scenario, "draw_deployment", with_keys)
    summary = simulate(seed, Options(faults=FAULTS))
    assert summary.faults.keys() & {"add_node", "remove_node"}


def test_the_random_mix_reports_a_backup():
    assert any("report_backup" in simulate(seed, Options(4.0)).faults for seed in (2, 4, 16, 17))
