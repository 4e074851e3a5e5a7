"""`coterie queue` as a shell uses it, against real nodes."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Protocol

import pytest
from click.testing import CliRunner

import coterie
from coterie.__main__ import cli

from support.clusters import new_cluster
from support.fixtures import module_client  # noqa: F401
from support.processes import DEADLINE_S, clean_environment, until

pytestmark = pytest.mark.slow


class Command(Protocol):
    def __call__(
        self, *arguments: object, sent: bytes = b""
    ) -> subprocess.CompletedProcess[bytes]: ...


@pytest.fixture
def queue(cluster: coterie.LocalCluster, tmp_path: Path) -> Command:
    """`coterie queue …`, run to its end."""

    def run(*arguments: object, sent: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            [sys.executable, "-P", "-m", "coterie", "queue", *map(str, arguments)],
            cwd=tmp_path,
            env=clean_environment(COTERIE_ENDPOINTS=",".join(cluster.endpoints)),
            input=sent,
            capture_output=True,
            timeout=DEADLINE_S,
        )

    return run


def test_get_prints_what_put_stored(queue: Command, name: str) -> None:
    put = queue("put", name, "first", "second", "--header", "kind=test")
    assert put.returncode == 0 and len(put.stdout.split()) == 2, put.stderr
    got = queue("get", name)
    assert (got.returncode, got.stdout) == (0, b"first")
    got = queue("get", name, "--json")
    message = json.loads(got.stdout)
    assert message["body"] == "second" and message["headers"] == {"kind": "test"}
    assert message["id"] == put.stdout.split()[1].decode() and message["deliveries"] == 1
    empty = queue("get", name, "--timeout", "0")
    assert empty.returncode == 75 and b"no message was available" in empty.stderr
    assert queue("get", name, "--timeout", "-1").returncode == 64
    wrong = queue("redrive", name, "abc")
    assert wrong.returncode == 64 and b"'abc' is not a message id" in wrong.stderr


def test_put_reads_a_body_or_lines_from_standard_input(
    queue: Command, client: coterie.Client, name: str
) -> None:
    body = bytes(range(256))
    assert queue("put", name, "-", sent=body).returncode == 0
    assert queue("get", name).stdout == body
    lines = b"".join(b"%d\n" % number for number in range(600))
    put = queue("put", name, "-", "--lines", sent=lines)
    assert len(put.stdout.split()) == 600
    assert b"".join(b"%s\n" % seen.body for seen in client.queue(name).peek(600)) == lines
    assert queue("get", name, "-n", "100").stdout == b"".join(lines.splitlines(True)[:100])
    assert client.queue(name).purge() == 500
    short = queue("put", name, "x")
    assert short.returncode == 0
    few = queue("get", name, "-n", "2", "--timeout", "3")  # which includes connecting
    assert (few.returncode, few.stdout) == (75, b"x\n")


def test_a_message_that_cannot_be_written_out_is_not_acked(
    cluster: coterie.LocalCluster, client: coterie.Client, name: str
) -> None:
    """What could not be written out is not acked; what is wrong is told in one line."""
    client.queue(name).put(b"precious")

    def shell(line: str) -> tuple[int, str]:
        done = subprocess.run(
            ["sh", "-c", f"{sys.executable} -P -m coterie {line}"],
            env=clean_environment(COTERIE_ENDPOINTS=",".join(cluster.endpoints)),
            capture_output=True,
            timeout=DEADLINE_S,
        )
        return done.returncode, done.stderr.decode()

    assert shell(f"queue get {name} >&-") == (
        1, "Error: standard output is closed: no message was taken\n",
    )  # fmt: skip
    assert shell(f"queue put {name} - <&-")[0] == 64
    assert shell(f"cache set {name} key - <&-")[0] == 64
    if Path("/dev/full").exists():
        code, text = shell(f"queue get {name} >/dev/full")
        assert code == 1 and text.startswith("Error: ") and text.count("\n") == 1
    assert client.queue(name).stats()["acked"] == 0


def test_lines_are_put_as_they_come(
    cluster: coterie.LocalCluster, client: coterie.Client, name: str
) -> None:
    """What a log has told so far is put, though it goes on: who ends it loses nothing."""
    with subprocess.Popen(
        [sys.executable, "-P", "-m", "coterie", "queue", "put", name, "-", "--lines"],
        env=clean_environment(COTERIE_ENDPOINTS=",".join(cluster.endpoints)),
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
    ) as log:
        assert log.stdin is not None
        log.stdin.write(b"one\ntwo\r\nthr")
        log.stdin.flush()
        until(lambda: client.queue(name).qsize() == 2, "the lines that ended")
        log.stdin.write(b"ee\n\nlast")
    assert [seen.body for seen in client.queue(name).peek(9)] == [
        b"one", b"two", b"three", b"last",
    ]  # fmt: skip


def test_lost_gives_up_bodies_only_on_confirmation(queue: Command) -> None:
    with new_cluster() as cluster, cluster.client() as client:
        lost = ("lost", "--endpoints", ",".join(cluster.endpoints))
        assert json.loads(queue(*lost, "--json").stdout) == []
        jobs = client.queue("jobs", max_deliveries=1)
        for _ in range(7):
            jobs.put_many([bytes(100_000)] * 10)  # few, because each ack is a commit

        def copies() -> list[Path]:
            return list(cluster.data_dir.glob("node*/bodies/*.bodies"))

        until(lambda: len(copies()) == 3, "a body file on each node")
        (name,) = {copy.name for copy in copies()}
        for copy in copies():
            copy.unlink()
        jobs.get(timeout=DEADLINE_S).ack()
        count = 69 - jobs.qsize()
        listing = [{"file": name, "queues": {"jobs": count}}]
        why = queue("why", *lost[1:], "jobs").stdout.decode()  # It may also say "no workers".
        assert f"No replica can read {count} messages." in why and "'coterie queue lost'" in why
        assert queue(*lost, "--give-up", sent=b"y\n").returncode == 64
        assert queue(*lost, "--give-up", "--yes", "typo").returncode == 1
        assert json.loads(queue(*lost, "--json").stdout) == listing
        assert queue(*lost, "--give-up", "--yes", name).returncode == 0
        with jobs.consume(lambda message: None):
            until(lambda: jobs.stats()["dead"] == count, "the dead letters")
            until(lambda: jobs.stats()["acked"] == 70 - count, "the other messages")
        assert json.loads(queue(*lost, "--json").stdout) == []
        assert int(queue("purge", *lost[1:], "jobs", "--dead").stdout) == count


def test_peek_stats_purge_and_redrive_report_their_results(
    queue: Command, client: coterie.Client, name: str
) -> None:
    queue("put", name, "a", "b\x07", "c" * 100)
    peeked = queue("peek", name)
    assert peeked.returncode == 0
    assert [line.split()[-1] for line in peeked.stdout.decode().splitlines()] == [
        "BODY", "a", "b\N{MIDDLE DOT}", "c" * 59 + "\N{HORIZONTAL ELLIPSIS}",
    ]  # fmt: skip
    found = client.queue(name)
    found.get().reject("unreadable")
    dead = json.loads(queue("peek", name, "--dead", "--json").stdout)
    assert [(letter["body"], letter["reason"]) for letter in dead] == [("a", "unreadable")]
    assert b"unreadable" in queue("peek", name, "--dead").stdout
    stats = json.loads(queue("stats", name, "--json").stdout)
    assert (stats["ready"], stats["dead"], stats["name"]) == (2, 1, name)
    shown = queue("stats", name).stdout.decode()
    assert "visibility" in shown and "ready           2" in shown
    assert queue("redrive", name).stdout == b"1\n"
    assert queue("purge", name, "--dead").stdout == b"0\n"
    assert queue("purge", name).stdout == b"3\n"
    missing = queue("stats", f"{name}/none")
    assert missing.returncode == 1 and b"there is no queue" in missing.stderr


def test_ls_shows_where_queues_are(queue: Command, client: coterie.Client, name: str) -> None:
    client.queue(name).put(b"a")
    client.queue(f"{name}/paused").pause()
    listed = {one["name"]: one for one in json.loads(queue("ls", "--json").stdout)}
    one = listed[name]
    assert one["ready"] == 1 and one["partition"] in range(1, 13)
    assert sorted(one["replicas"]) == ["node1", "node2", "node3"]
    assert one["primary"] in one["replicas"]
    table = queue("ls").stdout.decode().splitlines()
    assert table[0].split() == [
        "QUEUE", "PARTITION", "PRIMARY", "REPLICAS", "READY", "DELAYED", "LEASED", "DEAD",
    ]  # fmt: skip
    (row,) = [line.split() for line in table if line.split()[0] == name]
    assert row[1:3] == [str(one["partition"]), one["primary"]] and row[-4:] == ["1", "0", "0", "0"]
    assert any(line.startswith(f"{name}/paused (paused)") for line in table)


def test_a_full_queue_exits_75_and_wrong_usage_64(
    queue: Command, client: coterie.Client, name: str
) -> None:
    client.queue(name, max_length=1).put(b"a")
    full = queue("put", name, "b")
    assert full.returncode == 75 and b"is full" in full.stderr
    assert queue("put", name).returncode == 64
    assert queue("put", name, "b", "--header", "x").returncode == 64
    several = queue("put", name, "b", "c", "--dedup-id", "x")
    assert several.returncode == 64 and b"one message" in several.stderr
    assert queue("put", name, "-", "--lines", "--dedup-id", "x").returncode == 64
    assert queue("put", name, "b", "--priority", "999").returncode == 64
    assert queue("put", "..", "b").returncode == 64


@pytest.fixture
def invoke(cluster: coterie.LocalCluster):
    """`coterie queue …` in this process."""
    env = {"COTERIE_ENDPOINTS": ",".join(cluster.endpoints)}
    return lambda *arguments: CliRunner().invoke(cli, ["queue", *arguments], env=env)


def test_pause_resume_and_configure_change_only_what_is_given(invoke, client, name) -> None:
    limits = ("--max-length", "1,000", "--max-bytes", "2MiB", "--dead-retention", "1h")
    assert invoke("configure", name, "--create", "--visibility", "2m", *limits).exit_code == 0
    for verb, paused in (("pause", True), ("pause", True), ("resume", False)):
        assert invoke(verb, name).exit_code == 0
        assert client.queue(name).stats()["paused"] is paused
    changes = ("--max-length", "none", "--on-full", "block", "--max-deliveries", "3")
    shown = json.loads(invoke("configure", name, *changes, "--json").stdout)
    assert shown == client.queue(name).stats()["settings"] == {
        "visibility": 120, "max_deliveries": 3, "max_length": None, "max_bytes": 2 << 20,
        "on_full": "block", "dead_retention": 3600, "group_concurrency": 1, "max_rate": None,
        "group_order": True, "group_rate": None,
    }  # fmt: skip
    assert "visibility      120" in invoke("configure", name).stdout


def test_stats_shows_what_is_configured_and_reset_undoes_it(invoke, client, name) -> None:
    client.queue(name, max_deliveries=3).put(b"a")
    assert invoke("configure", name, "--max-deliveries", "7").exit_code == 0
    assert "configured      max_deliveries\n" in invoke("stats", name).stdout
    assert invoke("configure", name, "--reset", "deliveries").exit_code in (2, 64)
    both = invoke("configure", name, "--reset", "visibility", "--visibility", "5")
    assert both.exit_code in (2, 64)
    assert "max_deliveries  3\n" in invoke("configure", name, "--reset", "max-deliveries").stdout
    assert "configured      -\n" in invoke("stats", name).stdout


def test_a_mistyped_name_or_value_creates_nothing(invoke, client, name) -> None:
    for verb in ("pause", "resume", "configure", "why", "purge", "redrive", "peek"):
        done = invoke(verb, name)
        assert done.exit_code == 1 and f"there is no queue {name!r}" in done.stderr
    for option in ("visibility", "max-deliveries", "max-length", "max-bytes", "dead-retention"):
        for value in ("soon", "0", "-1", "inf", "", "9" * 19):
            done = invoke("configure", name, "--create", f"--{option}={value}")
            assert done.exit_code in (2, 64), (option, value, done.output)
            assert option in done.stderr.replace("_", "-"), (option, value)
    assert name not in [one["name"] for one in client.queues()]


def test_why_shows_failures_as_text_and_discard_deletes_one(invoke, cluster, name) -> None:
    hostile, shown = "[red]\x1b]0;x\x07\n\u202e", r"[red]\x1b]0;x\x07\n\u202e"
    with cluster.client(name="[b]mailer") as client:
        jobs = client.queue(name)
        ids = jobs.put_many([b""] * 3)
        for _ in range(2):
            jobs.get().reject(hostile)
        jobs.get().nack(600, reason=f"OSError: {hostile}")
        ids += jobs.put_many([b""] * 2, group="g\u202e")  # Earlier, it would have taken turns.
        with jobs.get():
            text = invoke("why", name, "--interval", "0.1").stdout
            report = json.loads(invoke("why", name, "--interval", "0.1", "--json").stdout)
        assert text.startswith("FAILING: ") and shown in text.splitlines()[0]
        assert all(line.isprintable() for line in text.split("\n"))
        for part in ("0.0 in, 0.0 out", "127.0.0.1", r"g\u202e", "Dead letters by cause", ids[3]):
            assert part in text
        assert report["diagnosis"]["state"] == "failing"
        assert report["jobs"][0]["id"] == report["groups"][0]["head"] == ids[3]
        assert report["retrying"][0]["failure"]["text"] == hostile
        for flag, listed in (("--dead", ids[:2]), ("--retrying", ids[2:3])):
            text = invoke("peek", name, flag).stdout
            assert [line.split()[0] for line in text.splitlines()] == ["ID", *listed]
            assert shown in text and "[b]mailer" in text
        assert invoke("discard", name, ids[0]).stdout == "1\n"
        assert invoke("discard", name, ids[2]).exit_code == 1
        assert [letter.id for letter in jobs.dead_letters()] == ids[1:2]
