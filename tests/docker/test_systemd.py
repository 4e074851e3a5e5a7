"""The manual's steps for a host, under a real systemd in a container. `.ci/docker` runs this.

The cluster has one node, and its host is also the operator's machine.
"""

import os
import re
import subprocess
import uuid
import zipfile
from pathlib import Path

import pytest

from support.compose import BUILD_S, SOURCE, docker, docker_succeeds
from support.processes import until
from support.releases import ROOT

pytestmark = pytest.mark.slow

IMAGE = "coterie-host:bookworm"
START_S = 300
MASKED = "systemd-sysctl systemd-binfmt systemd-modules-load systemd-udevd systemd-udev-trigger"
BOOT = f"""
until test -e /run/checked; do sleep 0.1; done
systemctl mask {MASKED} getty.target
mount -t cgroup2 none /sys/fs/cgroup
exec /lib/systemd/systemd
"""
OPERATOR = """
PATH=/opt/coterie/bin:$PATH
cd /srv
ssh() { shift; (cd; sh -c "$*"); }
scp() { cp "$1" ~; }
"""


def blocks(page, heading):
    """The shell scripts under a heading of the manual, for one node in place of three."""
    section = re.split(r"\n#+ ", (ROOT / "docs" / page).read_text().split(f"# {heading}\n")[1])[0]
    section = re.sub(r",node2=host2:7001,node3=host3:7001| node2 node3|(?<=in 1) 2 3", "", section)
    return re.findall(r"```sh\n(.*?)```", section, re.S)


class Host:
    def __init__(self, name):
        self.name = name

    def __call__(self, script, check=True):
        command = ["docker", "exec", self.name, "sh", "-ec", OPERATOR + script]
        done = subprocess.run(command, capture_output=True, text=True, timeout=BUILD_S)
        assert not check or done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def show(self, name, unit="coterie"):
        return self(f"systemctl show --value -p {name} {unit}").strip()

    def journal(self, options=""):
        return self(f"journalctl -t coterie -o cat {options}")

    def wait(self):
        self(f"coterie member wait --keys cluster/admin.key --timeout {START_S}")

    def metric(self, name):
        text = self(
            "curl -fsS --cacert cluster/ca.crt --oauth2-bearer $(cat cluster/prometheus.token) "
            "https://host1:8001/metrics?format=prometheus"
        )
        return float(re.search(rf"^{name}{{.*}} (.*)", text, re.M)[1])


@pytest.fixture(scope="module")
def machine():
    if not os.environ.get("COMPOSE_TESTS_REQUIRED"):
        pytest.skip("needs a Docker engine and an image with systemd: run .ci/full docker")
    name = f"coterie-systemd-{uuid.uuid4().hex[:8]}"
    try:
        docker(
            *("run", "--detach", "--name", name, "--env=container=docker"),
            *("--network=none", "--hostname=host1", "--add-host=host1:127.0.0.1"),
            *("--cgroupns=private", "--cap-add=SYS_ADMIN", "--tmpfs=/run"),
            *(IMAGE, "sh", "-ec", BOOT),
        )
        # systemd takes over the cgroup that it starts in, so that must be the container's own.
        identifier, pid = docker("inspect", "-f", "{{.Id}} {{.State.Pid}}", name).split()
        assert re.search(f"(?m)^0::.*{identifier}", Path(f"/proc/{pid}/cgroup").read_text())
        host = Host(name)
        host("touch /run/checked")
        until(
            lambda: host("systemctl is-active multi-user.target", False) == "active\n", "boot", 120
        )
        yield host
    finally:
        if docker_succeeds("inspect", name):
            print(docker("logs", name), Host(name)("journalctl -n 100", check=False))
            docker("rm", "--force", name)


@pytest.fixture(scope="module")
def host(machine):
    docker("cp", f"{SOURCE}/docker", f"{machine.name}:/srv")
    machine(
        r"printf '[global]\nno-index = yes\nfind-links = /srv/docker/wheelhouse\n' > /etc/pip.conf;"
        "mkdir dist; mv docker/wheelhouse/coterie-*.whl dist"
    )
    (init,) = blocks("deployment.md", "Create the keys and settings")
    (add_users,) = blocks("deployment.md", "Add users")
    (steps,) = blocks("deployment.md", "systemd")
    install, start = steps.split("\n", 1)
    machine(f"{install}\n{init}{start}")
    machine.wait()
    machine(add_users)
    return machine


def test_the_node_is_confined_serves_https_and_logs_with_levels(host):
    until(lambda: host.metric("coterie_healthy"), "the node is healthy")
    assert host(f"stat -c %U /proc/{host.show('MainPID')}/fd") == "coterie\n"
    total_bytes = 1024 * int(host("grep MemTotal /proc/meminfo").split()[1])
    assert 0 < int(host.show("MemoryMax")) < total_bytes
    host("coterie queue put forbidden body --keys web.key", check=False)
    until(lambda: "msg=denied" in host.journal("-p warning..warning"), "a warning")
    assert re.search("(?m)^time=.* msg=healthy", host.journal("-p info..info"))
    assert host.journal("-p err") == ""


def test_a_killed_node_is_restarted_and_one_with_invalid_settings_is_not(host):
    host("coterie queue put jobs kept --keys web.key")
    host(f"kill -9 {host.show('MainPID')}")
    until(lambda: host.show("NRestarts") == "1", "a restart")
    host("systemctl stop coterie; echo 'typo = 1' >> /etc/coterie/coterie.toml")
    host("systemctl start coterie")
    until(lambda: host.show("ActiveState") == "failed", "systemd gives up", START_S)
    assert (host.show("ExecMainStatus"), host.show("NRestarts")) == ("64", "0")
    until(lambda: "typo" in host.journal("-p err"), "the journal has the cause")
    host("sed -i /typo/d /etc/coterie/coterie.toml; systemctl start coterie")
    host.wait()
    assert host("coterie queue get jobs --keys web.key") == "kept"


def test_the_timer_saves_a_backup_without_an_admin(host):
    assert host.metric("coterie_placement_backup_timestamp_seconds") == 0
    (steps,) = blocks("deployment.md", "Scheduled backups")
    host(steps)
    assert "is intact" in host("coterie snapshot verify /var/lib/coterie-backups/*.backup")
    assert host.metric("coterie_placement_backup_timestamp_seconds") > 0
    assert host.show("SubState", "coterie-backup.timer") == "waiting"
    assert host.show("Triggers", "coterie-backup.timer") == "coterie-backup.service"


def test_the_runbook_installs_another_build_of_the_same_version(host, tmp_path):
    def build():
        return re.search(r'"build": "(\w+)"', host("coterie status --json --keys web.key"))[1]

    (wheel,) = Path(SOURCE, "docker", "wheelhouse").glob("coterie-*.whl")
    with zipfile.ZipFile(wheel) as old, zipfile.ZipFile(tmp_path / wheel.name, "w") as new:
        for name in old.namelist():
            new.writestr(name, old.read(name) + b"\n" * (name == "coterie/nodes/__init__.py"))
    docker("cp", tmp_path / wheel.name, f"{host.name}:/srv/dist")
    host("cp dist/*.whl ~/coterie-0.3.0.dev0-py3-none-any.whl")
    setup, upgrade = blocks("runbook.md", "Setup")[0], blocks("runbook.md", "Upgrade")[0]
    before, pid = build(), host.show("MainPID")
    host(f"{setup}WHEEL=docker/wheelhouse/README.md\n{upgrade}", check=False)
    assert host.show("MainPID") == pid
    host(setup + upgrade)
    assert build() != before
    assert host.show("UnitFileState") == "enabled"
