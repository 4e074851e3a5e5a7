"""Follows docs/deployment.md on private network namespaces.

The scenario runs as a script, because it replaces its process's network and /etc/hosts.
"""

import contextlib
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import coterie
from coterie.bench.verification.chaos import namespaces
from coterie.bench.verification.chaos.network import Network

from support.processes import clean_environment, command_line, until
from support.releases import ROOT

SECRET, CANARY = b"a-known-message-body", b"sent-in-plain-text"
ALL_PROTOCOLS = socket.htons(3)  # ETH_P_ALL


@pytest.mark.slow
def test_the_guide_works_and_a_killed_leader_returns_at_another_address(tmp_path):
    if why := namespaces.missing():
        pytest.skip(why)
    env = clean_environment()
    env["PYTHONPATH"] = f"{ROOT / 'tests'}:{env.get('PYTHONPATH', '')}"
    command = [sys.executable, "-P", __file__]
    with subprocess.Popen(command, cwd=tmp_path, env=env, process_group=0) as scenario:
        try:
            assert scenario.wait(180) == 0
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(scenario.pid, signal.SIGKILL)


def shell(script, cwd="."):
    function = f'coterie() {{ {shlex.join(command_line())} "$@"; }}\n'
    subprocess.run(["sh", "-ec", function + script], cwd=cwd, check=True)


class Site:
    """Machines with host names, and a capture of each one's packets."""

    def __init__(self):
        namespaces.own_mounts()
        Path("hosts").touch()
        subprocess.run(["mount", "--bind", "hosts", "/etc/hosts"], check=True)
        self.network = Network(clean_environment())
        namespaces.enter(self.network.add("application").namespace)
        self.machines, self.nodes, self.captures = {}, {}, []

    def start(self, name, script):
        """Run a node on a new machine, which takes over the node's host name."""
        machine = self.network.add(f"machine{len(self.captures)}")
        self.machines[name.replace("node", "host")] = machine
        Path("hosts").write_text("".join(f"{m.address} {h}\n" for h, m in self.machines.items()))
        *checks, node = script.replace("node1", name).splitlines()
        self.captures.append(packets := bytearray())

        def record(tap):
            while True:
                packets.extend(tap.recv(1 << 16))

        def boot():
            tap = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, ALL_PROTOCOLS)
            threading.Thread(target=record, args=[tap], daemon=True).start()
            shell("\n".join(checks), name)
            return subprocess.Popen(command_line(*shlex.split(node)[1:]), cwd=name)

        self.nodes[name] = namespaces.inside(machine.namespace, boot)

    def kill(self, name):
        self.nodes[name].kill()
        self.nodes[name].wait()

    def canary_is_captured(self):
        with socket.socket(type=socket.SOCK_DGRAM) as plain:
            for machine in self.network.hosts.values():
                plain.sendto(CANARY, (machine.address, 9))
        return all(CANARY in packets for packets in self.captures)


def work(writer, reader, step):
    body = SECRET * 10 + step
    lock = f"orders/{SECRET.decode()}"
    with writer.lock(lock) as grant:
        assert not reader.lock(lock).acquire(blocking=False)
        writer.queue("jobs").put(body)
        message = reader.queue("jobs").get(timeout=30)
        assert message.body == body
        message.ack()
    near = reader.cache("pages", near=10)
    for value in body + b"old", body + b"new":
        writer.cache("pages").set("key", value)
        assert near.get("key") == near.get("key") == value
    return grant.token


def follow_the_guide():
    guide = (ROOT / "docs/deployment.md").read_text().split("## Scheduled backups")[0]
    init, _systemd, start, add_user, connect = re.findall(r"```\w+\n(.*?)```", guide, re.S)
    site = Site()
    shell(init)
    for name in "node1", "node2", "node3":
        shutil.move(f"cluster/{name}", f"{name}/cluster/{name}")
        site.start(name, start)
    shell(add_user)
    assert Path("cluster/prometheus.token").stat().st_mode & 0o077 == 0
    exec(connect, scope := {"coterie": coterie})  # noqa: S102
    with scope["client"] as writer, coterie.Client(keys="web.key") as reader:
        tokens = [work(writer, reader, b"before")]
        writer.queue("jobs-kept").put(SECRET)
        leader = writer.status()["leader"]
        site.kill(leader)
        tokens.append(work(writer, reader, b"without the leader"))
        site.start(leader, start)
        shell("coterie member wait --keys cluster/admin.key")
        site.kill(min(site.nodes.keys() - {leader}))  # every quorum now needs the moved node
        tokens.append(work(writer, reader, b"moved"))
        assert reader.queue("jobs-kept").get(timeout=30).body == SECRET
    assert tokens == sorted(set(tokens))
    with coterie.Client("host1:7001,host2:7001") as client, pytest.raises(coterie.PermissionDenied):
        client.lock("a").acquire()
    until(site.canary_is_captured, "proof that the capture works")
    for packets in site.captures:
        assert packets.count(b"\x07MESSAGE") > 50 and SECRET not in packets


if __name__ == "__main__":
    follow_the_guide()
