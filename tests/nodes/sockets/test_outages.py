"""Real processes count a pause, and the time until their data is restored or recovered."""

import time

import pytest

from support.clusters import new_cluster
from support.ports import free_base
from support.processes import coterie as command
from support.processes import until

pytestmark = pytest.mark.slow


def wait_out_outage():
    """The elapsed time is the condition: the test checks that the cluster counts it."""
    end = time.monotonic() + 3
    until(lambda: time.monotonic() >= end, "the outage has lasted 3 s")


def test_time_passes_in_a_pause_a_backup_and_a_dead_cluster(tmp_path):
    def run(*arguments):
        done = command(*arguments, cwd=tmp_path)
        assert done.returncode == 0, done.stderr

    with (
        new_cluster(3, data_dir=tmp_path / "old") as old,
        old.client(timeout=30) as client,
    ):
        cache = client.cache("c")
        cache.set("long", b"v", ttl=3600)
        before_put = time.monotonic()
        client.queue("q").put(b"m")
        after_put = time.monotonic()
        cache.set("short", b"v", ttl=1)
        for node in range(3):
            old.pause(node)
        wait_out_outage()
        for node in range(3):
            old.resume(node)
        assert cache.get("short") is None
        run("snapshot", "save", "backup", "--endpoints", ",".join(old.endpoints))
        age_s = client.queue("q").stats()["oldest"]
        uncounted_s = time.monotonic() - after_put - age_s
    wait_out_outage()
    for name, *how in [("a", "snapshot", "restore", "backup"), ("b", "recover", "old")]:
        run(*how, "--data", name, "--nodes", 1, "--port", free_base())
        with (
            new_cluster(1, data_dir=tmp_path / name) as new,
            new.client(timeout=30) as client,
        ):
            assert dict(client.cache("c").items()) == {"long": b"v"}
            least_s = time.monotonic() - after_put - uncounted_s - 2
            age_s = client.queue("q").stats()["oldest"]
            assert least_s < age_s < time.monotonic() - before_put + 0.1
