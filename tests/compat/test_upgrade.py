"""The released version, taken from git history, runs together with today's."""

import contextlib
import subprocess
from collections import defaultdict

import pytest

from coterie.nodes.ports import find_free

from support.processes import until
from support.releases import PROGRAMS, RELEASED, Installation, export_release, finish

pytestmark = pytest.mark.slow

RECORD_DIGESTS = """
from coterie.bus.codec import Codec
from coterie.protocols.replica import Replica
Replica.size = lambda self: 0  # do not compare less often as the state grows
def encode_peer(self, *arguments, encode=Codec.encode_peer):
    for m in arguments[-1]:
        if type(m).__name__ == "Digested":
            with open("digests", "a") as file:
                file.write(f"{m.group} {m.index} {m.digest.hex()}\\n")
    return encode(self, *arguments)
Codec.encode_peer = encode_peer
"""


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    directory = tmp_path_factory.mktemp("released")
    if not export_release(directory):
        pytest.skip(f"commit {RELEASED} is not in the git history: git fetch --unshallow")
    return directory


@pytest.fixture
def old(source, tmp_path):
    old = Installation(tmp_path / "old", source)
    assert old.run("-c", "import coterie; print(coterie.__file__)").startswith(str(old.directory))
    return old


@pytest.fixture
def new(source, tmp_path):
    return Installation(tmp_path / "new", plugins=source)


class Nodes:
    """Node processes, each started from an installation of its own."""

    def __init__(self, directory, count):
        self.directory, self.processes = directory, {}
        ports = find_free(3 * count)
        addresses = [":".join(map(str, ports[n::count])) for n in range(count)]
        self.peers = ",".join(f"node{n}=127.0.0.1:{a}" for n, a in enumerate(addresses))
        self.endpoints = [f"tcp://127.0.0.1:{port}" for port in ports[:count]]

    def start(self, n, installation):
        if n in self.processes:
            self.processes[n].terminate()
            finish(self.processes[n])
        with open(self.directory / f"node{n}.log", "a") as log:
            self.processes[n] = installation.start(
                "-m", "coterie", "node", "--name", f"node{n}", "--peers", self.peers,
                "--data", self.directory / f"node{n}", "--http-port", 0,
                stdout=log, stderr=subprocess.STDOUT,
            )  # fmt: skip

    def check(self):
        for n, process in self.processes.items():
            assert process.poll() is None, (self.directory / f"node{n}.log").read_text()[-2000:]

    def close(self):
        for process in self.processes.values():
            process.kill()
            process.communicate()


@pytest.mark.parametrize(("client", "server"), [("old", "new"), ("new", "old")])
def test_client_and_plugins_work_across_versions(client, server, request, tmp_path):
    with contextlib.closing(Nodes(tmp_path, 1)) as nodes:
        nodes.start(0, request.getfixturevalue(server))
        for step in ("write", "check"):
            request.getfixturevalue(client).application(step, nodes.endpoints)


def digests(installation):
    """The state digests that the nodes of an installation sent, by (group, index)."""
    found = defaultdict(set)
    for line in (installation.directory / "digests").read_text().split("\n")[:-1]:
        group, index, digest = line.split()
        found[int(group), int(index)].add(digest)
    return found


def test_rolling_upgrade_under_load_fails_no_call_and_loses_no_write(old, source, tmp_path):
    upgrades = [Installation(tmp_path / f"new{n}", plugins=source) for n in range(3)]
    for installation in (old, *upgrades):
        installation.configure_raft(digest_operations=10, snapshot_operations=100)
        installation.customize(RECORD_DIGESTS)
        (installation.directory / "digests").touch()
    with contextlib.closing(Nodes(tmp_path, 3)) as nodes, contextlib.ExitStack() as stack:
        for n in (2, 1, 0):
            nodes.start(n, old)
        old.application("write", nodes.endpoints)
        loads = []
        for name, client in (("old", old), ("new", upgrades[0])):
            loads.append(client.start(PROGRAMS / "load.py", name, ",".join(nodes.endpoints)))
            stack.callback(loads[-1].kill)
        for n, new in enumerate(upgrades):
            other = old if n < 2 else upgrades[0]
            nodes.start(n, new)
            before = digests(other).keys()

            def compared(new=new, other=other, before=before):
                nodes.check()
                for load in loads:
                    assert load.poll() is None, load.stderr.read()
                fresh = (digests(new).keys() & digests(other).keys()) - before
                return len({group for group, _ in fresh}) == 13

            until(compared, f"digest comparisons with node{n}", 120)
        assert all(int(finish(load)) > 0 for load in loads)
        old.application("check", nodes.endpoints)
        nodes.check()
    released = digests(old)
    for new in upgrades:
        for position, found in digests(new).items():
            assert len(found | released[position]) == 1, position
