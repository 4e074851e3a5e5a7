"""The image's health check, against a real node."""

import os
import re
import runpy
import shutil
import socket
import subprocess
import time

import pytest

from coterie.nodes.start_progress import FILE, STALL_S, StartProgress

from support.ports import find_free
from support.processes import running, until
from support.releases import ROOT

SCRIPT = runpy.run_path(ROOT / "docker" / "healthcheck.py")
problems = SCRIPT["problems"]
CERTIFICATE = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=other -keyout key -out cert"
HTTPS = "--http-tls-cert cert --http-tls-key key"
CONTAINER = "127.0.0.2"


@pytest.mark.slow
@pytest.mark.parametrize("flags", ["", HTTPS, f"{HTTPS} --http-listen {CONTAINER}"])
def test_it_follows_the_node_and_adds_nothing_to_its_log(flags, tmp_path, monkeypatch):
    if shutil.which("openssl") is None:
        pytest.skip("openssl is not installed")
    subprocess.run(CERTIFICATE.split(), cwd=tmp_path, check=True, capture_output=True)
    *ports, http = map(str, find_free(4))
    monkeypatch.setenv("COTERIE_HTTP_PORT", http)
    monkeypatch.setattr(socket, "gethostname", lambda: CONTAINER)
    peers = ":".join(["node1=127.0.0.1", *ports])
    arguments = ["--peers", peers, "--log-level", "warning", *flags.split()]
    with running("node", *arguments, cwd=tmp_path, COTERIE_HTTP_PORT=http):
        until(lambda: problems() == [], "the check passes")
    assert "does not answer" in problems()[0]
    assert not [line for line in (tmp_path / "output").open() if "slow disk" not in line]


def test_it_gives_no_result_while_a_start_makes_progress(tmp_path, monkeypatch):
    monkeypatch.setenv("COTERIE_DATA", str(tmp_path))
    monkeypatch.setenv("COTERIE_HTTP_PORT", str(find_free(1)[0]))
    monkeypatch.setattr(socket, "gethostname", lambda: "127.0.0.1")
    StartProgress(tmp_path, time.monotonic).report("loading")
    ages_s = [STALL_S, STALL_S - 10, 0]

    def let_the_report_age(_):
        os.utime(tmp_path / FILE, (time.time() - ages_s.pop(),) * 2)

    monkeypatch.setattr(time, "sleep", let_the_report_age)
    assert "does not answer" in SCRIPT["check"]()[0] and not ages_s


def test_a_links_variable_is_no_port(monkeypatch):
    monkeypatch.setenv("COTERIE_HTTP_PORT", "tcp://127.0.0.9:80")
    assert f"COTERIE_HTTP_PORT={SCRIPT['http_port']()}" in (ROOT / "docker/Dockerfile").read_text()


def test_docker_and_kubernetes_allow_an_hour_for_a_start():
    assert re.search(r"(?m)^HEALTHCHECK .*--timeout=1h", (ROOT / "docker/Dockerfile").read_text())
    probe = (ROOT / "docker/kubernetes.yaml").read_text().split("startupProbe:")[1]
    period_s, failures = re.findall(r"(?:periodSeconds|failureThreshold): (\d+)", probe)[:2]
    assert int(period_s) * int(failures) >= 3_600
