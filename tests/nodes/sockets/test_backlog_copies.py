"""A backlog on disk reaches a backup, a replaced disk and an added node."""

import json
import shutil

import pytest

from support import mixed_backlog
from support.clusters import new_cluster
from support.mixed_backlog import SMALL_MEMORY, WAIT_S
from support.ports import free_base
from support.processes import coterie as command

pytestmark = pytest.mark.slow


def succeed(*arguments, cwd):
    done = command(*arguments, cwd=cwd, deadline_s=2 * WAIT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """A backup of a backlog on disk."""
    file = tmp_path_factory.mktemp("backlog") / "backup"
    with (
        new_cluster(1, partitions=2, env=SMALL_MEMORY) as old,
        old.client(timeout=WAIT_S) as client,
    ):
        mixed_backlog.fill(client)
        mixed_backlog.wait_until_on_disk(old.data_dir / "node1")
        options = "--json", "--endpoints", old.endpoints[0]
        found = json.loads(succeed("snapshot", "save", file, *options, cwd=file.parent))
    assert found["body_files"] > 0
    return file


@pytest.fixture
def restored(saved, tmp_path):
    """Makes a cluster whose backlog is in no log, so that only copied files can fill a node."""

    def restore(nodes):
        options = "--data", "data", "--nodes", nodes, "--port", free_base()
        succeed("snapshot", "restore", saved, *options, cwd=tmp_path)
        return new_cluster(nodes, data_dir=tmp_path / "data", env=SMALL_MEMORY)

    return restore


def test_a_backup_restores_a_backlog_on_disk(restored):
    with restored(1) as cluster, cluster.client(timeout=WAIT_S) as client:
        mixed_backlog.check(client)


def wait_for_replication(cluster):
    options = "--endpoints", ",".join(cluster.endpoints), "--timeout", WAIT_S
    succeed("member", "wait", *options, cwd=cluster.data_dir)


def test_a_replaced_disk_gets_the_backlog(restored):
    with restored(3) as cluster:
        wait_for_replication(cluster)
        cluster.kill(2)
        shutil.rmtree(cluster.data_dir / "node3")
        cluster.restart(2)
        wait_for_replication(cluster)
        for n in (0, 1):
            cluster.kill(n)
            shutil.rmtree(cluster.data_dir / f"node{n + 1}/bodies")
        cluster.restart(0)
        with cluster.client(timeout=WAIT_S) as client:
            mixed_backlog.check(client)


def test_an_added_node_gets_the_backlog(restored):
    with restored(1) as cluster:
        cluster.add_node()
        wait_for_replication(cluster)
        cluster.remove_node(0)
        with cluster.client(timeout=WAIT_S) as client:
            mixed_backlog.check(client)
