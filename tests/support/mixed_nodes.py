"""A cluster whose nodes may run different releases."""

import shutil
import subprocess

from coterie.nodes.admin.administration import Administration
from coterie.nodes.admin.status import collect
from coterie.protocols.versions import CLUSTER_VERSION

from support.http_client import http_request
from support.ports import find_free
from support.processes import until
from support.releases import finish


class Nodes:
    """Node processes, each started from an installation of its own."""

    def __init__(self, directory, count):
        self.directory, self.processes = directory, {}
        ports = find_free(3 * count)
        addresses = [":".join(map(str, ports[n::count])) for n in range(count)]
        self.peers = ",".join(f"node{n}=127.0.0.1:{a}" for n, a in enumerate(addresses))
        self.endpoints = [f"tcp://127.0.0.1:{port}" for port in ports[:count]]
        self.http_ports = find_free(count)
        self.keys = ""
        """The admin's key file, if the cluster has keys."""

    def create_keys(self, installation):
        """Write the directory `cluster`, whose key files the nodes then use."""
        out = self.directory / "cluster"
        installation.run("-m", "coterie", "init", "--peers", self.peers, "--out", out)
        self.keys = out / "admin.key"

    def start(self, n, installation):
        if n in self.processes:
            self.stop(n)
        keys = ("--keys", self.keys.parent / f"node{n}" / "node.key") if self.keys else ()
        with open(self.directory / f"node{n}.log", "a") as log:
            self.processes[n] = installation.start(
                "-m", "coterie", "node", "--name", f"node{n}", "--peers", self.peers,
                "--data", self.directory / f"node{n}", "--http-port", self.http_ports[n], *keys,
                stdout=log, stderr=subprocess.STDOUT,
            )  # fmt: skip

    def stop(self, n):
        process = self.processes.pop(n)
        process.terminate()
        finish(process)

    def kill(self, n):
        process = self.processes.pop(n)
        process.kill()
        process.communicate()

    def problems(self, n):
        """The codes of the reasons that `/health` gives, or "silent" if it does not respond."""
        self.check()
        try:
            reply = http_request(f"http://127.0.0.1:{self.http_ports[n]}", "GET", "/health")
        except ConnectionError:
            return ["silent"]
        return [] if reply.status == 200 else [reason["code"] for reason in reply.json["reasons"]]

    def are_healthy(self):
        return not any(map(self.problems, self.processes))

    def cluster_versions(self):
        reports = [report for _, _, report in collect(self.endpoints, self.keys).nodes]
        return {report and report.raft.cluster_version for report in reports}

    def finish_upgrade(self):
        with Administration(self.endpoints, wait_s=60, keys=self.keys) as cluster:
            assert cluster.finish_upgrade()[1] == CLUSTER_VERSION
        until(lambda: self.cluster_versions() == {CLUSTER_VERSION}, "the new version")

    def refusal(self, n, installation):
        """Start a node that must refuse to run, and return its last log line."""
        self.start(n, installation)
        self.processes[n].communicate(timeout=60)
        assert self.processes.pop(n).returncode == 76
        lines = (self.directory / f"node{n}.log").read_text().splitlines()
        return [line for line in lines if "exit_code" in line][-1]

    def wipe(self, n):
        self.kill(n)
        shutil.rmtree(self.directory / f"node{n}")

    def replicated(self):
        """Whether all nodes are voters with the same committed log in every group."""
        self.check()
        with Administration(self.endpoints, keys=self.keys) as cluster:
            reports = [report["raft"]["groups"] for report in cluster.described().values()]
        ends = [{number: g["last_index"] for number, g in groups.items()} for groups in reports]
        return [len(end) for end in ends if end == ends[0]] == [13] * len(self.endpoints) and all(
            g["commit"] == g["last_index"] > 1
            and all(m["voter"] and m["incarnation"] for m in g["members"])
            for groups in reports
            for g in groups.values()
        )

    def check(self):
        for n, process in self.processes.items():
            assert process.poll() is None, (self.directory / f"node{n}.log").read_text()[-2000:]

    def close(self):
        for process in self.processes.values():
            process.kill()
            process.communicate()
