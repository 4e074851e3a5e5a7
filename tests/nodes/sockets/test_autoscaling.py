"""Follows "An autoscaling group" in docs/deployment.md. Each machine is a folder and some ports."""

import contextlib
import multiprocessing
import pickle
import re
import shlex
import shutil
import subprocess
import threading
import tomllib
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
from coterie.nodes.admin.administration import Administration

from support.ports import free_base
from support.processes import clean_environment, command_line, running, until
from support.releases import ROOT

GUIDE = (ROOT / "docs/deployment.md").read_text().split("## An autoscaling group")[1]
PREPARE, BOOT = re.findall(r"```sh\n(.*?)```", GUIDE.split("\n## ")[0], re.S)
FUNCTIONS = f"""
coterie() {{ {shlex.join(command_line())} "$@"; }}
systemctl() {{ touch enabled; }}
"""
ZONES = "abc"


class Group(contextlib.ExitStack):
    def __init__(self, directory):
        super().__init__()
        self.directory, self.base, self.nodes = directory, free_base(6), {}

    def address(self, number):
        return f"127.0.0.1:{self.base + number - 1}"

    @property
    def addresses(self):
        return ",".join(map(self.address, self.nodes))

    def shell(self, script, cwd, **variables):
        env = clean_environment(no_proxy="*", **variables)
        process = self.enter_context(
            subprocess.Popen(["sh", "-ec", FUNCTIONS + script], cwd=cwd, env=env)
        )
        self.callback(process.kill)
        return process

    def start(self, number, folder):
        node = running("node", "--config", "coterie.toml", "--data", "data", cwd=folder)
        self.nodes[number] = self.enter_context(node)

    def create(self):
        peers = ",".join(f"node{n}={self.address(n)}" for n in (1, 2, 3))
        zones = ",".join(f"node{n}={zone}" for n, zone in enumerate(ZONES, 1))
        assert not self.shell(
            f"coterie init --peers {peers} --zones {zones}", self.directory
        ).wait()
        for number in 1, 2, 3:
            self.start(number, self.directory / f"cluster/node{number}")
        script = f"coterie member wait --keys cluster/admin.key --timeout 60\n{PREPARE}"
        assert not self.shell(script, self.directory).wait()

    def replace(self, dead):
        self.nodes.pop(dead).kill()
        number = dead + 3
        machine = self.directory / f"vm{number}"
        shutil.copytree(self.directory / "joining", machine / "joining")
        script = BOOT.replace("-g coterie ", "").replace("/etc/coterie", "etc")
        boot = self.shell(
            script.replace(":8001", f":{self.base + number + 999}"),
            machine,
            NAME=machine.name,
            ADDRESS=self.address(number),
            ZONE=ZONES[dead - 1],
            JOIN=self.addresses,
        )
        until((machine / "enabled").exists, "the script starts the service")
        self.start(number, machine / "etc")
        assert boot.wait(60) == 0
        assert not (machine / "joining").exists()


def keep_working(client, stop):
    jobs, pages, count = client.queue("jobs"), client.cache("pages"), 0
    while not stop.wait(0.05):
        jobs.put(b"%d" % count)
        pages.set(f"key{count}", b"%d" % count)
        count += 1
    return count


def works(client):
    assert client.cache("pages").get("key0") == b"0"
    assert not client.lock("held").acquire(blocking=False)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_all_machines_are_replaced_and_every_client_follows(tmp_path):
    with Group(tmp_path) as group:
        group.create()
        keys = tmp_path / "cluster/admin.key"
        client = group.enter_context(coterie.Client(group.addresses, keys=keys))
        idle = group.enter_context(coterie.Client(group.addresses, keys=keys))
        idle.cache("pages").get("key0")
        stop = threading.Event()
        with client.lock("held") as grant, ThreadPoolExecutor(1) as pool:
            load = pool.submit(keep_working, client, stop)
            try:
                for dead in 1, 2, 3:
                    group.replace(dead)
            finally:
                stop.set()
            count = load.result()
            for parent in client, idle:
                child = multiprocessing.get_context("fork").Process(target=works, args=[parent])
                child.start()
                child.join()
                assert child.exitcode == 0
            with pickle.loads(pickle.dumps(client)) as copy:  # noqa: S301
                works(copy)
            idle.close()
            with idle:
                works(idle)
            assert not grant.lost
        assert client.queue("jobs").stats()["ready"] == count
        written = {f"key{n}": b"%d" % n for n in range(count)}
        assert client.cache("pages").get_many(list(written)) == written

        live = {f"tcp://{group.address(number)}" for number in group.nodes}
        until(lambda: set(client._driver.last_seen().endpoints) == live, "the dead are forgotten")
        with Administration(sorted(live), keys=keys) as cluster:
            assert len(cluster.members()) == 6
        files = [*tmp_path.glob("vm*/etc/node.key"), *tmp_path.glob("cluster/*/node.key")]
        assert len({tomllib.loads(file.read_text())["own_secret"] for file in files}) == 6
        assert "own_secret" not in (tmp_path / "joining/node.key").read_text()
