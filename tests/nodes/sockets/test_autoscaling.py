"""Follows docs/autoscaling.md. Each machine is a folder and some ports."""

import contextlib
import multiprocessing
import pickle
import re
import shlex
import shutil
import subprocess
import sys
import threading
import tomllib
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
from coterie.nodes.admin.administration import Administration

from support.ports import free_base
from support.processes import clean_environment, command_line, running, until
from support.releases import ROOT

GUIDE = (ROOT / "docs/autoscaling.md").read_text()
PREPARE, BOOT = re.findall(r"```sh\n(.*?)```", GUIDE, re.S)
FUNCTIONS = f"""
coterie() {{ {shlex.join(command_line())} "$@"; }}
systemctl() {{ touch enabled; }}
"""
ZONES = "abc"


class Group(contextlib.ExitStack):
    def __init__(self, directory, host="127.0.0.1"):
        super().__init__()
        self.directory = directory
        self.base = free_base(7)
        self.host = host
        self.nodes = {}

    def address(self, number):
        return f"{self.host}:{self.base + number - 1}"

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

    def start(self, number, folder, *flags):
        node = running("node", "--config", "coterie.toml", "--data", "data", *flags, cwd=folder)
        self.nodes[number] = self.enter_context(node)

    def create(self, count=3, *flags):
        numbers = range(1, count + 1)
        peers = ",".join(f"node{n}={self.address(n)}" for n in numbers)
        zones = ",".join(f"node{n}={ZONES[(n - 1) % 3]}" for n in numbers)
        assert not self.shell(
            f"coterie init --peers {peers} --zones {zones}", self.directory
        ).wait()
        for number in numbers:
            self.start(number, self.directory / f"cluster/node{number}", *flags)
        script = f"coterie member wait --keys cluster/admin.key --timeout 60\n{PREPARE}"
        assert not self.shell(script, self.directory).wait()

    def boot(self, name, number, zone, script=BOOT):
        """Run the script on a new machine that has this number's address."""
        machine = self.directory / name
        shutil.copytree(self.directory / "joining", machine / "joining")
        script = script.replace("-g coterie ", "").replace("/etc/coterie", "etc")
        return self.shell(
            script.replace(":8001", f":{self.base + number + 999}"),
            machine,
            NAME=name,
            ADDRESS=self.address(number),
            ZONE=zone,
            JOIN=self.addresses,
        )

    def replace(self, dead, number):
        self.nodes.pop(dead).kill()
        machine = self.directory / f"vm{number}"
        boot = self.boot(machine.name, number, ZONES[(dead - 1) % 3])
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
                    group.replace(dead, dead + 3)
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


CERTIFY = """openssl req -x509 -newkey rsa:2048 -nodes -days 1 -subj /CN=group \\
    -addext subjectAltName=DNS:group -keyout joining/tls.key -out joining/tls.crt"""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(sys.platform != "linux", reason="needs all of 127.0.0.0/8")
def test_with_https_the_script_ends_whether_or_not_its_machine_joins(tmp_path):
    impatient = re.sub(r"(?m)^retry \d+ ", "retry 2 ", BOOT)
    # With a certificate, a node listens on its own address and not on 127.0.0.1.
    with Group(tmp_path, host="127.0.0.2") as group:
        group.create(5, "--repair-after", "8")
        assert not group.shell(CERTIFY, tmp_path).wait()
        keys = tmp_path / "cluster/admin.key"
        endpoints = [f"tcp://{group.address(number)}" for number in (3, 4, 5)]

        def unreplaced():
            with Administration(endpoints, keys=keys) as cluster:
                return cluster.described()["node3"]["placement"]["unreplaced"]

        assert group.boot("refused", 3, "c", impatient).wait(60) == 1  # node3 has that address
        assert not (tmp_path / "refused/enabled").exists()

        group.nodes.pop(1).kill()
        assert group.boot("stillborn", 7, "a", impatient).wait(60) == 1
        assert (tmp_path / "stillborn/enabled").exists()
        wait = f"coterie member wait --keys {keys} --endpoints {group.addresses} --timeout 60"
        assert not group.shell(f"{wait} --allow-dead", tmp_path).wait()
        assert unreplaced() == ["node1"]

        group.replace(2, 6)
        assert "http_tls_cert" in (tmp_path / "vm6/etc/coterie.toml").read_text()
        assert not group.shell(f"{wait} vm6", tmp_path).wait()
        assert unreplaced() == ["node1"]
