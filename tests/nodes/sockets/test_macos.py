"""Simulates macOS by removing the calls it lacks and faking its own."""

import errno
import fcntl
import os
import sys
from unittest.mock import Mock

import pytest

from coterie.nodes import files, identity, ports, system

from support.clusters import new_cluster

SITE = """
import os, time
del os.waitid, os.fdatasync, os.posix_fallocate, os.posix_fadvise, time.CLOCK_BOOTTIME
import coterie.nodes.identity
coterie.nodes.identity._boot = lambda: ""
"""

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="removes Linux's calls")


@pytest.mark.slow
def test_a_relaxed_node_survives_pause_and_kill(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "waitid")
    (tmp_path / "sitecustomize.py").write_text(SITE)
    env = {"COTERIE_DURABILITY": "relaxed", "PYTHONPATH": str(tmp_path)}
    with new_cluster(1, env=env) as cluster:
        with cluster.client() as client:
            client.event("ready", durable=True).set()
        for action in (cluster.pause, cluster.pause, cluster.resume, cluster.kill, cluster.restart):
            action(0)
        with cluster.client(timeout=30) as client:
            assert client.event("ready").is_set()


@pytest.mark.parametrize("sync", [files.sync_file, files.sync_data])
def test_flushing_falls_back_only_if_full_sync_is_unsupported(sync, monkeypatch):
    full = Mock(side_effect=[0, OSError(errno.EIO, "broken"), OSError(errno.ENOTSUP, "")])
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full)
    monkeypatch.setattr(os, "fsync", Mock())
    sync(9)
    full.assert_called_once_with(9, 51)
    with pytest.raises(OSError, match="broken"):
        sync(9)
    os.fsync.assert_not_called()
    sync(9)
    os.fsync.assert_called_once_with(9)


@pytest.mark.parametrize(("uptime", "same"), [(600.0, True), (5.0, False), (490.0, False)])
def test_a_reboot_is_detected_without_a_boot_id(tmp_path, monkeypatch, uptime, same):
    monkeypatch.setattr(identity, "_boot", str)
    monkeypatch.setattr(identity, "time", Mock(time=Mock(side_effect=[1000.0, 1500.0])))
    monkeypatch.setattr(identity, "monotonic_s", Mock(side_effect=[100.0, uptime]))
    identity.note_boot(tmp_path)
    assert identity.same_boot(tmp_path) is same


def test_tools_replace_proc(tmp_path, monkeypatch):
    outputs = {"kern.bootsessionuuid": "A-B", "lsof": "42", "command=": "nginx"}

    def tool(*command):
        return next(outputs[word] for word in command if word in outputs)

    assert system.tool_output("echo", "a") == "a" and not system.tool_output(str(tmp_path / "no"))
    for module in (identity, ports):
        monkeypatch.setattr(module, "tool_output", tool)
    for module in (identity, ports):
        monkeypatch.setattr(module, "Path", lambda _: tmp_path / "missing")
    assert identity._boot() == "A-B" and ports.holder(1) == (42, "nginx")


@pytest.mark.parametrize(("platform", "size"), [("linux", 2048), ("darwin", 2)])
def test_peak_memory_is_in_bytes(monkeypatch, platform, size):
    monkeypatch.setattr(system, "sys", Mock(platform=platform))
    monkeypatch.setattr(system.resource, "getrusage", lambda _: Mock(ru_maxrss=2))
    assert system.peak_resident_bytes() == size


@pytest.mark.parametrize("glibc", [True, False])
def test_the_heap_is_tuned_only_with_glibc(monkeypatch, glibc):
    libc = Mock(spec=["mallopt", "malloc_trim"] if glibc else [])
    monkeypatch.setattr(system, "_LIBC", libc)
    monkeypatch.setattr(system, "_IS_GLIBC", glibc)
    system.use_one_heap()
    system.release_free_memory()
    assert len(libc.method_calls) == (2 if glibc else 0)
