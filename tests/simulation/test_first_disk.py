"""Runs with mixed faults lose the first node's disk, and notice a second cluster."""

import pytest

from coterie.bench.verification.simulation.cluster import Cluster
from coterie.bench.verification.simulation.faults import first_disk
from coterie.bench.verification.simulation.simulator import Failed, simulate

pytestmark = pytest.mark.slow


def test_only_the_bootstrap_file_prevents_a_second_cluster(monkeypatch):
    monkeypatch.setattr(first_disk, "SHARE", 1.0)
    with monkeypatch.context() as patch:
        patch.setattr(Cluster, "may_bootstrap", lambda *_: True)
        with pytest.raises(Failed, match="creates a second cluster") as failed:
            for seed in range(1, 30):
                simulate(seed)
    assert simulate(failed.value.seed).faults["replace_first_disk"] == 1
