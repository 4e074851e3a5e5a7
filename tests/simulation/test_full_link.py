"""A narrow link carries its load again after a fault."""

import pytest

from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.bench.verification.simulation.workloads.steady_load import SteadyLoad


def check(fault, near, nodes=3):
    run = Simulation(1, Options(strict=True, nodes=nodes))
    for node in run.nodes.values():
        node.start()
    run.scheduler.run_until(5.0)
    try:
        SteadyLoad(run.clients, fault, near).check()
    finally:
        run.clients.discard()


def test_reads_recover_from_a_stall():
    check("stall", near=0)


@pytest.mark.slow
def test_a_near_cache_recovers_from_a_stall():
    check("stall", near=1)


@pytest.mark.slow
@pytest.mark.parametrize("near", [0, 1])
def test_lost_responses_are_requested_again(near):
    check("cut", near)


def test_a_burst_of_reads_keeps_the_session():
    check("burst", near=0, nodes=1)  # so that all values share the session's connection
