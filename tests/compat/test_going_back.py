"""A cluster of the latest release is upgraded, goes back and is upgraded again, all under load."""

import contextlib
import json

import pytest

from coterie import Client
from coterie.protocols.versions import CLUSTER_VERSION

from support import mixed_backlog
from support.mixed_nodes import Nodes
from support.ports import free_base
from support.processes import coterie, until
from support.releases import PREVIOUS, PROGRAMS, RELEASES, Installation, finish

pytestmark = pytest.mark.slow

WAIT_S = 120
LOADS = ("first", "second")
RULES = [f"--allow={kind}:*:write" for kind in ("lock", "queue", "cache", "tallies")]


class Site:
    """Three nodes, their operator, and two applications of the release."""

    def __init__(self, directory, release, old_source, stack):
        self.version = RELEASES[release]
        self.directory, self.loads, self._stack = directory, [], stack
        self.old = Installation(directory / "old", old_source)
        self.new = Installation(directory / "new", plugins=old_source)
        self.nodes = stack.enter_context(contextlib.closing(Nodes(directory, 3)))
        self.nodes.create_keys(self.old)
        for installation in (self.old, self.new):
            installation.env |= {**mixed_backlog.SMALL_MEMORY, "COTERIE_KEYS": str(self.nodes.keys)}
            # Each release writes snapshots, and a replica that differs stops its node.
            installation.configure_raft(digest_operations=10, snapshot_operations=100)

    def command(self, *arguments, code=0, keys=None):
        done = coterie(*arguments, "--keys", keys or self.nodes.keys, cwd=self.directory)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    def start_load(self):
        key, endpoints = self.directory / "app.key", ",".join(self.nodes.endpoints)
        self.old.run("-m", "coterie", "user", "add", "app", "--out", key, *RULES)
        for name in LOADS:
            with pytest.MonkeyPatch.context() as patch:
                patch.setitem(self.old.env, "COTERIE_KEYS", str(key))
                load = self.old.start(PROGRAMS / "load.py", name, endpoints)
            self._stack.callback(load.kill)
            self.loads.append(load)

    def await_load(self):
        """Wait until the cluster is whole, and each application has completed another round."""
        self.command("member", "wait", "--timeout", WAIT_S)
        with Client(self.nodes.endpoints, keys=self.nodes.keys, timeout=60) as client:
            caches = [client.cache(name) for name in LOADS]
            before = [cache.get("rounds") for cache in caches]

            def went_on():
                self.nodes.check()
                for load in self.loads:
                    assert load.poll() is None, load.stderr.read()
                return all(c.get("rounds") != n for c, n in zip(caches, before, strict=True))

            until(went_on, "another round of each application", WAIT_S)

    def roll(self, installation, nodes=(0, 1, 2)):
        for n in nodes:
            self.nodes.start(n, installation)
            self.await_load()
            assert self.nodes.cluster_versions() == {self.version}


@pytest.fixture
def site(release, old_source, tmp_path):
    with contextlib.ExitStack() as stack:
        yield Site(tmp_path, release, old_source, stack)


@pytest.mark.parametrize("release", [PREVIOUS])
def test_every_node_goes_back_and_the_second_upgrade_is_finished(site, release, tmp_path):
    old, new, nodes = site.old, site.new, site.nodes
    for n in (2, 1, 0):
        nodes.start(n, old)
    until(nodes.replicated, "bootstrap", WAIT_S)
    site.start_load()
    site.await_load()
    assert "no upgrade to finish" in site.command("upgrade", "finish")

    site.roll(new, (0, 1))
    assert "waits for an upgrade of node2" in site.command("upgrade", "finish", code=1)
    nodes.wipe(2)  # so that the new release writes every file of one directory
    site.roll(new, (2,))
    assert "run 'coterie upgrade finish'" in site.command("status")
    old.application("write", nodes.endpoints, release)
    mixed_backlog.wait_until_on_disk(*tmp_path.glob("node?"))
    site.command("user", "add", "backup", "--allow=backup:*:read", "--out", "backup.key")
    site.command("snapshot", "save", "backup", keys="backup.key")
    site.command("user", "rotate", "backup", "--token")
    nodes.stop(2)
    assert "no response from node2" in site.command("upgrade", "finish", code=75)

    site.roll(old, (2, 1, 0))
    old.application("check", nodes.endpoints, release)
    restored = ("--data", tmp_path / "restored", "--nodes", 1, "--port", free_base())
    old.run("-m", "coterie", "snapshot", "restore", tmp_path / "backup", *restored)

    site.roll(new)
    site.command("upgrade", "finish", keys=tmp_path / "app.key", code=77)
    finished = json.loads(site.command("upgrade", "finish", "--json"))
    assert finished == {"before": site.version, "cluster_version": CLUSTER_VERSION}
    site.await_load()
    assert nodes.cluster_versions() == {CLUSTER_VERSION}
    assert "upgrade finish" not in site.command("status")

    assert all(int(finish(load)) > 0 for load in site.loads)
