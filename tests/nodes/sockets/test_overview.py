"""The dashboard and `coterie status` do not call a working cluster unavailable."""

import asyncio

import pytest

from coterie.nodes.admin import status
from coterie.nodes.admin.probe import NodeProbe
from coterie.nodes.gateway.dashboard.overview import Overview
from coterie.nodes.monitoring.reasons import Cause, foreign_cluster, group_reasons

pytestmark = pytest.mark.slow


def overview(cluster):
    reader = Overview(None, "node1", cluster.endpoints, "")
    try:
        return asyncio.run(reader._read())[0][0]
    finally:
        reader.close()


def add_problems(monkeypatch, problems):
    diagnose = status.diagnose

    def with_problems(*arguments):
        found = diagnose(*arguments)
        return found._replace(problems=[*found.problems, *problems()])

    monkeypatch.setattr(status, "diagnose", with_problems)


def test_members_that_disagree_degrade_a_working_cluster(cluster, monkeypatch):
    add_problems(monkeypatch, lambda: [foreign_cluster("node1", 1, "node4", 2)])
    assert overview(cluster).verdict == "degraded"


@pytest.mark.parametrize(("samples", "unavailable"), [(2, False), (1000, True)])
def test_only_a_lasting_lack_of_a_leader_is_an_outage(cluster, monkeypatch, samples, unavailable):
    elections = iter([group_reasons([(3, Cause.UNAVAILABLE)])] * samples)
    add_problems(monkeypatch, lambda: next(elections, []))
    assert (overview(cluster).verdict == "unavailable") == unavailable


def test_a_leader_that_only_the_dashboard_cannot_reach_is_no_outage(cluster, monkeypatch):
    leader, request = cluster.endpoints[cluster.leader()], NodeProbe.request

    def without_leader(probe, endpoints, query, **options):
        return request(probe, [each for each in endpoints if each != leader], query, **options)

    monkeypatch.setattr(NodeProbe, "request", without_leader)
    found = overview(cluster)
    assert found.verdict == "degraded" and Cause.UNREACHABLE in [r.code for r in found.reasons]


@pytest.mark.parametrize("round_trip_s", [0.3, 0.7])
def test_slow_responses_are_no_outage(cluster, monkeypatch, round_trip_s):
    request = NodeProbe.request

    def slowly(probe, endpoints, query, timeout_s=0.25, **options):
        in_time = timeout_s > round_trip_s
        return request(probe, endpoints, query, timeout_s=timeout_s, **options) if in_time else {}

    monkeypatch.setattr(NodeProbe, "request", slowly)
    assert overview(cluster).verdict != "unavailable"
    assert status.collect(cluster.endpoints).ok
