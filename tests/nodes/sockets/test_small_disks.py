"""Nodes on real, small file systems. The way out of a full one is the runbook's script.

Clients have their default timeouts.
"""

import contextlib
import re
import shutil
import subprocess
import sys
import threading
import time

import pytest

import coterie
from coterie.nodes.admin.status import collect

from support.clusters import new_cluster
from support.http_client import http_request
from support.processes import clean_environment, until
from support.releases import ROOT

pytestmark = pytest.mark.slow

MIB = 1 << 20
HEAL_S = 30
SECTION = (ROOT / "docs" / "runbook.md").read_text().split("## Full disk or queue")[1]
PURGE, FREE_SPACE = re.findall(r"```sh\n(.*?)```", SECTION.split("\n## ")[0], re.S)
KEPT = [b"%05d" % number * 2_000 for number in range(300)]
BATCH = [bytes(MIB // 4)] * 4
SMALL = {
    "COTERIE_QUEUE_MEMORY_BYTES": "4MiB",
    "COTERIE_CACHE_MEMORY_BYTES": "1MiB",
    "COTERIE_SEGMENT_BYTES": "1MiB",
}
"""With a small margin, one more partition does not fit."""

PRELUDE = f"""
set -e
coterie() {{ {sys.executable} -P -m coterie "$@"; }}
ssh() {{ test "$2 $3" = "sudo rm"; rm "$DISKS/$1/other"; }}
"""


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


def home(cluster, node):
    return cluster.data_dir / f"node{node + 1}"


def free(cluster, node):
    return shutil.disk_usage(home(cluster, node)).free


def take_the_rest(cluster, node):
    with open(home(cluster, node) / "other", "ab", buffering=0) as f, contextlib.suppress(OSError):
        while True:
            f.write(bytes(MIB))


def full_nodes(cluster):
    nodes = collect(cluster.endpoints, cluster.keys).nodes
    return {name for name, _, report in nodes if report and report.process.disk_full}


@contextlib.contextmanager
def kept_full(cluster, *nodes):
    """Another program takes all space of these nodes, and whatever they free."""
    stopping = threading.Event()

    def take():
        while not stopping.wait(0.02):
            for node in nodes:
                take_the_rest(cluster, node)

    program = threading.Thread(target=take)
    program.start()
    try:
        names = {f"node{node + 1}" for node in nodes}
        until(lambda: full_nodes(cluster) == names, f"{names} are full")
        yield
    finally:
        stopping.set()
        program.join()


def shell(cluster, script, succeeds=True):
    env = clean_environment(COTERIE_ENDPOINTS=",".join(cluster.endpoints))
    env["DISKS"] = str(cluster.data_dir)
    if cluster.keys:
        env["COTERIE_KEYS"] = str(cluster.keys)
    script = PRELUDE + script.replace("--timeout 600", f"--timeout {HEAL_S}")
    done = subprocess.run(["sh", "-c", script], env=env, capture_output=True, text=True)
    output = done.stdout + done.stderr
    assert (done.returncode == 0) == succeeds, output
    return output


def follow(cluster, script, variable, values):
    """Run a script of the runbook, and repeat the steps that use its variable for each value."""
    first, *steps = script.splitlines()
    assert first.startswith(f"{variable}=")
    loop = f"for {variable} in {' '.join(values)}; do"
    steps = [f"{loop}\n{step}\ndone" if f"${variable}" in step else step for step in steps]
    shell(cluster, "\n".join(steps))


def purge(cluster, *queues):
    follow(cluster, PURGE, "queue", queues)


def free_space(cluster, *nodes):
    follow(cluster, FREE_SPACE, "node", [f"node{node + 1}" for node in nodes])


@contextlib.contextmanager
def healing(cluster):
    """The block takes the operator's step. All nodes must be healthy soon after it began."""
    began = time.monotonic()
    yield

    def are_healthy():
        return all(http_request(url, "GET", "/health").status == 200 for url in cluster.http)

    until(are_healthy, "all nodes are healthy", began + HEAL_S - time.monotonic())
    assert time.monotonic() < began + HEAL_S


def put_backlogs(client):
    client.queue("kept").put_many(KEPT)
    for _ in range(90):
        client.queue("backlog").put_many(BATCH)


def queue_per_partition(client):
    named = (client.queue(f"q{number}") for number in range(64))
    return list({queue.stats()["partition"]: queue for queue in named}.values())


def fill_every_partition(client):
    queues = queue_per_partition(client)
    with contextlib.suppress(coterie.Full):
        while True:
            for queue in queues:
                queue.put_many(BATCH)
    return [queue.name for queue in queues]


def assert_serves(client):
    with client.lock("a", timeout=5):
        for queue in queue_per_partition(client):
            queue.put(b"job")
            queue.get(timeout=5).ack()
    values = {str(number): b"v" for number in range(64)}
    client.cache("c").set_many(values)
    assert client.cache("c").get_many(values) == values


def assert_whole(cluster):
    with cluster.client() as client:
        assert_serves(client)
        kept = client.queue("kept")
        kept.configure(visibility=3_600)  # No message may return while the others are read.
        assert [kept.get(timeout=5).body for _ in KEPT] == KEPT


@pytest.mark.parametrize(
    ("role", "keys"), [("leader", False), ("follower", False), ("leader", True)]
)
def test_the_others_serve_while_a_program_keeps_one_disk_full(disks, tmp_path, role, keys):
    """`role` is the full node's in the control group. Every node leads some partitions."""
    with new_cluster(data_dir=disks(400, 400, 400), keys=keys) as cluster:
        key = tmp_path / "web.key" if keys else None
        if keys:
            rules = " ".join(f"--allow '{kind}:*:write'" for kind in ("lock", "queue", "cache"))
            shell(cluster, f"coterie user add web {rules} --out {key}")
        with cluster.client(keys=key) as client:
            put_backlogs(client)
            node = (cluster.leader() + (role == "follower")) % 3
            with client.lock("held") as grant, kept_full(cluster, node):
                assert_serves(client)
                assert f"the disk of node{node + 1} is full" in shell(cluster, "coterie status")
                with coterie.Client(cluster.endpoints[node], keys=key) as newcomer:
                    assert_serves(newcomer)
                if not keys:
                    assert http_request(cluster.http[node], "PUT", "/cache/c/k", b"v").status < 300
                    assert http_request(cluster.http[node], "GET", "/cache/c/k").body == b"v"
                grant.ensure_held()
        with healing(cluster):
            free_space(cluster, node)
        cluster.kill((node + 1) % 3)  # so that every commit needs the node that was full
        assert_whole(cluster)


@pytest.mark.parametrize("missed_mib", [0, 300])
def test_a_purge_lets_a_full_node_resume(disks, missed_mib):
    """The node needs room for the state that it missed, not for the writes that led to it."""
    with new_cluster(data_dir=disks(400, 2000, 2000)) as cluster, cluster.client() as client:
        put_backlogs(client)
        with kept_full(cluster, 0):
            busy, pages = client.queue("busy"), client.cache("pages")
            for number in range(missed_mib):
                busy.put(bytes(MIB // 2))
                busy.get(timeout=5).ack()
                pages.set(str(number % 16), bytes(MIB // 2))
        with healing(cluster):
            purge(cluster, "backlog")
        cluster.kill(1)
        assert_whole(cluster)


def assert_calls_fail_with(cluster, client, text):
    def put():
        client.queue("refused").put(b"x")

    def lock():
        with client.lock("refused", timeout=2):
            pass

    for call in (put, lock, client.queue("backlog").stats, lambda: client.cache("c").get("new")):
        with pytest.raises(coterie.CoterieError, match=text):
            call()
    assert text in shell(cluster, "coterie queue purge refused", succeeds=False)
    reply = http_request(cluster.http[0], "PUT", "/cache/c/refused", b"v")
    assert text in reply.json["message"]


@pytest.mark.parametrize("step", ["free space", "start the node and purge"])
def test_a_full_disk_and_a_dead_node_heal_after_one_step(disks, step):
    with (
        new_cluster(data_dir=disks(400, 440, 480)) as cluster,
        cluster.client() as client,
        cluster.client(session_ttl=300) as holder,  # it gives a lock up after an outage of its TTL
    ):
        put_backlogs(client)
        jobs = client.queue("jobs", visibility=10)  # shorter than the outage
        jobs.put(b"job")
        with holder.lock("held") as grant, contextlib.closing(jobs.messages(auto_extend=True)) as m:
            job = next(m)
            with kept_full(cluster, 0):
                assert_serves(client)
                cluster.kill(2)
                status = shell(cluster, "coterie status", succeeds=False)
                for problem in ("majority needs a full node", "disk of node1 is full"):
                    assert problem in status
                assert "node3 does not answer" in status
                text = "disk full on node1; free some space there, or start node3"
                assert_calls_fail_with(cluster, client, text)
            if step == "free space":
                with healing(cluster):
                    (home(cluster, 0) / "other").unlink()
                    until(lambda: not full_nodes(cluster), "the node resumes")
                    assert_serves(client)
                    cluster.restart(2)
            else:
                with healing(cluster):
                    cluster.restart(2)
                    purge(cluster, "backlog")
            grant.ensure_held()
            assert not client.lock("held").acquire(blocking=False)
            job.ack()
            assert jobs.stats()["ready"] == jobs.stats()["leased"] == 0
        assert client.queue("backlog").stats()["ready"] == (360 if step == "free space" else 0)
        assert_whole(cluster)


@pytest.mark.parametrize(("nodes", "full"), [(3, 2), (3, 3), (1, 1)])
def test_freeing_space_heals_a_full_majority(disks, nodes, full):
    with new_cluster(nodes, data_dir=disks(*[400] * nodes)) as cluster, cluster.client() as client:
        put_backlogs(client)
        with kept_full(cluster, *range(full)):
            assert "majority needs a full node" in shell(cluster, "coterie status", succeeds=False)
            names = ", ".join(f"node{node + 1}" for node in range(full))
            assert_calls_fail_with(cluster, client, f"disk full on {names}; free some space there")
        with healing(cluster):
            free_space(cluster, *range(full))
        assert client.queue("backlog").stats()["ready"] == 360
        assert_whole(cluster)


def test_acks_and_purges_work_at_the_limit_of_all_nodes(disks):
    with new_cluster(data_dir=disks(200, 200, 200), env=SMALL, partitions=4) as cluster:
        with cluster.client() as client:
            client.queue("kept").put_many(KEPT)
            names = fill_every_partition(client)

            def names_the_limit():
                """A node's limit falls while its log is long, so one node can refuse well before
                the others are near theirs, and can take more later."""
                with pytest.raises(coterie.Full) as refusal:
                    while True:
                        client.queue(names[0]).put_many(BATCH)
                node = re.search(r"(node\d) has too little disk", str(refusal.value))[1]
                warning = f"queues on [^;]*{node}[^;]* are at or near their disk limit"
                return re.search(warning, shell(cluster, "coterie status"))

            until(names_the_limit, "status names the limit")
            client.queue("short").put(b"x")
            for name in names:
                client.queue(name).get(timeout=5).ack()
            assert not full_nodes(cluster)
        purge(cluster, *names)
        until(lambda: min(free(cluster, n) for n in range(3)) > 140 * MIB, "the space is back")
        assert_whole(cluster)


def test_a_removal_waits_for_room_and_says_so(disks):
    data = disks(200, 220, 210, 240)
    with new_cluster(4, data_dir=data, env=SMALL, partitions=4) as cluster:
        with cluster.client() as client:
            client.queue("kept").put_many(KEPT)
            names = fill_every_partition(client)
            cluster.kill(3)
            refusal = shell(cluster, "coterie member remove node4", succeeds=False)
            assert "of disk space" in refusal
            shell(cluster, "coterie member remove node4 --force")
            until(lambda: "waits for room" in shell(cluster, "coterie status"), "the move waits")
            client.queue("short").put(b"x")
            assert not full_nodes(cluster) and min(free(cluster, n) for n in range(3)) > 8 * MIB
        purge(cluster, *names)
        assert_whole(cluster)
