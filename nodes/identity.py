"""`node.json`: the node, incarnation and cluster that a data directory belongs to.

Each new directory gets a random incarnation. A node that lost its disk is thus a new member and
cannot vote twice. The file is replaced atomically and durably.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import time
from pathlib import Path
from typing import Any

import msgspec

from ..protocols.errors import Code
from ..protocols.records import Identity
from ..protocols.versions import OLDEST
from .files import replace_file, version_mismatch
from .system import monotonic_s, tool_output

VERSION = 1
"""Of `node.json` and the layout of its directory. A file without a version has version 1."""

DRIFT_S = 1.0
"""Without a boot id, a larger step of the wall clock counts as a reboot."""

FILE, BOOT = "node.json", "boot"
CHECKED_FOR = "checked_for_cluster_version"
"""The key that says that the directory is at this cluster version, or may rise to it."""

ASIDE = ".aside"
RESTORING = "restoring"
"""Marks a directory whose restore has not finished."""


class ForeignDirectory(Exception):
    """The data directory belongs to another node."""


class UnreadableIdentity(Exception):
    """node.json is damaged; the text says what to do."""


def load(directory: Path, node: str) -> Identity:
    """Read the identity in `directory`, creating one if the directory is new.

    Raises `ForeignDirectory` if it belongs to another node, and `UnreadableIdentity` if the file is
    damaged or missing beside a log, or a restore was interrupted.
    """
    if (directory / RESTORING).exists():
        raise UnreadableIdentity(
            f"{directory} is half made: restoring a backup was interrupted. Delete "
            f"{directory.parent} and restore it again"
        )
    try:
        stored = read(directory)
    except FileNotFoundError:
        if any((directory / "log").glob("*.wal")):
            raise UnreadableIdentity(
                f"{directory} holds a log but no {FILE}: move the directory away and start again;"
                " the node then rejoins and copies the data from its peers"
            ) from None
        stored = Identity(0, node, draw_incarnation())
        save(directory, stored)
    if stored.node != node:
        raise ForeignDirectory(
            f"{directory} belongs to node {stored.node!r}, not {node!r}; give each node its own"
        )
    return stored


def read(directory: Path) -> Identity:
    """Read `node.json`. Raises `UnreadableIdentity`, OSError."""
    path = directory / FILE
    try:
        content: Any = json.loads(path.read_text(encoding="utf-8"))
        if "version" in content and content["version"] != VERSION:
            raise UnreadableIdentity(version_mismatch(path, content["version"], VERSION))
        return Identity(int(content["cluster"], 16), content["node"], int(content["incarnation"]))
    except (ValueError, KeyError, TypeError) as error:
        raise UnreadableIdentity(
            f"{path} is damaged ({error}): move the directory away and start again; the node then"
            " rejoins and copies the data from its peers"
        ) from error


def is_checked(directory: Path) -> bool:
    """Whether the directory may run at `OLDEST`. Call it after `read` has accepted the file."""
    content = json.loads((directory / FILE).read_text(encoding="utf-8"))
    return bool(content.get(CHECKED_FOR) == OLDEST)


def save(directory: Path, identity: Identity) -> None:
    """Write `node.json`."""
    content = {
        "version": VERSION,
        "cluster": f"{identity.cluster:016x}",
        "node": identity.node,
        "incarnation": identity.incarnation,
        CHECKED_FOR: OLDEST,
    }
    replace_file(directory / FILE, json.dumps(content))


def renewed(directory: Path, identity: Identity) -> Identity:
    """Store a new incarnation, so that the node rejoins as a learner."""
    updated = msgspec.structs.replace(identity, incarnation=draw_incarnation())
    save(directory, updated)
    return updated


def same_boot(directory: Path) -> bool:
    """True if the machine has not rebooted since `note_boot`, so unsynced writes survived."""
    try:
        noted = (directory / BOOT).read_text(encoding="ascii")
        if boot := _boot():
            return noted == boot
        wall_s, uptime_s = map(float, noted.split())
    except (FileNotFoundError, ValueError):
        return False
    # A reboot resets the uptime, which then lags behind the wall clock.
    elapsed_s = monotonic_s() - uptime_s
    return elapsed_s >= 0 and abs(time.time() - wall_s - elapsed_s) < min(DRIFT_S, uptime_s)


def note_boot(directory: Path) -> None:
    """Record the machine's boot id or, if it has none, the time and the uptime."""
    (directory / BOOT).write_text(_boot() or f"{time.time()} {monotonic_s()}", encoding="ascii")


def forget_boot(directory: Path, error: Exception) -> None:
    """Stop trusting unsynced writes after a disk error, which the kernel reports only once. A full
    disk loses nothing."""
    if getattr(error, "code", None) is not Code.DISK_FULL:
        with contextlib.suppress(OSError):
            (directory / BOOT).unlink(missing_ok=True)


def _boot() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")
    except OSError:
        return tool_output("/usr/sbin/sysctl", "-n", "kern.bootsessionuuid")  # macOS


def set_aside(log: Path) -> None:
    """Rename a directory to `.aside` for inspection, replacing any earlier one."""
    aside = log.with_name(log.name + ASIDE)
    shutil.rmtree(aside, ignore_errors=True)
    os.replace(log, aside)


def draw_incarnation() -> int:
    return secrets.randbits(62) + 1
