"""Validates the unit, the Compose file and the ignore lists, and runs Compose's settings."""

import contextlib
import fnmatch
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

import coterie
from coterie.__main__ import cli
from coterie.nodes.server.bootstrap_files import delete_request

from support import private_dns
from support.http_client import http_request
from support.ports import free_base
from support.processes import coterie as command
from support.processes import running, until
from support.redis_server import NEEDED, redis_server

DOCKER = Path(__file__).resolve().parents[2] / "docker"
SERVICES = yaml.safe_load((DOCKER / "docker-compose.yml").read_text())["services"]


class Containers(contextlib.ExitStack):
    """Node processes with a private resolver. Each start gets a new loopback address."""

    def __init__(self, directory):
        super().__init__()
        self.directory, self.dns = directory, directory / "dns"
        self.path = private_dns.install(self.dns)
        self.base, self.processes, self.starts = free_base(), {}, 0

    def environment(self, given):
        """The given variables, with free ports."""

        def moved(port):
            return str(int(port[0]) - 7001 + self.base)

        found = {key: re.sub(r"\b[78]00\d\b", moved, value) for key, value in given.items()}
        data = self.directory / given["COTERIE_NAME"]
        return {**found, "COTERIE_DATA": str(data), "PYTHONPATH": self.path}

    def start(self, given, address=None):
        name, self.starts = given["COTERIE_NAME"], self.starts + 1
        address = address or f"127.0.1.{self.starts}"
        (self.dns / name).write_text(address)
        flags = ("--bind", address, "--http-listen", "127.0.0.1")
        node = running("node", *flags, cwd=self.directory, **self.environment(given))
        self.processes[name] = self.enter_context(node)

    def stop(self, *names):
        names = names or list(self.processes)
        for name in names:
            self.processes[name].terminate()
        for name in names:
            assert self.processes.pop(name).wait(60) == 0
            (self.dns / name).unlink()

    def http(self, index, method, path, body=None):
        return http_request(f"http://127.0.0.1:{self.base + 1000 + index}", method, path, body)

    def wait(self, path="/health", indexes=range(3)):
        def succeeds():
            with contextlib.suppress(OSError):
                return all(self.http(index, "GET", path).status == 200 for index in indexes)

        until(succeeds, f"{path}; see {self.directory}/output")


@pytest.fixture
def containers(tmp_path):
    if sys.platform != "linux":
        pytest.skip("needs all of 127.0.0.0/8")
    with Containers(tmp_path) as found:
        yield found


def validate(tool, *arguments):
    if shutil.which(tool) is None:
        pytest.skip(f"{tool} is not installed")
    done = subprocess.run([tool, *arguments], capture_output=True, text=True, cwd=DOCKER)
    assert done.returncode == 0, done.stderr
    return done


def test_compose_is_valid_and_publishes_the_pub_ports():
    validate("docker-compose", "config")
    for n in "123":
        assert f"127.0.0.1:720{n}:720{n}" in SERVICES[f"node{n}"]["ports"]


def test_the_systemd_unit_is_valid(tmp_path):
    # An unknown key is only a warning.
    units = "./coterie.service", "./coterie-backup.service", "./coterie-backup.timer"
    assert "coterie" not in validate("systemd-analyze", "verify", *units).stderr
    CliRunner().invoke(cli, ["init", "--peers", "a=host:7001", "--out", str(tmp_path)])
    flags = re.search("ExecStart=.* node (.*)", (DOCKER / "coterie.service").read_text())[1]
    flags = flags.replace("/etc/coterie", str(tmp_path / "a"))
    assert CliRunner().invoke(cli, f"config check {flags}").exit_code == 0


def test_under_systemd_the_bootstrap_file_is_used_up_without_a_write_to_etc(tmp_path):
    CliRunner().invoke(cli, ["init", "--peers", "a=host:7001", "--out", str(tmp_path)])
    request, data = tmp_path / "a/bootstrap.once", tmp_path / "data"
    data.mkdir()
    unit = (DOCKER / "coterie.service").read_text().replace("\\\n", " ")
    unit = unit.replace("/etc/coterie", str(request.parent)).replace("/var/lib/coterie", str(data))
    prepare = shlex.split(re.search(r"ExecStartPre=\+(.*)", unit)[1])
    for _ in range(2):  # the first start may fail
        subprocess.run(prepare, check=True)
        assert request.exists()
    delete_request(request)
    subprocess.run(prepare, check=True)
    assert request.is_symlink() and not request.exists()


@pytest.mark.parametrize("folder", ["", "docker/", "nodes/cli/"])
def test_git_and_docker_ignore_keys_and_data(folder, tmp_path):
    secrets = ["cluster/node1/coterie.toml", "web.key", "new-data/node1/node.json", "old.backup"]
    secrets = [folder + name for name in secrets]
    shutil.copy(DOCKER.parent / ".gitignore", tmp_path)
    validate("git", "init", "--quiet", tmp_path)
    ignored = validate("git", "-C", tmp_path, "check-ignore", *secrets, "nodes/local/cluster.py")
    assert ignored.stdout.split() == secrets
    patterns = (DOCKER.parent / ".dockerignore").read_text().splitlines()
    anywhere = [pattern.removeprefix("**/") for pattern in patterns if pattern.startswith("**/")]
    for secret in secrets:
        assert any(fnmatch.filter(secret.split("/"), pattern) for pattern in anywhere)


def service(number, redis_url, **changes):
    found = {**SERVICES[f"node{number}"]["environment"], **changes}
    assert found.pop("COTERIE_STORE") == "${COTERIE_STORE:-}"
    return {key: value.replace("redis://redis:6379/0", redis_url) for key, value in found.items()}


@pytest.mark.slow
def test_compose_keeps_volumes_with_fixed_addresses_and_the_embedded_store(containers, tmp_path):
    no_redis = f"unix://{tmp_path}/none"
    peers = ",".join(f"node{n}=127.0.0.1:700{n}" for n in "123")
    for n in "123":
        containers.start(service(n, "", COTERIE_PEERS=peers), "127.0.0.1")
    containers.wait()
    containers.http(0, "PUT", "/cache/c/k", b"kept")
    containers.stop()
    for n in "123":
        containers.start(service(n, no_redis))
    containers.wait()
    containers.stop("node3")
    shutil.rmtree(tmp_path / "node3")
    containers.start(service(3, no_redis))
    containers.wait()
    assert containers.http(2, "GET", "/cache/c/k").body == b"kept"


@pytest.mark.slow
def test_a_removed_compose_node_stays_removed_when_docker_restarts_it(containers, tmp_path):
    def member(*arguments):
        done = command("member", *arguments, cwd=tmp_path, **containers.environment(settings(1)))
        assert done.returncode == 0, done.stderr
        return done.stdout

    def settings(number):
        return service(number, "embedded")

    for n in "123":
        containers.start(settings(n), "127.0.0.1")
    containers.wait()
    (tmp_path / "output").write_text("")
    member("remove", "node3", "--wait")
    assert containers.processes["node3"].wait(60) == 76
    containers.start(settings(3), "127.0.0.1")
    assert containers.processes["node3"].wait(60) == 76
    shutil.rmtree(tmp_path / "node3")
    containers.start(settings(3), "127.0.0.1")
    until(lambda: "member add node3" in (tmp_path / "output").read_text(), "it names the next step")
    containers.wait("/live", [2])
    assert b"coterie member add node3" in containers.http(2, "GET", "/health").body
    assert "node3" not in member("ls")


@pytest.mark.slow
@NEEDED
def test_a_new_compose_cluster_uses_redis(containers):
    with redis_server() as server:
        for first in (True, False):
            for n in "123":
                containers.start(service(n, server.url), "127.0.0.1")
            containers.wait()
            with coterie.Client(f"localhost:{containers.base}") as client:
                assert client.cache("c").add("k", b"v") == first
                published = {f"tcp://localhost:{containers.base + 200 + n}" for n in range(3)}
                assert set(client._driver.core.nodes.publishers) == published
            containers.stop()
        assert server.client.dbsize()


@pytest.mark.slow
def test_the_store_is_also_read_from_a_snapshot(containers, cluster, tmp_path):
    peers = f"node1=127.0.0.1:{containers.base}"
    for step in (
        f"save {tmp_path}/backup --endpoints {cluster.endpoints[0]}",
        f"restore {tmp_path}/backup --data {tmp_path}/restored --peers {peers}",
    ):
        assert CliRunner().invoke(cli, f"snapshot {step}").exit_code == 0
    (tmp_path / "restored/node1").rename(tmp_path / "node1")
    containers.start(service(1, f"unix://{tmp_path}/none", COTERIE_PEERS=peers), "127.0.0.1")
    containers.wait(indexes=[0])
    assert containers.http(0, "PUT", "/cache/restored/k", b"v").status == 201


def test_kubernetes_never_puts_two_nodes_on_one_machine():
    objects = yaml.safe_load_all((DOCKER / "kubernetes.yaml").read_text())
    [pod] = [one["spec"]["template"] for one in objects if one["kind"] == "StatefulSet"]
    rules = pod["spec"]["affinity"]["podAntiAffinity"]
    [term] = rules["requiredDuringSchedulingIgnoredDuringExecution"]
    assert term["topologyKey"] == "kubernetes.io/hostname"
    assert term["labelSelector"]["matchLabels"] == pod["metadata"]["labels"]
