"""A cluster with keys grew from node1, which returns without its data while the others pause."""

import contextlib
import shutil
import signal

import pytest

from support.ports import find_free
from support.processes import coterie, running, until

pytestmark = pytest.mark.slow


class Grown:
    def __init__(self, directory, stack):
        self.directory, self._stack = directory, stack
        self.data = directory / "cluster/node1/data"
        where = {f"node{n}": ":".join(["127.0.0.1", *map(str, find_free(3))]) for n in (1, 2, 3)}
        self.peers = ",".join(f"{name}={address}" for name, address in where.items())
        self.alone = self.peers.split(",")[0]
        coterie("init", "--peers", self.alone, cwd=directory).check_returncode()
        self.first, self.others = self.start_first("--partitions", 1), []
        self.run("member", "wait")
        join = where.pop("node1").rsplit(":", 2)[0]
        for name, address in where.items():
            key = self.run("keys", "add", name, "cluster").strip()
            self.run("member", "add", name, address, f"--public-key={key}")
            flags = "--join", join, "--bind", address, "--keys", f"cluster/{name}/node.key"
            self.others.append(self._start("--name", name, *flags))
        self.run("member", "wait")

    def _start(self, *flags):
        node = running("node", "--http-port", 0, *flags, cwd=self.directory)
        return self._stack.enter_context(node)

    def start_first(self, *flags):
        return self._start("--config", "cluster/node1", *flags)

    def run(self, *words, code=0):
        done = coterie(*words, cwd=self.directory, COTERIE_KEYS="cluster/admin.key")
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout

    def signal_others(self, number):
        for node in self.others:
            node.send_signal(number)

    def lose_first_disk(self):
        self.signal_others(signal.SIGSTOP)
        self.first.kill()
        self.first.wait()
        shutil.rmtree(self.data)

    def log(self):
        return (self.directory / "output").read_text()


@pytest.fixture
def grown(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Grown(tmp_path, stack)


def test_the_settings_from_init_create_a_cluster_only_once(grown):
    status = grown.run("status")
    assert "node1 may not come back" in status and f"--peers {grown.peers}" in status
    grown.lose_first_disk()
    first = grown.start_first()
    until(lambda: "it reaches no cluster" in grown.log(), "the warning")
    assert "recover" not in grown.run("status", code=1)
    first.kill()
    first.wait()
    grown.signal_others(signal.SIGCONT)
    grown.start_first("--peers", grown.peers)
    grown.run("member", "wait")
    assert "warning" not in grown.run("status")


def test_a_second_cluster_stops_and_stays_stopped(grown):
    grown.lose_first_disk()
    first = grown.start_first("--bootstrap-file", "")
    grown.run("member", "wait")
    grown.run("queue", "put", "jobs", "stray")
    grown.signal_others(signal.SIGCONT)
    assert until(first.poll, "its exit") == 76 and "move the data directory away" in grown.log()
    grown.signal_others(signal.SIGSTOP)
    assert until(grown.start_first().poll, "its refusal") == 76
    (grown.data / "second-cluster").unlink()
    grown.start_first()
    grown.run("member", "wait")
    assert "stray" in grown.run("queue", "peek", "jobs")


def test_stale_nodes_do_not_stop_a_restored_node(grown):
    grown.run("snapshot", "save", "backup")
    grown.lose_first_disk()
    grown.run("snapshot", "restore", "backup", "--data", "new", "--peers", grown.alone)
    first = grown.start_first("--data", "new/node1")
    grown.run("member", "wait")
    before = len(grown.log())
    grown.signal_others(signal.SIGCONT)
    until(lambda: "refused by a peer" in grown.log()[before:], "the refusal of all their keys")
    grown.run("member", "wait")
    assert first.poll() is None
