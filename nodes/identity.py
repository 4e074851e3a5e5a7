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
from pathlib import Path
from typing import Any

import msgspec

from ..protocols.records import Identity
from .storage.disk import DiskFull, keep_file

FILE, BOOT = "node.json", "boot"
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
    path = directory / FILE
    if (directory / RESTORING).exists():
        raise UnreadableIdentity(
            f"{directory} is half made: restoring a backup was interrupted. Delete "
            f"{directory.parent} and restore it again"
        )
    try:
        content: Any = json.loads(path.read_text(encoding="utf-8"))
        kept = Identity(int(content["cluster"], 16), content["node"], int(content["incarnation"]))
    except FileNotFoundError:
        if any((directory / "log").glob("*.wal")):
            raise UnreadableIdentity(
                f"{directory} holds a log but no {FILE}: move the directory away and start again;"
                " the node then joins anew and is filled by the others"
            ) from None
        kept = Identity(0, node, draw_incarnation())
        keep(directory, kept)
    except (ValueError, KeyError, TypeError) as error:
        raise UnreadableIdentity(
            f"{path} is damaged ({error}): move the directory away and start again; the node then"
            " joins anew and is filled by the others"
        ) from error
    if kept.node != node:
        raise ForeignDirectory(
            f"{directory} belongs to node {kept.node!r}, not {node!r}; give each node its own"
        )
    return kept


def keep(directory: Path, identity: Identity) -> None:
    """Write `node.json`."""
    content = {
        "cluster": f"{identity.cluster:016x}",
        "node": identity.node,
        "incarnation": identity.incarnation,
    }
    keep_file(directory / FILE, json.dumps(content))


def renewed(directory: Path, identity: Identity) -> Identity:
    """Store a new incarnation, so that the node rejoins as a learner."""
    anew = msgspec.structs.replace(identity, incarnation=draw_incarnation())
    keep(directory, anew)
    return anew


def same_boot(directory: Path) -> bool:
    """True if the machine has not rebooted since `note_boot`, so unsynced writes survived."""
    noted, boot = directory / BOOT, _boot()
    return bool(boot) and noted.exists() and noted.read_text(encoding="ascii") == boot


def note_boot(directory: Path) -> None:
    """Record the machine's boot id, if it has one."""
    boot = _boot()
    if boot:
        (directory / BOOT).write_text(boot, encoding="ascii")


def forget_boot(directory: Path, error: Exception) -> None:
    """Stop trusting unsynced writes after a disk error, which the kernel reports only once. A full
    disk loses nothing."""
    if not isinstance(error, DiskFull):
        with contextlib.suppress(OSError):
            (directory / BOOT).unlink(missing_ok=True)


def _boot() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")
    except OSError:
        return ""  # not Linux


def set_aside(log: Path) -> None:
    """Rename a directory to `.aside` for inspection, replacing any earlier one."""
    aside = log.with_name(log.name + ".aside")
    shutil.rmtree(aside, ignore_errors=True)
    os.replace(log, aside)


def draw_incarnation() -> int:
    return secrets.randbits(62) + 1
