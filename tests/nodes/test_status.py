"""How `coterie status` and `coterie top` present node reports."""

from __future__ import annotations

import io
from typing import Any

import pytest
from rich.console import Console

from coterie.nodes.admin.diagnosis import Diagnosis
from coterie.nodes.admin.status import (
    COLUMNS,
    Node,
    rows,
    summary,
    to_json,
    to_table,
    to_text,
)
from coterie.nodes.cli.top import Sample, node_rates, protocol_rates, render
from coterie.nodes.monitoring.reasons import disk_full, foreign_cluster

from support.reports import status_of


def node(name: str, *, role: str = "follower", applied: int = 10, **process: Any) -> tuple:
    group = {"role": role, "term": 3, "last_index": 12, "commit": 12, "applied": applied}
    other = {"role": "follower", "term": 1, "last_index": 5, "commit": 5, "applied": 5}
    empty = {"frames_in": 0, "frames_out": 0, "bytes_in": 0, "bytes_out": 0}
    report = {
        "node": name,
        "raft": {"groups": {"0": group, "1": other}},
        "lock": {"held": 4, "waits": 1},
        "process": {
            "pid": 7, "log_write_ms_p99": 1.25, "memory_bytes": 3 << 20, "durability": "fsync",
            "insecure": False, "turns": 10, "operations": 100, "cpu_s": 1.0, "dropped": {},
            "bus": {"clients": empty, "peers": empty}, "answers": {}, "version": "0.2.0",
            **process,
        },
    }  # fmt: skip
    return name, f"tcp://{name}:7001", report


def responses(fast: int, slow: int = 0, failures: int = 0) -> dict[str, Any]:
    """`fast` answers within 100 µs, `slow` ones within 5 s."""
    buckets = [fast, *[0] * 20, slow, 0]
    return {
        "lock": {
            "operations": fast + slow,
            "failures": {"busy": failures},
            "answer": {"buckets": buckets},
        }
    }


def test_a_row_shows_lag_latency_memory_and_settings() -> None:
    status = status_of([node("a", role="leader", applied=12), node("b", applied=9)], "a", True)
    first, second = (dict(zip(COLUMNS, row, strict=True)) for row in rows(status))
    assert (first["ROLE"], first["TERM"], first["LED"]) == ("leader", "3", "0/1")
    assert (first["LOG"], first["APPLIED"], first["LAG"]) == ("17", "17", "0")
    assert (second["LED"], second["APPLIED"], second["LAG"]) == ("0/1", "14", "3")
    assert (first["FSYNC P99"], first["MEMORY"]) == ("1.2 ms", "3.0 MiB")
    assert (first["DURABILITY"], first["INSECURE"]) == ("fsync", "no")
    assert first["VERSION"] == "0.2.0"


def test_a_silent_node_is_shown_as_silent() -> None:
    status = status_of([("a", "tcp://a:7001", None), node("b", role="leader")], "b", True)
    assert rows(status)[0][:4] == ["a", "tcp://a:7001", "silent", "-"]
    assert (
        summary(status)
        == "b leads; 1 of 2 nodes answer\ntolerates 0 more node failures\ncluster version 1"
    )
    lost = status._replace(leader="", quorum=False)
    assert summary(lost).startswith("no quorum: 1 of 2 nodes answer")


@pytest.mark.parametrize(
    ("in_force", "supported", "line", "unfinished"),
    [
        (4, (5, 4), "cluster version 5 waits for an upgrade of b", None),
        (4, (5, 5), "every node supports 5\n  next: run 'coterie upgrade finish'", 5),
        (5, (5, 5), "cluster version 5", None),
    ],
)
def test_the_status_names_the_next_step_of_an_upgrade(in_force, supported, line, unfinished):
    nodes = [node("a", role="leader"), node("b")]
    for (_, _, report), version in zip(nodes, supported, strict=True):
        report["cluster"] = 1
        report["raft"] |= {
            "cluster_version": in_force,
            "versions": {"cluster version": in_force},
            "supported_versions": {"cluster version": version},
        }
    status = status_of(nodes, "a", True)
    assert line in summary(status) and ("finish" in summary(status)) == bool(unfinished)
    assert status.ok and to_json(status)["unfinished_upgrade"] == unfinished


def test_errors_fail_the_status_and_warnings_do_not() -> None:
    for problem, level in ((disk_full("a"), "warning"), (foreign_cluster("a", 1, "b", 2), "error")):
        status = status_of([node("a", role="leader")], "a", True, Diagnosis([problem]))
        assert status.ok == (level == "warning")
        assert f"{level}: {problem.message}\n  next: {problem.next_step}" in summary(status)


def test_the_table_of_a_pipe_is_plain_and_aligned() -> None:
    status = status_of([node("a", role="leader"), ("b", "tcp://b:7001", None)], "a", True)
    header, first, second, empty, last, _, _ = to_text(status).splitlines()
    assert header.index("ROLE") == first.index("leader") == second.index("silent")
    assert (empty, last) == ("", "a leads; 1 of 2 nodes answer")
    assert "\x1b" not in to_text(status)


def shown(thing: Any, width: int = 200) -> str:
    console = Console(file=io.StringIO(), width=width, force_terminal=True, color_system="standard")
    console.print(thing)
    file = console.file
    assert isinstance(file, io.StringIO)
    return file.getvalue()


def screen(before: Sample, after: Sample, width: int = 200, height: int | None = None) -> str:
    return shown(render(before, after, Console(width=width), height), width)


def test_node_names_are_not_parsed_as_markup() -> None:
    name, endpoint, report = node("[red]a[/red]", insecure=True)
    text = shown(to_table(status_of([(name, endpoint, report)], "", False), 200))
    assert "[red]a[/red]" in text
    assert "yes" in text


@pytest.mark.parametrize("width", [60, 80, 100, 120])
def test_a_narrow_terminal_has_fewer_columns_and_all_of_each(width: int) -> None:
    nodes = [node(f"node{number}", role="leader") for number in range(3)]
    sample = Sample(1.0, status_of(nodes, "node1", True))
    text = screen(sample, sample._replace(at=2.0), width)
    assert "\u2026" not in text and "tcp://node2:7001" in text and "INSECURE" in text
    assert ("DURABILITY" in text) == (width > 80), "what is left out is no more than must be"


def test_rates_are_differences_over_time() -> None:
    more = {"frames_in": 40, "frames_out": 20, "bytes_in": 4096, "bytes_out": 2048}
    before = Sample(10.0, status_of([node("a", role="leader", answers=responses(5))], "a", True))
    later = node(
        "a", role="leader", turns=30, operations=300, cpu_s=2.0, dropped={"empty": 6},
        bus={"clients": more}, answers=responses(204, 1, 4),
    )  # fmt: skip
    after = Sample(12.0, status_of([later], "a", True))
    assert node_rates(before, after) == [
        ["a", "100", "10", "10.0", "20", "10", "2.0 KiB", "1.0 KiB", "3", "50 %"]
    ]
    ((plugin, rate, p50, p99, failures, now),) = protocol_rates(before, after)
    assert (plugin, rate, failures, now) == ("lock", "100", "2", "4 held, 1 waiting")
    assert (p50, p99) == ("0.1 ms", "0.1 ms")
    assert "a leads" in screen(before, after)


@pytest.mark.parametrize("then", [("a", "tcp://a:7001", None), node("a", pid=6)])
def test_there_is_no_rate_over_a_restart(then: Node) -> None:
    before = Sample(1.0, status_of([then], "", False))
    after = Sample(2.0, status_of([node("a", answers=responses(5))], "a", True))
    assert node_rates(before, after)[0][1:] == ["-"] * 9
    assert protocol_rates(before, after) == []


def test_a_node_without_turns_or_responses_shows_none() -> None:
    sample = Sample(1.0, status_of([node("a", answers=responses(5))], "a", True))
    (row,) = node_rates(sample, sample._replace(at=2.0))
    assert row[1:4] == ["0", "0", "-"]
    ((_, rate, p50, *_),) = protocol_rates(sample, sample._replace(at=2.0))
    assert (rate, p50) == ("0", "-")


def test_a_plugin_that_counts_much_keeps_its_name() -> None:
    def sample(at: float, count: int) -> Sample:
        one = node("a", role="leader", answers={"tallies": responses(count)["lock"]})
        assert one[2] is not None
        one[2]["tallies"] = {f"counted_{number}": number for number in range(40)}
        return Sample(at, status_of([one], "a", True))

    text = " ".join(screen(sample(1.0, 5), sample(2.0, 6)).split())
    assert "PROTOCOL" in text and "tallies" in text and "39 counted 39" in text


@pytest.mark.parametrize("count", [1, 3, 5, 15])
def test_top_fits_80_by_24_in_plain_words(count: int) -> None:
    idle = responses(5)["lock"]
    answers = dict.fromkeys(("_users", "lock", "mesi", "placement", "queue", "session"), idle)
    nodes = [node(f"node{number}", role="leader", answers=answers) for number in range(count)]
    for _, _, report in nodes:
        assert report is not None
        report["session"] = {"sessions": 2}
        report["mesi"] = {"homes": {"keys": 12_345_678 // count, "bytes": (3 << 30) // count}}
        report["queue"] = {"count": 1, "ready": 1, "leased": 0, "dead": 0}
        report["queue"] |= {"disk_bytes": 0, "disk_bytes_max": 236_597_587_968}
    sample = Sample(1.0, status_of(nodes, "node0", True))
    text = screen(sample, sample._replace(at=2.0), 80, 24)
    assert len(text.splitlines()) <= 24
    assert f"{count} ready, 0 leased, 0 dead" in text and "12M stored, 3.0 GiB" in text
    assert not any(word in text for word in ("_users", "mesi", "236597587968", "\u2026"))
    assert ("OPS/S" in text) == ("ENDPOINT" in text) == (count < 15)
    assert ("no room for: rates, nodes" in text) == (count == 15)


def test_top_shows_no_partial_totals_in_an_outage() -> None:
    sample = Sample(1.0, status_of([node("a", answers=responses(5))], "a", False))
    assert [row[-1] for row in protocol_rates(sample, sample._replace(at=2.0))] == ["-"]
