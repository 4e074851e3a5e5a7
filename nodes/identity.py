"""`node.json`: which node and incarnation a data directory belongs to, and of which cluster.

The law: an incarnation is drawn once, when the directory is made, and never again used by another
directory; so whoever lost its disk is a different member and never votes twice. The file is
replaced atomically and is on disk before the call returns.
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
"""In a directory that is being made from a backup."""


class ForeignDirectory(Exception):
    """The data directory belongs to another node."""


class UnreadableIdentity(Exception):
    """node.json is damaged; the text says what to do."""


def load(directory: Path, node: str) -> Identity:
    """The identity kept in `directory`; a new one (no cluster yet) is drawn and kept if it is new.

    Raises `ForeignDirectory` if the directory was made for another node, `UnreadableIdentity` if
    the file is damaged, the directory holds a log but no identity, or is half restored.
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
    """The same node with a new incarnation: it comes back as a learner (unclean stop, relaxed)."""
    anew = msgspec.structs.replace(identity, incarnation=draw_incarnation())
    keep(directory, anew)
    return anew


def same_boot(directory: Path) -> bool:
    """True if the machine was not restarted since `note_boot`: then a process that died lost
    nothing it had written, synced or not."""
    noted, boot = directory / BOOT, _boot()
    return bool(boot) and noted.exists() and noted.read_text(encoding="ascii") == boot


def note_boot(directory: Path) -> None:
    """Remember since when the machine runs; where nobody can tell, nothing is noted."""
    boot = _boot()
    if boot:
        (directory / BOOT).write_text(boot, encoding="ascii")


def forget_boot(directory: Path, error: Exception) -> None:
    """The disk has failed: what was written and not synced may be lost, though the machine runs on.
    The kernel tells that once, and to whoever starts next no more. (Where only space is lacking,
    nothing is lost.)"""
    if not isinstance(error, DiskFull):
        with contextlib.suppress(OSError):
            (directory / BOOT).unlink(missing_ok=True)


def _boot() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii")
    except OSError:
        return ""  # not Linux


def set_aside(log: Path) -> None:
    """Move a log out of the way; one such is kept beside it, for the operator."""
    aside = log.with_name(log.name + ".aside")
    shutil.rmtree(aside, ignore_errors=True)
    os.replace(log, aside)


def draw_incarnation() -> int:
    """A new one, for a new directory."""
    return secrets.randbits(62) + 1
