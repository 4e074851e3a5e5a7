"""Nodes on real, small file systems of unequal sizes. The way out is the runbook's script."""

import contextlib
import os
import re
import shutil
import subprocess
import sys
from http.client import HTTPConnection

import pytest

import coterie
from coterie.nodes.admin.status import collect

from support.clusters import new_cluster
from support.processes import clean_environment, until
from support.releases import ROOT, Installation, export_release

pytestmark = pytest.mark.slow

MIB = 1 << 20
SECTION = (ROOT / "docs" / "runbook.md").read_text().split("## Full disk or queue")[1]
RUNBOOK = re.search(r"```sh\n(.*?)```", SECTION, re.S)[1].replace("600", "60")
KEPT = [b"%05d" % number * 2_000 for number in range(300)]
SMALL = {
    "COTERIE_QUEUE_MEMORY_BYTES": "4MiB",
    "COTERIE_CACHE_MEMORY_BYTES": "1MiB",
    "COTERIE_SEGMENT_BYTES": "1MiB",
}
"""With a small margin, one more partition does not fit."""


@pytest.fixture
def disks(tmp_path):
    def mount(*mebibytes):
        for number, size in enumerate(mebibytes, 1):
            path = tmp_path / "data" / f"node{number}"
            path.mkdir(parents=True)
            command = ["mount", "-t", "tmpfs", "-o", f"size={size}m", "tmpfs", path]
            if subprocess.run(command).returncode:
                pytest.skip("needs root, to mount a tmpfs")
            mounts.callback(subprocess.run, ["umount", "-l", path])
        return tmp_path / "data"

    with contextlib.ExitStack() as mounts:
        yield mount


def free(cluster, node):
    return shutil.disk_usage(cluster.data_dir / f"node{node + 1}").free


def take_the_rest(cluster, node):
    path = cluster.data_dir / f"node{node + 1}" / "other"
    with open(path, "ab", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(MIB))


def shell(cluster, script):
    prelude = f'set -e; coterie() {{ {sys.executable} -P -m coterie "$@"; }}\n'
    env = clean_environment(COTERIE_ENDPOINTS=",".join(cluster.endpoints))
    if cluster.keys:
        env["COTERIE_KEYS"] = str(cluster.keys)
    done = subprocess.run(["sh", "-c", prelude + script], env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def is_purged_over_http(url, name):
    with contextlib.closing(HTTPConnection(url.removeprefix("http://"))) as connection:
        connection.request("POST", f"/api/queue/purge?name={name}")
        return connection.getresponse().status == 200


def full_nodes(cluster):
    nodes = collect(cluster.endpoints, cluster.keys).nodes
    return sum(bool(report and report["process"]["disk_full"]) for _, _, report in nodes)


def missed_entries(cluster):
    """How far the first node is behind in the first partition."""
    reports = [report for _, _, report in collect(cluster.endpoints).nodes]
    if not all(reports):
        return 0
    last = [report["raft"]["groups"]["1"]["last_index"] for report in reports]
    return max(last) - last[0]


def make_full(cluster, count):
    """Nodes free their old snapshots and segments and resume, so take that space too."""

    def are_full():
        for node in range(count):
            if (cluster.data_dir / f"node{node + 1}" / "log" / "reserve").exists():
                take_the_rest(cluster, node)
        return full_nodes(cluster) == count

    until(are_full, f"{count} nodes are full")


def keep_full(cluster):
    """A node still counts as full just after it has freed old files. Leave it only its reserve."""
    make_full(cluster, 1)
    with open(cluster.data_dir / "node1" / "other", "ab", buffering=0) as file:
        while free(cluster, 0) >= 17 * MIB:
            file.write(bytes(MIB))


def await_small_logs(cluster):
    until(lambda: len(list(cluster.data_dir.glob("*/log/*.wal"))) <= 6, "the logs have shrunk")


def fill_every_partition(client):
    named = (client.queue(f"q{number}") for number in range(16))
    queues = list({queue.stats()["partition"]: queue for queue in named}.values())
    with contextlib.suppress(coterie.Full):
        while True:
            for queue in queues:
                queue.put_many([bytes(MIB // 4)] * 4)
    return [queue.name for queue in queues]


def purge(cluster, names):
    """Follow the runbook for several queues."""
    steps, _, wait = RUNBOOK.rstrip().rpartition("\n")
    shell(cluster, "".join(steps.replace("backlog", name) + "\n" for name in names) + wait)


def assert_whole(cluster):
    with cluster.client() as client, client.lock("a", timeout=10):
        client.cache("c").set("k", b"v")
        kept = client.queue("kept")
        assert [kept.get(timeout=10).body for _ in KEPT] == KEPT


@pytest.mark.parametrize("count", [1, 2, 3])
def test_a_purge_alone_heals_disks_that_another_program_filled(disks, count):
    with new_cluster(data_dir=disks(300, 340, 400)) as cluster, cluster.client() as client:
        client.queue("kept").put_many(KEPT)
        backlog = client.queue("backlog")
        for _ in range(90):
            backlog.put_many([bytes(MIB // 4)] * 4)
        for node in range(count):
            make_full(cluster, node + 1)
            if node == 0:  # The site goes on, and uses up this node's log.
                for number in range(80):
                    client.cache("pages").set(str(number), bytes(MIB // 2))
                client.cache("pages").clear()
                client.queue("empty").put(b"x")
        make_full(cluster, count)
        with cluster.client() as worker:
            worker.queue("backlog").get(timeout=10).ack()
        purge(cluster, ["backlog"])
        assert_whole(cluster)


def test_a_purge_heals_a_single_node_whose_reserve_another_program_took(disks):
    """No peer can make room for it, so its log must have kept some."""
    with new_cluster(1, data_dir=disks(500)) as cluster, cluster.client() as client:
        client.queue("kept").put_many(KEPT)
        for _ in range(90):
            client.queue("backlog").put_many([bytes(MIB // 4)] * 4)

        def is_refused():
            take_the_rest(cluster, 0)
            try:
                client.cache("pages").set("page", bytes(MIB // 4))
            except (coterie.Unavailable, coterie.Indeterminate) as error:
                return "disk full on node1" in str(error)
            return False

        until(is_refused, "the node refuses writes")
        take_the_rest(cluster, 0)
        assert not (cluster.data_dir / "node1" / "log" / "reserve").exists()
        purge(cluster, ["backlog"])
        assert_whole(cluster)


def test_topics_work_while_every_disk_is_full(disks):
    with new_cluster(data_dir=disks(300, 300, 300)) as cluster:
        make_full(cluster, 3)
        with cluster.client(timeout=10) as client, client.topic("news").subscribe() as messages:
            for body in (b"before a failover", b"after it"):
                until(lambda body=body: client.topic("news").publish(body), "the subscriber")
                assert messages.get(timeout=10).body == body
                assert full_nodes(cluster) >= 2
                cluster.kill(cluster.leader(client._driver.core.group_of("news")))


def test_full_disks_reclaim_a_part_of_each_file(disks):
    env = {"COTERIE_QUEUE_MEMORY_BYTES": "21MiB"}  # what a partition has by default
    with new_cluster(data_dir=disks(400, 420, 440), env=env, partitions=1) as cluster:
        with cluster.client() as client:
            client.queue("kept").put_many(KEPT)
            queues = [client.queue(f"q{number}") for number in range(10)]
            for queue in queues * 100:
                queue.put_many([bytes(10_000)] * 12)
        await_small_logs(cluster)
        make_full(cluster, 3)
        purge(cluster, ["q0", "q1", "q2"])
        assert_whole(cluster)


def test_the_log_does_not_take_the_little_room_that_lets_a_node_resume(disks):
    with new_cluster(data_dir=disks(300, 300, 300), partitions=1) as cluster:
        make_full(cluster, 3)
        with cluster.client() as client:
            # These use up half of the segment, so the log preallocates the next.
            client.cache("c").delete_many([f"{number:0200}" for number in range(10_000)])
            for other in cluster.data_dir.glob("*/other"):
                os.truncate(other, other.stat().st_size - 6 * MIB)
            until(lambda: not full_nodes(cluster), "the nodes resume")
            client.queue("short").put(b"x")


def test_a_full_node_that_missed_many_puts_can_replace_a_dead_one(disks):
    env = {"COTERIE_QUEUE_MEMORY_BYTES": "32MiB"}
    with new_cluster(data_dir=disks(300, 600, 600), env=env, partitions=1) as cluster:
        with cluster.client() as client:
            client.queue("kept").put_many(KEPT)
            backlog = client.queue("backlog")
            for _ in range(60):
                backlog.put_many([bytes(MIB // 4)] * 4)
            await_small_logs(cluster)
            make_full(cluster, 1)
            busy = client.queue("busy")
            for _ in range(150):
                busy.put(bytes(200_000))
                busy.get(timeout=10).ack()
            cluster.kill(3 - cluster.leader(1))
            assert backlog.purge() == 240
        until(lambda: not full_nodes(cluster), "the node resumes")
        assert_whole(cluster)


@pytest.mark.parametrize("dead", ["leader", "follower"])
def test_partitions_that_catch_up_leave_room_for_the_purge(disks, dead):
    with new_cluster(data_dir=disks(500, 1500, 1500)) as cluster:
        with cluster.client() as client:
            client.queue("kept").put_many(KEPT)
            backlog = client.queue("backlog")
            for _ in range(90):
                backlog.put_many([bytes(MIB // 4)] * 4)
            partition = backlog.stats()["partition"]
            await_small_logs(cluster)
            make_full(cluster, 1)
            snapshots = cluster.data_dir / "node1" / "snapshots"
            until(lambda: len(list(snapshots.glob(f"{partition}-*"))) == 1, "old files are gone")
            make_full(cluster, 1)
            for number in range(144):
                client.cache("pages").set(str(number), bytes(MIB // 4))
            leader = cluster.leader(partition)
            cluster.kill(leader if dead == "leader" else 3 - leader)
            # All partitions catch up while this call waits.
            with pytest.raises(coterie.CoterieError, match="disk full on node1"):
                client.cache("pages").set("refused", b"v")
            assert backlog.purge() == 360
        until(lambda: not full_nodes(cluster), "the node resumes")
        assert_whole(cluster)


@pytest.mark.parametrize("dead", ["leader", "follower"])
def test_a_purge_makes_room_for_a_catch_up_that_exceeds_the_reserve(disks, dead):
    with new_cluster(data_dir=disks(900, 2000, 2000), partitions=1) as cluster:
        with cluster.client() as client:
            client.queue("kept").put_many(KEPT)
            backlog = client.queue("backlog")
            for _ in range(200):
                backlog.put_many([bytes(MIB // 4)] * 4)
            make_full(cluster, 1)
            snapshots = cluster.data_dir / "node1" / "snapshots"
            until(lambda: len(list(snapshots.glob("1-*"))) == 1, "old files are gone")
            # The reserve and the log's blank segments can hold 160 values. The node does not miss
            # those that arrive while it has resumed.
            stored = 0
            while missed_entries(cluster) < 180:
                assert stored < 400, "the full node keeps catching up"
                keep_full(cluster)
                for _ in range(20):
                    client.cache("pages").set(str(stored), bytes(MIB // 4))
                    stored += 1
            leader = cluster.leader(1)
            cluster.kill(leader if dead == "leader" else 3 - leader)
            with pytest.raises(coterie.CoterieError, match="disk full on node1"):
                client.cache("pages").set("refused", b"v")
        shell(cluster, "coterie queue purge backlog")
        until(lambda: not full_nodes(cluster), "the node resumes")
        assert_whole(cluster)
        with cluster.client() as client:
            assert client.cache("pages").get(str(stored - 1)) == bytes(MIB // 4)


@pytest.mark.parametrize("caller", ["command", "http", "user"])
def test_a_purge_lets_a_node_whose_log_stalled_elect_a_leader(disks, caller):
    env = SMALL | {"COTERIE_QUEUE_MEMORY_BYTES": "32MiB"}
    data = disks(400, 2000, 2000)
    with new_cluster(data_dir=data, env=env, partitions=3, keys=caller == "user") as cluster:
        home = cluster.data_dir / "node1"
        key = data / "web.key"
        if caller == "user":
            shell(cluster, f"coterie user add web --allow 'queue:q*:write' --out {key}")
        with cluster.client() as client:
            client.queue("kept").put_many(KEPT)
            named = (client.queue(f"q{number}") for number in range(40))
            backlog = next(one for one in named if cluster.leader(one.stats()["partition"]) != 0)
            for _ in range(80):
                backlog.put_many([bytes(MIB // 4)] * 4)
            cluster.pause(0)
            # A hard link stands for a program that takes whatever the node frees of these files.
            for path in [*home.glob("log/*"), *home.glob("snapshots/*")]:
                (home / f"held-{path.name}").hardlink_to(path)
            take_the_rest(cluster, 0)
            for _ in range(4):
                backlog.put_many([bytes(MIB // 4)] * 4)
            cluster.resume(0)
            until(lambda: full_nodes(cluster), "the log has stalled")
            # A user is served only while group 0 has a leader.
            cluster.kill(cluster.leader(0 if caller == "user" else backlog.stats()["partition"]))
        if caller == "user":
            shell(cluster, f"COTERIE_KEYS={key} coterie queue purge {backlog.name}")
        elif caller == "http":
            until(lambda: is_purged_over_http(cluster.http[0], backlog.name), "the purge commits")
        else:
            shell(cluster, f"coterie queue purge {backlog.name}")
        until(lambda: not full_nodes(cluster), "the node resumes")
        assert_whole(cluster)


def test_a_purge_that_frees_too_little_names_the_disk_and_commits_later(disks):
    env = {"COTERIE_QUEUE_MEMORY_BYTES": "32MiB"}
    with new_cluster(data_dir=disks(600, 2000, 2000), env=env, partitions=1) as cluster:
        with cluster.client() as client:
            client.queue("kept").put_many(KEPT)
            backlog = client.queue("backlog")
            for _ in range(50):
                backlog.put_many([bytes(MIB // 4)] * 4)
            await_small_logs(cluster)
            for number in range(400):
                if number % 20 == 0:
                    keep_full(cluster)
                client.cache("pages").set(str(number), bytes(MIB // 4))
            failed = 3 - cluster.leader(1)
            cluster.kill(failed)
            with pytest.raises(coterie.Indeterminate, match="disk full on node1"):
                backlog.purge()
            assert not full_nodes(cluster)
            cluster.restart(failed)
            until(lambda: backlog.stats()["ready"] == 0, "the purge is applied")
        assert_whole(cluster)


def test_a_removal_waits_for_room_and_says_so(disks):
    data = disks(200, 220, 210, 240)
    with new_cluster(4, data_dir=data, env=SMALL, partitions=4) as cluster:
        with cluster.client() as client:
            client.queue("kept").put_many(KEPT)
            names = fill_every_partition(client)
            cluster.kill(3)
            shell(cluster, "coterie member remove node4")
            until(lambda: "waits for room" in shell(cluster, "coterie status"), "the move waits")
            client.queue("empty").put(b"x")
            assert not full_nodes(cluster) and min(free(cluster, n) for n in range(3)) > 8 * MIB
        purge(cluster, names)
        assert_whole(cluster)


def test_a_purge_heals_directories_that_a_release_filled(disks, tmp_path):
    (source := tmp_path / "source").mkdir()
    if not export_release(source, "9fbc5f7"):
        pytest.skip("needs the git history")
    old = Installation(tmp_path / "old", source)
    old.customize(f"import sys; sys.path.insert(0, {str(old.directory)!r})")
    data = disks(320, 320, 320, 320)
    with new_cluster(4, data_dir=data, env=SMALL | old.env, partitions=4) as cluster:
        with cluster.client() as client:
            client.queue("kept").put_many(KEPT)
            names = fill_every_partition(client)
            cluster.kill(3)
            shell(cluster, "coterie member remove node4")
            until(lambda: full_nodes(cluster) >= 2, "the copies have filled two disks")
            with contextlib.suppress(coterie.CoterieError):
                for _ in range(400):
                    client.cache("c").set("k", bytes(1 << 15))
        (old.directory / "coterie").unlink()
        (old.directory / "coterie").symlink_to(ROOT)
        for node in range(3):
            cluster.kill(node)
            if free(cluster, node) < 16 * MIB:
                take_the_rest(cluster, node)
        for node in range(3):
            cluster.restart(node)
        purge(cluster, names)
        assert_whole(cluster)
