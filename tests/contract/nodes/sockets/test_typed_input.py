"""Commands and HTTP requests as people type them."""

import gzip
import os
import sys
import uuid

import pytest

from coterie.__main__ import cli, main

from support.http_client import http_request

pytestmark = pytest.mark.slow


@pytest.fixture
def queue(cluster):
    with cluster.client() as client:
        yield (found := client.queue(uuid.uuid4().hex))
        found.delete()


@pytest.fixture
def run(cluster, tmp_path, monkeypatch):
    """Runs a command in this process. Returns its exit code and the bytes of input it read."""
    monkeypatch.setenv("COTERIE_ENDPOINTS", "overridden")
    monkeypatch.setattr("signal.signal", lambda *_: None)

    def run(*arguments, stdin=b""):
        (tmp_path / "stdin").write_bytes(stdin)
        port = cluster.endpoints[0].rpartition(":")[2]
        where = [] if {"verify", "restore"} & {*arguments} else ["--endpoints", f"LocalHost:{port}"]
        with open(tmp_path / "stdin") as file, pytest.raises(SystemExit) as stopped:
            monkeypatch.setattr(sys, "stdin", file)
            try:
                main([*arguments, *where])
            finally:
                read = os.lseek(file.fileno(), 0, os.SEEK_CUR)
        return stopped.value.code, read

    return run


@pytest.mark.parametrize("name", ["lock", "locks", "queue", "cache", "member", "status", "top"])
def test_client_commands_take_endpoints(name):
    found = cli.get_command(None, name)
    for command in getattr(found, "commands", {name: found}).values():
        assert "endpoints" in [option.name for option in command.params]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_windows_lines_are_put_and_their_queue_is_deleted(run, queue, encoding):
    lines = "ä\r\nb\r\n".encode(encoding)
    assert run("queue", "put", queue.name, "-", "--lines", "--ttl", "1H", stdin=lines)[0] == 0
    assert [message.body.decode() for message in queue.peek(9)] == ["ä", "b"]
    assert [run("queue", "delete", queue.name)[0] for _ in range(2)] == [0, 1]


@pytest.mark.parametrize("bodies", ["FILE --lines", "FILE - --lines", "typo.txt --lines", "- -"])
def test_bodies_that_would_be_misread_store_nothing(run, queue, bodies, tmp_path):
    arguments = bodies.replace("FILE", str(tmp_path / "stdin")).split()
    assert run("queue", "put", queue.name, *arguments, stdin=b"a\nb\n") == (64, 0)
    assert queue.peek() == []


@pytest.mark.parametrize("command", ["queue put Q -", "queue put Q - --lines", "cache set Q k -"])
def test_oversized_input_is_not_read_whole(run, queue, command, capsys):
    code, read = run(*command.replace("Q", queue.name).split(), stdin=b"x" * (8 << 20))
    assert code == 1 and read < 2 << 20 and "1 MiB" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["verify -", "restore - --data NEW"])
@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_input_that_is_no_backup_is_not_copied_whole(run, command, pack, tmp_path, capsys):
    arguments = command.replace("NEW", str(tmp_path / "new")).split()
    code, read = run("snapshot", *arguments, stdin=pack(b"text" + os.urandom(2 << 20)))
    assert code == 65 and read < 1 << 20 and "it is not a" in capsys.readouterr().err


def test_a_piped_backup_is_read_and_a_converted_one_is_refused(run, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert run("snapshot", "save", "~/backup")[0] == 0
    saved = (tmp_path / "backup").read_bytes()
    packed = gzip.compress(saved, 1)
    assert run("snapshot", "verify", "-", stdin=saved)[0] == 0
    for content, cause in ((packed, "compressed"), (saved.replace(b"\n", b"\r\n"), "as text")):
        assert run("snapshot", "verify", "-", stdin=content)[0] == 65
        assert cause in capsys.readouterr().err


@pytest.mark.parametrize(
    "rest",
    ["/", "/7/ack/", "/7/ACK", "/7/ack%20", "/ack", "/ack/7", "/7/done", "/receive/", "/recieve",
     "/Receive", "/purge"],
)  # fmt: skip
def test_a_near_miss_creates_no_queue(cluster, queue, rest):
    url, path = cluster.http[0], f"/queue/{queue.name}{rest}"
    assert http_request(url, "POST", path, {"token": 1}).status == 404
    assert http_request(url, "GET", path).status == 404


def test_queues_with_such_names_stay_reachable(cluster, queue):
    url, path = cluster.http[0], f"/queue/{queue.name}"
    assert http_request(url, "POST", path + "//receive", {}).status == 404
    for rest in ("%2Fack", "%2Frejected"):
        assert http_request(url, "POST", path + rest, b"m").status == 200
        assert http_request(url, "GET", path + rest).json["ready"] == 1


@pytest.mark.parametrize(
    ("accept", "kind"),
    [
        ("text/plain, application/json;q=0.1", "text"),
        ("text/plain;Q=0, */*", "application"),
        ("application/json;q=0, */*", "text"),
        ("text/*", "text"),
        ("text/plain, */*", "text"),
        ("application/json, text/plain, */*", "application"),
        ("application/openmetrics-text;version=1.0.0;q=0.5,*/*;q=0.2", "text"),
    ],
)
def test_the_metrics_format_follows_accept_weights(cluster, accept, kind):
    reply = http_request(cluster.http[0], "GET", "/metrics", headers={"Accept": accept})
    assert reply.headers["content-type"].startswith(kind)


def test_a_session_name_must_be_printable_ascii(cluster):
    assert (
        http_request(cluster.http[0], "POST", "/session", {"name": "worker one", "ttl": 1}).status
        == 200
    )
    refused = http_request(cluster.http[0], "POST", "/session", {"name": "a\nb"})
    assert "printable ASCII" in refused.json["message"]


@pytest.mark.parametrize(
    ("option", "typed", "spelling", "value"),
    [
        ("dead-retention", "3M", "90d", 90 * 86_400),
        ("dead-retention", "'3 M'", "3m", 180),
        ("dead-retention", "1w", "7d", 7 * 86_400),
        ("dead-retention", "2 weeks 12h", "14.5d", 14.5 * 86_400),
        ("max-length", "10k", "10000", 10_000),
        ("max-length", "1.5M", "1500000", 1_500_000),
        ("max-deliveries", "1e3", "1000", 1_000),
    ],
)
def test_a_refusal_shows_a_spelling_that_works(run, queue, capsys, option, typed, spelling, value):
    configure = ("queue", "configure", queue.name, "--create", f"--{option}")
    assert run(*configure, typed)[0] == 64
    assert spelling in capsys.readouterr().err.replace(";", "").split()
    assert run(*configure, spelling)[0] == 0
    assert queue.stats()["settings"][option.replace("-", "_")] == value


@pytest.mark.parametrize(("method", "path"), [("POST", "/queue/{}"), ("PUT", "/cache/{}/k")])
def test_http_spells_out_months_and_weeks(cluster, queue, method, path):
    def send(ttl):
        return http_request(cluster.http[0], method, f"{path.format(queue.name)}?ttl={ttl}", b"x")

    assert b"write 3m or 90d" in send("3M").body
    assert send("3Min").status < 300
    assert b"write 7d" in send("1w").body
