"""An upgrade from before 0.9 changes no queue's settings."""

import contextlib

import pytest

import coterie
from coterie.protocols.versions import CLUSTER_VERSION

from support.clusters import new_cluster
from support.mixed_nodes import Nodes
from support.ports import free_base
from support.processes import until
from support.releases import Installation

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("release", ["7f05062f"])]

OLD_PROGRAM = """
import sys, coterie
with coterie.Client(sys.argv[1]) as client:
    jobs = client.queue("lifted", max_length=5, on_full="drop_oldest")
    jobs.configure(max_length=None)
    jobs.put_many([b"job"] * 100)
    client.queue("deployed", visibility=60).put(b"job")
"""


@pytest.fixture
def new(old_source, tmp_path):
    new = Installation(tmp_path / "new", plugins=old_source)
    new.env["COTERIE_FINISH_UPGRADE"] = "yes"
    return new


@pytest.fixture
def old(old_source, tmp_path):
    return Installation(tmp_path / "old", old_source)


@pytest.fixture
def nodes(old, tmp_path):
    with contextlib.closing(Nodes(tmp_path, 1)) as nodes:
        nodes.start(0, old)
        until(nodes.are_healthy, "the old node", 60)
        old.run("-c", OLD_PROGRAM, nodes.endpoints[0])
        yield nodes


def assert_inherited(endpoints, caplog):
    with coterie.Client(endpoints) as client:
        jobs = client.queue("lifted", max_length=5, on_full="drop_oldest")
        jobs.put(b"job")
        assert jobs.qsize() == 101 and "ignores max_length=5;" in caplog.text
        in_force = []
        for visibility in (600, 60, 600):
            jobs = client.queue("deployed", visibility=visibility)
            jobs.put(b"job")
            in_force.append(jobs.stats()["settings"]["visibility"])
        assert in_force == [60, 60, 600]
        assert caplog.text.count("ignores visibility=600.0;") == 1


def test_a_stopped_cluster_keeps_its_settings(nodes, new, caplog):
    for _ in range(2):  # The second start replays the rise.
        nodes.start(0, new)
        until(nodes.are_healthy, "the new node", 60)
        until(lambda: nodes.cluster_versions() == {CLUSTER_VERSION}, "the new version")
    assert_inherited(nodes.endpoints, caplog)


def test_a_restored_backup_keeps_its_settings(nodes, old, new, tmp_path, caplog):
    backup, data = tmp_path / "backup", tmp_path / "restored"
    old.run("-m", "coterie", "snapshot", "save", backup, "--endpoints", nodes.endpoints[0])
    nodes.stop(0)
    options = ("--data", data, "--nodes", 1, "--port", free_base())
    new.run("-m", "coterie", "snapshot", "restore", backup, *options)
    with new_cluster(1, data_dir=data, env=new.env) as cluster:
        assert_inherited(cluster.endpoints, caplog)
