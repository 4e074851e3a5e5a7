"""An operator who trusts only /health can replace disk after disk without losing a group."""

import pytest

from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Failed, simulate
from coterie.nodes.monitoring.health import HealthMonitor
from coterie.nodes.monitoring.reasons import Cause, Reason


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [3, pytest.param(5, marks=pytest.mark.slow)])
def test_every_disk_is_replaced_and_nothing_is_lost(nodes):
    options = Options(3.0 * nodes, nodes, groups=3, faults="pause_client", replace_disks=True)
    assert simulate(1, options).faults["replace_after_health"] >= nodes


def test_a_node_that_never_reports_healthy_fails_the_run(monkeypatch):
    monkeypatch.setattr(HealthMonitor, "check", lambda *_: [Reason(Cause.BEHIND, "stuck", "")])
    with pytest.raises(Failed, match=r"no convergence.*stuck"):
        simulate(1, Options(seconds=0.5, groups=1))
