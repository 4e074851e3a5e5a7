"""Chaos components that need no process: the switch, the undo log, damage and round checks."""

from __future__ import annotations

import random
import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from coterie.bench.verification.chaos import faults, workloads
from coterie.bench.verification.chaos.client_pool import ClientPool
from coterie.bench.verification.chaos.damage import flip, power_off, truncate
from coterie.bench.verification.chaos.log import Log
from coterie.bench.verification.chaos.node import FORGETS, UndoLogDisk, read_undo_log, undo_log_path
from coterie.bench.verification.chaos.observed import _behind
from coterie.bench.verification.chaos.report import Report
from coterie.bench.verification.chaos.switch import DELAYED_MAX, Link, Switch
from coterie.bench.verification.chaos.workloads.base import CheckResult, padded, text_of
from coterie.bench.verification.histories.history import Record

from support.histories import NEVER, op


def packet(sender: int, to: int) -> bytes:
    addresses = (socket.inet_aton(f"10.77.{n >> 8}.{n & 255}") for n in (sender, to))
    return b"\x45" + bytes(11) + b"".join(addresses) + b"payload"


# The switch


def test_a_cut_link_drops_packets_in_one_direction_only() -> None:
    switch = Switch(random.Random(1))
    assert switch.take(packet(1, 300), 0.0) == 300
    switch.links[1, 300] = Link(cut=True)
    assert switch.take(packet(1, 300), 0.0) is None
    assert switch.take(packet(300, 1), 0.0) == 1
    assert switch.counts == {"passed": 2, "cut": 1}


def test_a_delayed_packet_arrives_after_its_delay() -> None:
    switch = Switch(random.Random(1))
    switch.links[1, 2] = Link(delay_s=0.1, jitter_s=0.1)
    assert switch.wait_s(0.0) is None
    assert switch.take(packet(1, 2), 10.0) is None
    wait_s = switch.wait_s(10.0)
    assert wait_s is not None and 0.1 <= wait_s <= 0.2
    assert switch.due(10.09) == []
    assert switch.due(10.2) == [(2, packet(1, 2))]


def test_the_lasting_delay_adds_to_faults_and_spares_nearby_hosts() -> None:
    switch = Switch(random.Random(1))
    switch.delay_s, switch.nearby, switch.links[2, 3] = 0.25, {1}, Link(delay_s=0.5)
    assert [switch.take(packet(*ends), 0.0) for ends in ((1, 2), (2, 1))] == [2, 1]
    assert [switch.take(packet(*ends), 0.0) for ends in ((2, 3), (3, 2))] == [None, None]
    assert switch.due(0.24) == [] and switch.due(0.74) == [(2, packet(3, 2))]
    assert switch.due(0.75) == [(3, packet(2, 3))]


def test_some_are_lost_and_too_many_are_not_kept() -> None:
    switch = Switch(random.Random(1))
    switch.links[1, 2] = Link(loss=0.3)
    passed = sum(switch.take(packet(1, 2), 0.0) == 2 for _ in range(1000))
    assert 600 < passed < 800
    switch.links[1, 2] = Link(delay_s=1.0)
    for _ in range(DELAYED_MAX + 5):
        switch.take(packet(1, 2), 0.0)
    assert switch.counts["lost"] == 1000 - passed + 5


@pytest.mark.parametrize("junk", [b"", b"\x45", b"\x60" + bytes(39)])
def test_an_invalid_packet_is_dropped(junk: bytes) -> None:
    assert Switch(random.Random(1)).take(junk, 0.0) is None


# Power loss


@pytest.fixture
def home(tmp_path: Path) -> Path:
    (tmp_path / "node1" / "log").mkdir(parents=True)
    (tmp_path / "node1" / "snapshots").mkdir()
    return tmp_path / "node1"


def disk_of(home: Path) -> UndoLogDisk:
    return UndoLogDisk(home / "log", reserve_bytes=0)


def test_a_power_loss_drops_only_unsynced_writes(home: Path) -> None:
    disk = disk_of(home)
    disk.create("a", 2048)
    disk.write("a", 0, b"x" * 600)
    disk.sync("a")
    disk.write("a", 500, b"y" * 1000)
    assert [note.offset for note in read_undo_log(undo_log_path(home / "log"))] == [500]
    lost = power_off(home, random.Random(1), torn=False)
    assert (home / "log" / "a").read_bytes() == b"x" * 600 + bytes(1448)
    assert (lost.unsynced, lost.lost) == (1000, 1000)
    assert read_undo_log(undo_log_path(home / "log")) == []


def test_each_sector_is_lost_or_kept_by_itself(home: Path) -> None:
    seen = set()
    for seed in range(60):
        disk = disk_of(home)
        disk.create("a", 2048)
        disk.write("a", 100, b"y" * 1200)
        power_off(home, random.Random(seed))
        content = (home / "log" / "a").read_bytes()
        pieces = content[100:512], content[512:1024], content[1024:1300]
        assert all(set(piece) in ({0}, {ord("y")}) for piece in pieces)
        seen.add(tuple(piece[0] for piece in pieces))
        disk.remove("a")
        disk.close()
    assert len(seen) == 8


def test_an_append_is_cut(home: Path) -> None:
    disk = disk_of(home)
    disk.create("a", 0)
    disk.append("a", b"x" * 100)
    disk.sync("a")
    disk.append("a", b"y" * 100)
    power_off(home, random.Random(1), torn=False)
    assert (home / "log" / "a").read_bytes() == b"x" * 100


def test_the_notes_outlive_their_process(home: Path) -> None:
    """It was killed between write and sync: the system has it, the disk has not."""
    disk = disk_of(home)
    disk.create("a", 1024)
    disk.write("a", 0, b"x" * 10)
    disk.close()
    again = disk_of(home)
    power_off(home, random.Random(1), torn=False)
    assert (home / "log" / "a").read_bytes() == bytes(1024)
    again.close()


def test_a_disk_that_lies_loses_what_it_said_was_synced(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(FORGETS, "2")
    disk = disk_of(home)
    disk.create("a", 1024)
    for place in range(4):
        disk.write("a", 10 * place, b"x" * 10)
        disk.sync("a")
    power_off(home, random.Random(1), torn=False)
    assert (home / "log" / "a").read_bytes().rstrip(b"\0") == b"x" * 20


@pytest.mark.parametrize("seed", range(20))
def test_damage_is_done_to_what_is_held(home: Path, seed: int) -> None:
    (home / "log" / "0001.wal").write_bytes(b"w" * 700 + bytes(300))
    (home / "log" / "0002.wal").write_bytes(bytes(1000))
    (home / "snapshots" / "0-1-1-5-aa.snapshot").write_bytes(b"snaps")
    before = {path: path.read_bytes() for path in home.rglob("*.*")}
    flip(home, random.Random(seed), set())
    changed = [path for path in before if path.read_bytes() != before[path]]
    assert len(changed) == 1
    held = before[changed[0]].rstrip(b"\0")
    assert held and changed[0].read_bytes()[len(held) :].strip(b"\0") == b""
    changed[0].write_bytes(before[changed[0]])
    truncate(home, random.Random(seed), set())
    (cut,) = [path for path in before if path.read_bytes() != before[path]]
    assert len(cut.read_bytes()) < len(before[cut].rstrip(b"\0"))


@pytest.mark.parametrize("harm", [flip, truncate])
def test_damage_reaches_each_body_file_on_one_node_only(tmp_path: Path, harm: Any) -> None:
    homes, damaged = [tmp_path / "node1", tmp_path / "node2"], set()
    for seed in range(20):
        home = homes[seed % 2]
        for name in ("log/0001.wal", "bodies/1-7-700.bodies"):
            if name.startswith("log") or not (home / name).exists():
                (home / name).parent.mkdir(parents=True, exist_ok=True)
                (home / name).write_bytes(b"b" * 700)
        harm(home, random.Random(seed), damaged)
    copies = [(home / "bodies/1-7-700.bodies").read_bytes() for home in homes]
    assert copies.count(b"b" * 700) == 1


def test_a_damaged_body_is_not_taken_for_the_one_that_was_put() -> None:
    body = padded("a.0/1", 64)
    assert text_of(body, 64) == text_of(b"a.0/1", 64) == "a.0/1"
    for damaged in (body[:-1], body[:-1] + bytes([body[-1] ^ 1]), b"\xff" + body[1:], b""):
        assert text_of(damaged, 64) != "a.0/1"


# Checking across rounds


def test_tokens_rise_over_rounds() -> None:
    locks = workloads.WORKLOADS["lock"]()
    take = op("a", 0, 1, "acquire", 7, shared=False)
    assert locks.check([take, op("a", 2, 3, "release", number=9, grant=0)]).failures == []
    assert locks.check([op("b", 10, 11, "acquire", 7, shared=False)]).failures != []
    locks = workloads.WORKLOADS["lock"]()
    assert locks.check([take]).failures == []
    assert locks.check([op("b", 10, 11, "acquire", 8, shared=False)]).failures == []


def test_a_fence_forgets_nothing_over_rounds() -> None:
    fences = workloads.WORKLOADS["fence"]()
    first = [op("a", 0, 1, "check", True, token=7), op("a", 2, NEVER, "check", token=12)]
    assert fences.check(first).failures == []
    # Twelve may have passed in the first round, or pass in this one.
    second = [op("b", 10, 11, "check", True, token=9), op("b", 12, 13, "check", False, token=10)]
    assert fences.check(second).failures == []
    (failure,) = fences.check([op("b", 20, 21, "check", True, token=8)]).failures
    assert "cannot be explained" in failure[1] and failure[2].startswith("<svg")


def test_a_lost_message_is_drawn() -> None:
    queues = workloads.WORKLOADS["queue"]()
    records = [
        op("p", 0, 1, "put", "7", body="a", key="q"),
        op("p", 2, 3, "put", "8", body="b", key="q"),
        op("e", 9, 10, "remaining", ["b"], key="q"),
    ]
    checked = queues.check(records)
    assert [title for title, _, _ in checked.failures] == ["q: lost: the put of 'a' was confirmed"]
    assert checked.messages["put"] == 2
    assert queues.check(records[:1]).undecided == 1


def test_a_stale_read_of_a_cache_is_drawn() -> None:
    caches = workloads.WORKLOADS["cache"]()
    records = [
        op("a", 0, 1, "set", 3, value="x"),
        op("a", 2, 3, "set", 4, value="y"),
        op("b", 4, 5, "get", {"value": "x", "version": 3}),
    ]
    assert len(caches.check(records).failures) == 1
    assert caches.check(records[:2]).failures == []


def test_a_report_names_its_failures() -> None:
    report = Report(3, 7)
    report.add("lock", CheckResult(1, 5, counts={"acquire done": 5}))
    assert report.good and "5 lock: acquire done" in report.text()
    report.add("lock", CheckResult(1, 5, failures=[("two hold it", "", "")]))
    assert report.result == "violated" and "two hold it" in report.text()


def status(role: str, applied: int, *members: tuple[str, int]) -> dict[str, Any]:
    rows = [{"node": node, "incarnation": number} for node, number in members]
    group = {"role": role, "term": 5, "applied": applied, "commit": applied, "members": rows}
    return {"raft": {"groups": {"0": group}}}


@pytest.mark.parametrize(
    ("described", "found"),
    [
        ({"a": status("leader", 9, ("a", 1), ("b", 2)), "b": status("follower", 9)}, ""),
        (
            {"a": status("follower", 9, ("a", 1), ("b", 2)), "b": status("follower", 9)},
            "group 0 has no leader",
        ),
        (
            {"a": status("leader", 9, ("a", 1), ("b", 3)), "b": status("follower", 9)},
            "group 0 still has another b",
        ),
        (
            {"a": status("leader", 999, ("a", 1), ("b", 2)), "b": status("follower", 9)},
            "b does not follow in group 0",
        ),
        (
            {"a": status("leader", 9, ("a", 1)), "b": status("follower", 9)},
            "group 0 has the members a",
        ),
    ],
)
def test_a_cluster_is_whole_when_all_follow(described: dict[str, Any], found: str) -> None:
    assert _behind(described, {"a": 1, "b": 2}) == found


def test_every_fault_says_what_it_needs() -> None:
    assert {kind.needs for kind in faults.KINDS.values()} == {
        "",
        "network",
        "disks",
        "upgrade",
        "redis",
    }
    assert len(faults.KINDS) >= 16


def test_a_workloads_records_can_be_decoded(tmp_path: Path) -> None:
    from coterie.bench.verification.chaos.log import Log
    from coterie.bench.verification.histories.history import decode
    from coterie.clients.errors import Busy, Indeterminate

    log = Log(str(tmp_path / "history"))
    done = log.done(log.begin("a", "k", "set", value=1), 5)
    refused = log.failed(log.begin("a", "k", "set", value=2), Busy())
    unknown = log.failed(log.begin("a", "k", "set", value=3), Indeterminate())
    with open(tmp_path / "history", "rb") as file:
        records: list[Record] = decode(file)
    assert records == [done, refused, unknown]
    assert [record.outcome for record in records] == ["done", "refused", "unknown"]


def test_recovery_ends_with_each_clients_first_short_operation(tmp_path: Path) -> None:
    def client(workload: str, *ends: tuple[int, Any]) -> Any:
        log = Log(str(tmp_path / workload))
        for second, outcome in ends:
            record = log.begin(workload, "key", "action")
            log.write(replace(record, invoked=0, returned=second * 10**9, outcome=outcome))
        config = SimpleNamespace(workload=workload)
        return SimpleNamespace(config=config, history=tmp_path / workload)

    clients = [
        client("lock", (9, "done"), (11, "refused"), (12, "done"), (20, "done")),
        client("cache", (11, "done")),
        client("workers", (40, "done")),
    ]
    pool: Any = SimpleNamespace(living=lambda: clients)
    assert ClientPool.recovery_s(pool, 10 * 10**9) == 2.0
