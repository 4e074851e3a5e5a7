"""Metrics: made of a status, in JSON and in a text that Prometheus's own parser reads."""

from __future__ import annotations

import json
import re
import sys
from collections import defaultdict
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from coterie.nodes.monitoring import metrics
from coterie.nodes.monitoring.counters import BOUNDS_S, Counters, Histogram, quantile_s
from coterie.nodes.monitoring.metrics import document
from coterie.nodes.monitoring.overload import OverloadMeter
from coterie.protocols.errors import Code
from coterie.protocols.lock.messages import Granted, GrantNotification, Queued, Released
from coterie.protocols.metrics import counter, gauge
from coterie.protocols.plugin import Failure, Request, Result
from coterie.protocols.registry import builtin


def prometheus(status, *extra):
    http = defaultdict(lambda: None, answers={})
    return metrics.prometheus(status, [*builtin(), *extra], http)


def request(plugin: str, received_s: float, operations: int = 1) -> Request:
    return Request(plugin, 7, 8, 0, 0, 0, [1] * operations, [], received_s=received_s)


def counted() -> Counters:
    counters = Counters()
    counters.turn(0.0004, 3)
    counters.turn(0.0100, 0)
    results: list[Result] = [Granted(1, 1), Queued(2), Failure(Code.BUSY, "later")]
    counters.record_responses([(request("lock", 1.0, 3), results)], 1.004)
    counters.record_responses([(request("lock", 1.0), [Released()])], 1.001)
    counters.record_responses([(request("session", 1.0), [Failure(Code.NOT_LEADER, "")])], 1.001)
    counters.record_notifications("lock", [GrantNotification(8, 2, 2)])
    counters.dropped["empty"] += 2
    return counters


def group(role: str, **more: Any) -> dict[str, Any]:
    return {
        "role": role, "term": 5, "leader": "node1", "first_index": 11, "last_index": 40,
        "commit": 38, "applied": 35, "log_bytes": 4096, "time_us": 1, "members": [], "match": {},
        **more,
    }  # fmt: skip


@pytest.fixture
def status() -> dict[str, Any]:
    """As `StatusReporter.status()` gives it: a leader of group 0 that follows in group 1."""
    counters = counted()
    traffic = {"bytes_in": 1, "bytes_out": 2, "frames_in": 3, "frames_out": 4}
    return {
        "node": 'no"de\n1',
        "cluster": 0xABC,
        "proposals": 9,
        "reads": 4,
        "raft": {
            "cluster": 0xABC,
            "body_files_copied": 2,
            "groups": {
                0: group("leader", match={"node2": 38, "node3": 0}),
                1: group("follower", body_bytes=700, missing_bodies=300),
            },
        },
        "session": {"sessions": 2, "ending": 0, "ended": 1, "expired": 3},
        "lock": {"held": 1, "contended": 1, "waits": 6, "deferred": 0},
        "queue": {
            "count": 1, "ready": 3, "put": 9, "oldest_s": 1.5,
            "queues": {"jobs": {"ready": 3, "put": 9, "oldest_s": 1.5, "paused": False}},
        },
        "process": {
            "pid": 1, "up_s": 12.5, "memory_bytes": 1 << 20, "cpu_s": 0.5, "durability": "fsync",
            "insecure": False, "client_endpoint": "tcp://127.0.0.1:7001", **counters.status(),
            "log_write_ms_p50": 0.3, "log_write_ms_p99": 1.5, "log_backlog": 0, "health": [],
            "overload": OverloadMeter().status(0, bytes.decode),
            "bus": {"clients": traffic, "peers": traffic, "publish": traffic},
            "connections": {"clients": 3, "peers": 2, "publish": 2},
            "descriptor_limit": 8192, "refusing_connections": False,
            "dropped": dict(counters.dropped),
        },
    }  # fmt: skip


def samples(text: bytes) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    """By name and labels without the node's."""
    found = {}
    for family in text_string_to_metric_families(text.decode()):
        for sample in family.samples:
            labels = tuple(sorted((k, v) for k, v in sample.labels.items() if k != "node"))
            assert (sample.name, labels) not in found
            assert sample.labels["node"] == 'no"de\n1'
            found[sample.name, labels] = sample.value
    return found


def test_overload_names_its_clients(status):
    overload = {**status["process"]["overload"], "clients": {"import": 0.9}}
    text = prometheus({**status, "process": {**status["process"], "overload": overload}}).decode()
    families = {family.name: family for family in text_string_to_metric_families(text)}
    [sample] = families["coterie_overload_client_ratio"].samples
    assert (sample.labels["client"], sample.value) == ("import", 0.9)


def test_prometheus_reads_it(status: dict[str, Any]) -> None:
    found = samples(prometheus(status))
    zero = (("group", "0"),)
    assert found["coterie_raft_term", zero] == 5
    assert found["coterie_healthy", ()] == 1
    assert found["coterie_raft_lag_entries", zero] == 3
    assert found["coterie_raft_role", (*zero, ("role", "leader"))] == 1
    assert found["coterie_raft_role", (("group", "1"), ("role", "leader"))] == 0
    assert found["coterie_raft_peer_lag_entries", (*zero, ("peer", "node3"))] == 40
    assert found["coterie_raft_body_bytes", (("group", "1"),)] == 700
    assert found["coterie_raft_missing_body_bytes", (("group", "1"),)] == 300
    assert found["coterie_raft_body_files_copied_total", ()] == 2
    assert found["coterie_operations_total", ()] == 3
    assert found["coterie_turn_seconds_count", ()] == 2
    assert found["coterie_turn_seconds_bucket", (("le", "0.0005"),)] == 1
    assert found["coterie_turn_seconds_bucket", (("le", "+Inf"),)] == 2
    assert found["coterie_turn_seconds_sum", ()] == pytest.approx(0.0104)
    assert found["coterie_dropped_total", (("cause", "empty"),)] == 2
    assert found["coterie_log_write_p99_seconds", ()] == 0.0015
    lock = ("protocol", "lock")
    assert found["coterie_results_total", (lock, ("result", "Granted"))] == 1
    assert found["coterie_results_total", (lock, ("result", "Failure"))] == 1
    assert found["coterie_failures_total", (("code", "busy"), lock)] == 1
    assert found["coterie_failures_total", (("code", "not_leader"), ("protocol", "session"))] == 1
    assert found["coterie_answer_seconds_count", (lock,)] == 2
    assert found["coterie_hints_total", (lock,)] == 1
    assert found["coterie_lock_waits", ()] == 6
    assert found["coterie_session_expired_total", ()] == 3
    way = (("direction", "in"), ("role", "peers"))
    assert found["coterie_bus_frames_total", way] == 3
    assert found["coterie_bus_bytes_total", way] == 1


@pytest.mark.parametrize("version", [9, 10])
def test_an_unfinished_upgrade_shows_with_what_it_withholds(status, version):
    status["raft"] |= {"cluster_version": version, "supported_versions": {"cluster version": 10}}
    found, text = samples(prometheus(status)), document(status)["upgrade_withholds"]
    assert bool(text) == (version == 9)
    assert found["coterie_upgrade_unfinished", (("withheld", text),)] == (version == 9)
    assert found["coterie_cluster_version", ()] == version
    assert found["coterie_idempotency_window_seconds", (("group", "1"),)] == 300
    assert document(status)["groups"]["1"]["idempotency_window_s"] == 300


@pytest.mark.parametrize(("group", "voter", "left"), [(0, False, 0), (0, True, 1), (1, False, 1)])
def test_a_dead_member_is_counted_and_does_not_lag(status, group, voter, left):
    status["placement"] = {"dead": ["node3"]}
    status["raft"]["groups"][group]["members"] = [{"node": "node3", "voter": voter}]
    found = samples(prometheus(status))
    assert (found["coterie_dead_members", ()], found["coterie_dead_replicas", ()]) == (1, left)
    assert ("coterie_raft_peer_lag_entries", (("group", "0"), ("peer", "node3"))) not in found


def test_the_dead_are_named_and_the_unreplaced_are_counted(status):
    nodes = dict.fromkeys("abc", "member")
    status["placement"] = {"nodes": nodes, "dead": ["b", "c"], "unreplaced": ["c"]}
    found = samples(prometheus(status))
    assert [found["coterie_member_dead", (("member", node),)] for node in nodes] == [0, 1, 1]
    assert found["coterie_unreplaced_members", ()] == 1


def test_every_metric_is_named_and_described_as_prometheus_wants(status: dict[str, Any]) -> None:
    text = prometheus(status).decode()
    for family in text_string_to_metric_families(text):
        assert re.fullmatch(r"coterie_[a-z][a-z0-9_]*", family.name), family.name
        assert family.documentation
        for sample in family.samples:
            assert sample.name.endswith("_total") == (family.type == "counter")
            assert "_ms" not in sample.name
        assert family.type in ("counter", "gauge", "histogram")
        assert f"# HELP {family.name}" in text
        assert f"# TYPE {family.name}" in text


def test_a_histogram_only_rises_and_ends_with_all(status: dict[str, Any]) -> None:
    text = prometheus(status).decode()
    for family in text_string_to_metric_families(text):
        if family.type == "histogram":
            counts = [s.value for s in family.samples if s.name.endswith("_bucket")]
            series = [counts[i : i + len(BOUNDS_S) + 1] for i in range(0, len(counts), 23)]
            assert all(one == sorted(one) and len(one) == 23 for one in series)


def test_the_json_document_reports_the_state_of_every_group(status: dict[str, Any]) -> None:
    found = json.loads(json.dumps(document(status)))
    assert (found["role"], found["term"], found["leader"]) == ("leader", 5, "node1")
    assert found["cluster"] == "0000000000000abc"
    control = found["groups"]["0"]
    assert control["log"] == {"first_index": 11, "last_index": 40, "bytes": 4096}
    assert (control["commit"], control["applied"], control["lag"]) == (38, 35, 3)
    assert control["peers"]["node2"] == {"match": 38, "lag": 2}
    assert found["groups"]["1"]["role"] == "follower"
    assert found["turns"]["operations_a_turn_max"] == 3
    assert found["turns"]["operations_a_turn_mean"] == 1.5
    lock = found["protocols"]["lock"]
    assert lock["results"] == {"Failure": 1, "Granted": 1, "Queued": 1, "Released": 1}
    assert lock["failures"] == {"busy": 1}
    assert lock["answers"]["count"] == 2
    assert lock["answers"]["ms_max"] == pytest.approx(4.0)
    assert lock["hints"] == 1
    assert found["protocols"]["session"]["expired"] == 3


def test_a_status_that_came_as_json_gives_the_same_document(status: dict[str, Any]) -> None:
    assert document(json.loads(json.dumps(status))) == document(status)


def test_a_quantile_lies_within_its_bucket() -> None:
    histogram = Histogram()
    assert quantile_s(histogram.buckets, 0.99) == 0.0
    for _ in range(99):
        histogram.observe(0.0004)
    histogram.observe(0.040)
    assert 0.0003 < quantile_s(histogram.buckets, 0.5) <= 0.0005
    assert 0.0003 < quantile_s(histogram.buckets, 0.99) <= 0.0005
    assert 0.030 < quantile_s(histogram.buckets, 0.995) <= 0.050
    histogram.observe(60.0)
    assert quantile_s(histogram.buckets, 1.0) == BOUNDS_S[-1]
    reported = histogram.status()
    assert reported["ms_max"] == 60_000
    assert reported["count"] == 101


def test_a_quantile_is_never_above_the_longest() -> None:
    histogram = Histogram()
    histogram.observe(0.0011)
    assert histogram.status()["ms_p99"] == pytest.approx(1.1)


def test_queue_metrics_are_labelled_by_name(status: dict[str, Any]) -> None:
    families = {f.name: f for f in text_string_to_metric_families(prometheus(status).decode())}
    assert families["coterie_queue_put"].type == "counter"
    assert families["coterie_queue_ready"].samples[0].value == 3
    (sample,) = families["coterie_queues_put"].samples
    assert (sample.name, sample.labels["queue"], sample.value) == (
        "coterie_queues_put_total", "jobs", 9,
    )  # fmt: skip
    assert families["coterie_queues_oldest_seconds"].samples[0].value == 1.5
    assert families["coterie_queues_paused"].samples[0].value == 0
    status["queue"]["queues"] = {}
    assert b"\ncoterie_queues" not in prometheus(status)


def test_a_queues_unknown_figure_hides_no_other(status):
    """A leader that has just loaded a snapshot does not know a queue's recent losses."""
    status["queue"]["queues"] = {
        "loaded": {"recently_expired": None, "recently_dropped": None},
        "losing": {"recently_expired": 2, "recently_dropped": 3},
    }
    found = {key: value for key, value in samples(prometheus(status)).items() if "recent" in key[0]}
    assert found == {
        ("coterie_queues_recently_expired", (("queue", "losing"),)): 2,
        ("coterie_queues_recently_dropped", (("queue", "losing"),)): 3,
    }


def test_the_numbers_of_a_plugins_status_are_gauges(status):
    status["top-ten"] = {"all boards": 2, "best": "ann"}
    found = samples(prometheus(status, SimpleNamespace(name="top-ten")))
    assert found["coterie_top_ten_all_boards", ()] == 2


def test_a_plugin_names_its_metrics_and_cannot_spoil_others(status):
    def metrics_of(report):
        yield counter("scores_added", "Scores added.", report["added"], "board")
        yield gauge("healthy", "This name is taken.", 0)
        yield gauge("scores_best", "This is no number.", "ann")

    status |= {"scores": {"added": {"eu": 2}}, "later": {"size": 1}}
    plugins = SimpleNamespace(name="scores", metrics_of=metrics_of), SimpleNamespace(name="later")
    found = samples(prometheus(status, *plugins))
    assert found["coterie_scores_added_total", (("board", "eu"),)] == 2
    assert found["coterie_healthy", ()] == found["coterie_later_size", ()] == 1
    plugins[0].metrics_of = sys.exit
    assert samples(prometheus(status, *plugins))["coterie_later_size", ()] == 1
