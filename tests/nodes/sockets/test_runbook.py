"""Runs the scripts of docs/runbook.md. Only its Setup section is replaced, by local processes."""

import json
import re
import shutil
import subprocess
import sys

import pytest

import coterie
from coterie.nodes.ports import find_free

from support.processes import clean_environment, processes_of
from support.releases import ROOT, export_release

pytestmark = pytest.mark.slow

NODES = ("node1", "node2", "node3")
SECTIONS = (ROOT / "docs" / "runbook.md").read_text().split("\n## ")[1:]
SCRIPTS = {s.partition("\n")[0]: "".join(re.findall(r"```sh\n(.*?)```", s, re.S)) for s in SECTIONS}

SETUP = """
set -e
coterie() { "$PYTHON" -P -m coterie "$@"; }
on() { shift; "$@"; }
start_node() {
    (
        PYTHONPATH=$PWD/$1.release:$PYTHONPATH "$PYTHON" -P -m coterie node --name $1 \
            --peers $PEERS --data $DATA/$1 --http-port 0 &
        echo $! >$1.pid
        wait
        rm $1.pid
    ) >>$1.log 2>&1 &
}
stop_node() {
    test ! -e $1.pid || kill $(cat $1.pid)
    while test -e $1.pid; do sleep 0.02; done
}
upgrade_node() { rm -rf $1.release; }
"""


class Site:
    def __init__(self, directory):
        self.directory, self.data = directory, directory / "data"
        ports = find_free(9)
        addresses = (":".join(map(str, ports[n::3])) for n in range(3))
        self.endpoints = ",".join(f"tcp://127.0.0.1:{port}" for port in ports[:3])
        self.env = clean_environment(
            PYTHON=sys.executable,
            NODES=" ".join(NODES),
            PEERS=",".join(f"{n}=127.0.0.1:{a}" for n, a in zip(NODES, addresses, strict=True)),
            COTERIE_BOOTSTRAP="all",
            DATA=str(self.data),
            COTERIE_ENDPOINTS=self.endpoints,
        )
        self.token = self.written = 0

    def run(self, script, code=0):
        done = subprocess.run(
            ["sh", "-c", SETUP + script],
            cwd=self.directory, env=self.env, capture_output=True, text=True, timeout=120,
        )  # fmt: skip
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def check_and_write(self):
        """Everything written so far is there, and fencing tokens still rise."""
        with coterie.Client(self.endpoints, timeout=30) as client, client.lock("lock") as grant:
            assert grant.token > self.token
            self.token = grant.token
            for name in "abcdefghijkl":
                client.queue(name).put(b"message")
                assert client.queue(name).stats()["ready"] == self.written + 1
                assert client.cache("cache").get(name, b"0") == b"%d" % self.written
                client.cache("cache")[name] = b"%d" % (self.written + 1)
        self.written += 1


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    yield site
    site.run("for node in $NODES; do stop_node $node; done")
    assert processes_of(site.data) == []


def test_upgrade_from_the_released_version_and_restore_its_backup(site, tmp_path_factory):
    released = tmp_path_factory.mktemp("released")
    if not export_release(released):
        pytest.skip("the released commit is not in the git history: git fetch --unshallow")
    for node in NODES:
        (site.directory / f"{node}.release").mkdir()
        (site.directory / f"{node}.release" / "coterie").symlink_to(released)
    site.run("for node in $NODES; do start_node $node; done; coterie member wait")
    site.check_and_write()

    def upgraded():
        status = json.loads(site.run("coterie status --json"))
        return {"health" in n["status"]["process"] for n in status["nodes"] if n["answers"]}

    assert upgraded() == {False}
    site.run(SCRIPTS["Upgrade"])
    assert upgraded() == {True}
    site.check_and_write()
    site.run(SCRIPTS["Restore"] + SCRIPTS["Start the new cluster"])
    site.written = 1
    site.check_and_write()


def test_rolling_restart_then_one_lost_disk_then_two(site):
    site.run("for node in $NODES; do start_node $node; done")
    site.check_and_write()
    assert "tolerates 1 more node failure" in site.run(SCRIPTS["Rolling restart"])
    site.check_and_write()
    output = site.run("stop_node node2; coterie member wait --timeout 0", code=75)
    assert "node2 does not answer" in output
    assert "nodes that are down: node2" in site.run("coterie member remove node3", code=69)
    assert "tolerates 0 more node failures" in site.run(SCRIPTS["Replace a disk"])
    site.run("stop_node node3")  # now every write needs the refilled node
    site.check_and_write()

    site.run("stop_node node2")
    for node in NODES[1:]:
        shutil.rmtree(site.data / node)
    assert "coterie recover" in site.run("coterie member wait --timeout 0", code=69)
    site.run(SCRIPTS["Lost majority"] + SCRIPTS["Start the new cluster"])
    site.check_and_write()
