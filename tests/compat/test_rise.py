"""A three-node cluster of each release is killed under load, and opens with every write."""

import contextlib
import hashlib
import shutil
import signal

import pytest

import coterie
from coterie.protocols.versions import CLUSTER_VERSION, OLDEST

from support.mixed_nodes import Nodes
from support.processes import coterie as command
from support.processes import until
from support.releases import (
    NODE_KEYS_SINCE,
    PREVIOUS,
    PROGRAMS,
    RELEASES,
    Installation,
    export_release,
)

pytestmark = pytest.mark.slow

WAIT_S = 120
ROUNDS = 15
OLDER = [release for release, version in RELEASES.items() if version < OLDEST]

CRASH_DURING_THE_RISE = f"""
import os, signal
from coterie.protocols.replica.replica import Replica
risen = set()
def set_versions(self, versions, real=Replica.set_versions):
    was_older = self.versions and self.moment.cluster_version < {OLDEST}
    real(self, versions)
    if was_older and self.moment.cluster_version >= {OLDEST}:
        risen.add(self.group)
    if len(risen) == 4:
        os.kill(os.getpid(), signal.SIGKILL)
Replica.set_versions = set_versions
"""


@pytest.fixture
def nodes(tmp_path):
    with contextlib.closing(Nodes(tmp_path, 3)) as nodes:
        yield nodes


@pytest.fixture
def install(old_source, tmp_path):
    """Makes installations whose nodes often write snapshots, and stop if their states differ."""

    def install(name, *, old=False, **environment):
        source = {"source": old_source} if old else {"plugins": old_source}
        installation = Installation(tmp_path / name, **source)
        installation.configure_raft(digest_operations=10, snapshot_operations=100)
        installation.env |= environment
        return installation

    return install


def start_all(nodes, installation):
    for n in (2, 1, 0):
        nodes.start(n, installation)


def kill_under_load(nodes, old, name):
    """Kill the nodes one by one, so that their logs differ. Returns the acknowledged rounds."""
    load = old.start(PROGRAMS / "acknowledged.py", name, ",".join(nodes.endpoints))
    try:
        lines = [load.stdout.readline() for _ in range(ROUNDS)]
        nodes.kill(0)
        lines += [load.stdout.readline() for _ in range(ROUNDS)]
        nodes.kill(1)
        nodes.kill(2)
    finally:
        load.kill()
        lines_left, errors = load.communicate()
    assert all(lines), errors
    return [tuple(map(int, line.split())) for line in lines + lines_left.splitlines()]


def assert_kept(client, name, rounds):
    values = {f"{number} {n}": b"%d" % number for number, _ in rounds for n in range(12)}
    assert client.cache(name).get_many(values) == values
    for lane in range(6):
        expected = [b"%d" % number for number, _ in rounds[lane::6]]
        queue = client.queue(f"{name} {lane}")
        assert [queue.get(timeout=WAIT_S).body for _ in expected] == expected
    with client.lock(name, timeout=WAIT_S) as grant:
        assert grant.token > rounds[-1][1]


def contents(directory):
    files = (path for path in directory.rglob("*") if path.is_file())
    return {path: hashlib.sha256(path.read_bytes()).digest() for path in files}


def refuse_and_go_back(nodes, old, new, version):
    before = contents(nodes.directory / "node0")
    refusal = nodes.refusal(0, new)
    assert f"cluster version {version}" in refusal and "--finish-upgrade" in refusal
    assert contents(nodes.directory / "node0") == before
    start_all(nodes, old)
    until(nodes.replicated, "the release runs the refused directory", WAIT_S)


def crash_during_the_rise(nodes, crashing):
    start_all(nodes, crashing)
    processes = nodes.processes.values()
    until(lambda: sum(p.poll() is not None for p in processes) >= 2, "two crashes", WAIT_S)
    assert {process.poll() for process in processes} <= {None, -signal.SIGKILL}
    for n in range(3):
        nodes.kill(n)


@pytest.mark.parametrize("release", RELEASES)
def test_a_cluster_that_was_killed_under_load_opens_whole(release, install, nodes):
    old, new = install("old", old=True), install("new")
    start_all(nodes, old)
    old.application("write", nodes.endpoints, release)
    written = {"first": kill_under_load(nodes, old, "first")}
    if release in OLDER:
        refuse_and_go_back(nodes, old, new, RELEASES[release])
        written["second"] = kill_under_load(nodes, old, "second")
        crashing = install("crashing", COTERIE_FINISH_UPGRADE="yes")
        crashing.customize(CRASH_DURING_THE_RISE)
        crash_during_the_rise(nodes, crashing)

    start_all(nodes, new)  # The confirmation outlasts the crash.
    until(nodes.replicated, "the cluster", WAIT_S)
    nodes.finish_upgrade()
    nodes.wipe(1)  # so that a leader sends its old entries to an empty node
    nodes.start(1, new)
    until(nodes.replicated, "the refill", WAIT_S)
    with coterie.Client(nodes.endpoints, timeout=WAIT_S) as client:
        for name, rounds in written.items():
            assert_kept(client, name, rounds)
    new.application("check", nodes.endpoints, release)
    nodes.check()


@pytest.mark.parametrize("release", [OLDER[0], OLDER[-1]])
def test_the_flag_alone_brings_a_cluster_to_the_newest_version(release, install, nodes):
    old = install("old", old=True)
    start_all(nodes, old)
    rounds = kill_under_load(nodes, old, "load")
    start_all(nodes, install("new", COTERIE_FINISH_UPGRADE="yes"))
    until(nodes.are_healthy, "the cluster", WAIT_S)
    until(lambda: nodes.cluster_versions() == {CLUSTER_VERSION}, "the newest version", WAIT_S)
    with coterie.Client(nodes.endpoints, timeout=WAIT_S) as client:
        assert_kept(client, "load", rounds)


@pytest.mark.parametrize("release", [OLDER[0], OLDER[-1]])
def test_an_empty_node_does_not_join_an_older_cluster(release, install, nodes):
    old = install("old", old=True)
    start_all(nodes, old)
    until(nodes.replicated, "bootstrap", WAIT_S)
    nodes.wipe(2)
    refusal = nodes.refusal(2, install("new", COTERIE_FINISH_UPGRADE="yes"))
    assert f"runs cluster version {RELEASES[release]}" in refusal
    nodes.start(2, old)
    until(nodes.replicated, "the refill by the release", WAIT_S)


@pytest.mark.parametrize("release", [OLDER[0], OLDER[-1]])
def test_the_flag_on_one_node_stops_no_node_of_the_older_release(release, install, nodes):
    old = install("old", old=True)
    start_all(nodes, old)
    until(nodes.replicated, "bootstrap", WAIT_S)
    refusal = nodes.refusal(0, install("confirmed", COTERIE_FINISH_UPGRADE="yes"))
    assert f"runs cluster version {RELEASES[release]}" in refusal

    # The directory stays confirmed. Its node now starts first, and wins every election.
    eager = install("eager", COTERIE_ELECTION_TIMEOUT="20-40", COTERIE_HEARTBEAT="5")
    for n in (1, 2):
        nodes.kill(n)
    nodes.start(0, eager)
    until(lambda: nodes.problems(0) != ["silent"], "the lone node", WAIT_S)
    nodes.start(1, old)
    assert nodes.processes[0].wait(WAIT_S) == 76
    for n in (0, 1):
        nodes.kill(n)

    start_all(nodes, old)
    until(nodes.replicated, "the older release", WAIT_S)


@pytest.mark.parametrize("release", [OLDER[-1]])
def test_an_unfinished_upgrade_to_the_latest_release_is_named(release, install, nodes, tmp_path):
    """The operator forgot 'upgrade finish' with 0.9. The other nodes keep serving meanwhile."""
    (tmp_path / "source").mkdir()
    assert export_release(tmp_path / "source", PREVIOUS)
    latest, new = Installation(tmp_path / "latest", tmp_path / "source"), install("new")
    start_all(nodes, install("old", old=True))
    until(nodes.replicated, "bootstrap", WAIT_S)
    start_all(nodes, latest)
    until(nodes.are_healthy, "the latest release", WAIT_S)
    assert "coterie upgrade finish" in nodes.refusal(0, new)
    shutil.rmtree(tmp_path / "node0")
    assert f"runs cluster version {RELEASES[release]}" in nodes.refusal(0, new)
    nodes.start(0, latest)
    until(nodes.are_healthy, "the refused node", WAIT_S)
    latest.run("-m", "coterie", "upgrade", "finish", "--endpoints", nodes.endpoints[0])
    until(lambda: nodes.cluster_versions() == {OLDEST}, "its version", WAIT_S)
    nodes.start(0, new)
    until(nodes.are_healthy, "the upgraded node", WAIT_S)


@pytest.mark.parametrize("release", [one for one in OLDER if RELEASES[one] < NODE_KEYS_SINCE][-1:])
def test_a_cluster_with_a_shared_key_gets_a_key_per_node(release, install, nodes, tmp_path):
    def run(*arguments, keys=None, code=0):
        done = command(*arguments, "--keys", keys or nodes.keys, cwd=tmp_path)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    old = install("old", old=True)
    nodes.create_keys(old)
    start_all(nodes, old)
    until(nodes.are_healthy, "bootstrap", WAIT_S)
    for n in range(3):
        nodes.kill(n)
    start_all(nodes, install("new", COTERIE_FINISH_UPGRADE="yes"))
    shared = shutil.copy(tmp_path / "cluster" / "node0" / "node.key", tmp_path / "shared.key")
    for n in range(3):
        run("member", "wait", "--timeout", WAIT_S)
        run("user", "ls", keys=shared)
        added = command("keys", "add", f"node{n}", "cluster", cwd=tmp_path)
        assert added.returncode == 0, added.stderr
        until(lambda shown=added.stdout[:8]: shown in run("status"), "the reload", WAIT_S)
    until(lambda: "still opens" not in run("status"), "all keys are listed", WAIT_S)
    assert "needs its own" in run("user", "ls", keys=shared, code=77)
