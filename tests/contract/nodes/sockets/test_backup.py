"""A running cluster is saved, and another one begins with what it held."""

from __future__ import annotations

import itertools
import json
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import CliRunner

import coterie
from coterie.__main__ import cli

from support.clusters import new_cluster
from support.ports import free_base
from support.processes import command_line, script
from support.processes import coterie as command

pytestmark = pytest.mark.slow

HOLDER = """
import coterie, sys
client = coterie.Client({endpoints!r}, name="holder", session_ttl=10.0)
lock = client.lock("held")
assert lock.acquire()
print(lock.token, flush=True)
sys.stdin.read()
"""
WAIT_S = 30.0


def fill(client: coterie.Client) -> None:
    queue = client.queue("jobs")
    queue.put_many([b"job %d" % number for number in range(10)])
    cache = client.cache("users")
    cache.set_many({f"user {number}": b"v" * 10_000 for number in range(200)})


def test_a_cluster_is_saved_and_another_begins_with_its_state(tmp_path: Path) -> None:
    data, file = tmp_path / "data", tmp_path / "backup"
    with new_cluster(3, partitions=5) as old, old.client() as client:
        endpoints = ",".join(old.endpoints)
        fill(client)
        with script(HOLDER.format(endpoints=endpoints), tmp_path) as program:
            assert program.stdout is not None
            held = int(program.stdout.readline())
            found = command(
                "snapshot", "save", file, "--json", cwd=tmp_path, COTERIE_ENDPOINTS=endpoints
            )
        assert found.returncode == 0, found.stderr
        assert [group["group"] for group in json.loads(found.stdout)["groups"]] == [*range(6)]
        again = command("snapshot", "save", file, "--endpoints", endpoints, cwd=tmp_path)
        assert again.returncode == 1 and "--force" in again.stderr
        # What comes after the backup is not in it, and what it was given never comes again.
        later = client.queue("jobs").get()
        for _ in range(20):
            with client.lock("held later") as grant:
                token = grant.token
    port = free_base()
    restored = command("snapshot", "restore", file, "--data", data, "--port", port, cwd=tmp_path)
    assert restored.returncode == 0, restored.stderr
    with pytest.raises(coterie.Unavailable, match=r"--partitions is 12, but .* created with 5"):
        new_cluster(3, data_dir=data, partitions=12).start()
    with new_cluster(3, data_dir=data) as new, new.client(timeout=WAIT_S) as client:
        assert [(lock.name, lock.token) for lock in client.locks()] == [("held", held)]
        lock = client.lock("held")
        assert lock.acquire(timeout=WAIT_S), "the session of the old holder ends by its ttl"
        assert lock.token > token
        queue = client.queue("jobs")
        messages = [queue.get(timeout=WAIT_S) for _ in range(10)]
        assert [message.body for message in messages] == [b"job %d" % n for n in range(10)]
        assert min(message.token for message in messages) > later.token
        cache = client.cache("users")
        assert dict(cache.items()) == {f"user {n}": b"v" * 10_000 for n in range(200)}
        assert new.add_node() == 3, "its members change like any other's"


def test_a_backup_that_has_a_write_has_those_that_returned_before_it(tmp_path: Path) -> None:
    data, file, names = tmp_path / "data", tmp_path / "backup", [f"q{n}" for n in range(8)]
    stop = threading.Event()

    def write(client: coterie.Client) -> None:
        for number, queue in enumerate(itertools.cycle(map(client.queue, names))):
            queue.put(b"%d" % number)
            if stop.wait(0.002):
                return

    with new_cluster(3, partitions=4) as old, old.client() as client:
        client.cache("pages").set_many({str(n): bytes(100_000) for n in range(100)})
        with ThreadPoolExecutor(1) as pool:
            writing = pool.submit(write, client)
            try:
                endpoints = ",".join(old.endpoints)
                saved = command("snapshot", "save", file, "--endpoints", endpoints, cwd=tmp_path)
            finally:
                stop.set()
            writing.result()
    assert (saved.returncode, saved.stderr) == (0, "")
    options = ("--data", data, "--nodes", 1, "--port", free_base())
    assert not command("snapshot", "restore", file, *options, cwd=tmp_path).returncode
    with new_cluster(1, data_dir=data) as new, new.client(timeout=WAIT_S) as client:
        counts = [client.queue(name).stats()["put"] for name in names]
    assert counts == sorted(counts, reverse=True) and 0 < counts[0] <= counts[-1] + 1


@pytest.mark.parametrize("verb", ["verify", "restore"])
def test_a_changed_byte_is_refused(
    cluster: coterie.LocalCluster, tmp_path: Path, verb: str
) -> None:
    file = tmp_path / "backup"
    endpoints = ",".join(cluster.endpoints)
    assert not command("snapshot", "save", file, "--endpoints", endpoints, cwd=tmp_path).returncode
    assert not command("snapshot", "verify", file, cwd=tmp_path).returncode
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)
    options = ["--data", tmp_path / "data"] if verb == "restore" else []
    refused = command("snapshot", verb, file, *options, cwd=tmp_path)
    assert refused.returncode == 65 and "damaged" in refused.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["backup"]


def test_a_backup_comes_by_standard_input_too(
    cluster: coterie.LocalCluster, tmp_path: Path
) -> None:
    file = tmp_path / "backup"
    endpoints = ",".join(cluster.endpoints)
    assert not command("snapshot", "save", file, "--endpoints", endpoints, cwd=tmp_path).returncode
    for verb, *options in (("verify",), ("restore", "--data", tmp_path / "data")):
        with file.open("rb") as saved:
            line = command_line("snapshot", verb, "-", *options)
            done = subprocess.run(line, cwd=tmp_path, stdin=saved, capture_output=True, timeout=60)
        assert done.returncode == 0, done.stderr
    assert (tmp_path / "data").is_dir()


def test_without_a_quorum_nothing_is_written(tmp_path: Path) -> None:
    nowhere = f"tcp://127.0.0.1:{free_base()}"
    found = command("snapshot", "save", "backup", "--endpoints", nowhere, cwd=tmp_path)
    assert found.returncode == 69, found.stderr
    assert not any(tmp_path.iterdir())


def test_rotation_says_how_to_create_a_missing_directory(tmp_path: Path) -> None:
    found = CliRunner().invoke(cli, ["snapshot", "rotate", str(tmp_path / "new"), "--keep", "1"])
    assert found.exit_code == 64 and f"mkdir -m 700 {tmp_path}/new" in found.stderr
    assert not any(tmp_path.iterdir())


def test_restore_refuses_a_directory_that_is_not_empty(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "mine").touch()
    found = command("snapshot", "restore", "backup", "--data", "data", cwd=tmp_path)
    assert found.returncode == 1 and "not empty" in found.stderr
    wrong = command("snapshot", "restore", "backup", "--peers", "x", "--nodes", 3, cwd=tmp_path)
    assert wrong.returncode == 64
