"""Drives docker/docker-compose.yml and its containers."""

import json
import os
import shutil
import subprocess
import time
from pathlib import Path

from support.releases import ROOT

SOURCE = os.environ.get("COMPOSE_TESTS_SOURCE", ROOT)
NODES = ("node1", "node2", "node3")
SERVICES = (*NODES, "redis")
IMAGE = "coterie:latest"
BUILD_S = 600
HEALTH_S = 90


def run(*arguments, check=True):
    """Run a command in the source tree. The output includes its standard error."""
    done = subprocess.run(
        arguments,
        cwd=SOURCE,
        env=os.environ | {"COMPOSE_PROJECT_NAME": "coterie-test"},  # not the user's volumes
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=BUILD_S,
    )
    assert not check or done.returncode == 0, done.stdout
    return done


def docker(*arguments):
    return run("docker", *arguments).stdout


def docker_succeeds(*arguments):
    return bool(shutil.which("docker")) and run("docker", *arguments, check=False).returncode == 0


def compose_commands():
    """Docker's plugin and every docker-compose on the PATH."""
    programs = (shutil.which("docker-compose", path=folder) for folder in os.get_exec_path())
    distinct = {Path(program).resolve(): (program,) for program in programs if program}
    plugin = [("docker", "compose")] if docker_succeeds("compose", "version") else []
    return [*plugin, *distinct.values()]


def container(service):
    return f"distributed-sync-{service}"


def inspect(service):
    return json.loads(docker("inspect", container(service)))[0]


def address(service):
    return inspect(service)["NetworkSettings"]["Networks"]["coterie"]["IPAddress"]


def wait_for_health(status="healthy", services=SERVICES):
    """Follows the engine's events, because a process for each poll would slow the nodes."""
    query = ("inspect", "-f", "{{.State.Health.Status}}", *map(container, services))
    now = int(time.time())
    period = (f"--since={now}", f"--until={now + HEALTH_S}")
    command = ("docker", "events", "--filter=event=health_status", *period)
    with subprocess.Popen(command, stdout=subprocess.PIPE) as events:
        try:
            while set(states := docker(*query).split()) != {status}:
                assert events.stdout.readline(), f"{services} are {states} after {HEALTH_S} s"
        finally:
            events.kill()


class Compose:
    """Runs `up -d` on entry. On exit it prints the logs and removes containers and volumes."""

    def __init__(self, command):
        self._command = (*command, "-f", "docker/docker-compose.yml")

    def __call__(self, *arguments):
        return run(*self._command, *arguments).stdout

    def __enter__(self):
        try:
            self("up", "-d")
        except BaseException:
            self("down", "-v")
            raise
        return self

    def __exit__(self, *_):
        try:
            print(self("logs", "--no-color", "--tail", "100"))
        finally:
            self("down", "-v", "--timeout", "1")
