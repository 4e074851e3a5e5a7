"""Key files: a CURVE secret key and the public keys that its holder trusts.

All nodes hold the same *cluster key*. Clients know its public half and have a key of their own.
Keys are 40 characters of Z85. docs/security.md describes the file format.
"""

from __future__ import annotations

import functools
import json
import os
import stat
import struct
import tempfile
import tomllib
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TypeAlias

import msgspec
import zmq
from zmq.utils import z85

from . import parsing
from .input_files import UnreadableFile, read_text

VERSION = 1
KEY_LENGTH = 40
VARIABLE = "COTERIE_KEYS"

KeyPath: TypeAlias = str | os.PathLike[str]


class KeyFileError(ValueError):
    """A key file cannot be used. The text never quotes its content."""


@dataclass(frozen=True)
class Keys:
    """The content of a key file."""

    name: str
    secret: str = field(repr=False)
    cluster: tuple[str, ...]
    """The cluster's public key. During a rotation there are two, the likelier one first."""
    admins: tuple[str, ...] = ()
    """In a node's file, the public keys that have the admin role without being users."""
    next_secret: str = field(default="", repr=False)
    """Replaces `secret` in the second step of a rotation."""
    endpoints: tuple[str, ...] = ()
    """Where a client connects if it is given no endpoints."""

    @functools.cached_property
    def public(self) -> str:
        return public_key(self.secret)

    def is_node(self, public: str) -> bool:
        return public in self.cluster

    def issue(self, name: str) -> Keys:
        """A new client key for the same cluster, which does not know it yet."""
        return Keys(name, new_secret(), self.cluster, endpoints=self.endpoints)


class KeyFile:
    """A key file that may be replaced while it is in use. Raises `KeyFileError`."""

    def __init__(self, path: KeyPath) -> None:
        self.path = parsing.path(path).absolute()
        self._stamp = self._read_stamp()
        self.current = load(self.path)

    def __fspath__(self) -> str:
        return str(self.path)

    __str__ = __fspath__

    def __reduce__(self) -> tuple[type[KeyFile], tuple[Path]]:
        return KeyFile, (self.path,)  # a pickled client must not carry the secret

    def reload(self) -> None:
        """Read the file if it changed. An invalid change raises once and leaves `current` as is."""
        stamp = self._read_stamp()
        if stamp == self._stamp:
            return
        self._stamp = stamp
        old, new = self.current, load(self.path)
        if old.is_node(old.public) and not (new.is_node(new.public) and old.is_node(new.public)):
            raise KeyFileError(
                f"{self.path} holds a key that the other nodes may not know; "
                "follow the steps of 'coterie keys rotate' in order"
            )
        self.current = new

    def _read_stamp(self) -> tuple[int, ...]:
        try:
            status = self.path.stat()
        except OSError:
            return ()
        return status.st_ino, status.st_ctime_ns, status.st_size


def find(path: KeyPath | None) -> KeyFile | None:
    """The given key file, or for None the one in COTERIE_KEYS. An empty path means no keys."""
    if path is None:
        path = os.environ.get(VARIABLE, "").strip()
    if not isinstance(path, str | os.PathLike):
        raise TypeError(f"keys must be the path of a key file, not {type(path).__name__}")
    if "\n" in os.fspath(path).strip():
        raise KeyFileError("keys must be the path of a key file, not its content")
    return KeyFile(path) if path else None


def new_secret() -> str:
    return str(zmq.curve_keypair()[1].decode())


def public_key(secret: str) -> str:
    return str(zmq.curve_public(secret.encode()).decode())


def new_cluster() -> tuple[Keys, Keys]:
    """The keys of a new cluster's nodes and of its initial admin."""
    secret = new_secret()
    admin = Keys("admin", new_secret(), (public_key(secret),))
    return Keys("node", secret, admin.cluster, (admin.public,)), admin


def load(path: KeyPath) -> Keys:
    """Read a key file. Raises `KeyFileError`."""
    if not zmq.has("curve"):
        raise KeyFileError("this libzmq was built without CURVE; install pyzmq from a wheel")
    try:
        mode = stat.S_IMODE(os.stat(path).st_mode)
        text = read_text(Path(path))
    except UnreadableFile as error:
        raise KeyFileError(f"the key file {path} {error}") from None
    except OSError as error:
        raise KeyFileError(f"cannot read the key file {path}: {error.strerror}") from None
    keys = _parse(text, path)
    # The group may read: Kubernetes mounts a Secret that way for a non-root user.
    if mode & (stat.S_IROTH | stat.S_IWOTH | stat.S_IWGRP):
        raise KeyFileError(
            f"other users have access to the key file (mode {mode:04o}); run: chmod 600 {path}"
        )
    return keys


def _parse(text: str, path: KeyPath) -> Keys:
    try:
        fields = tomllib.loads(text)
        if (version := msgspec.convert(fields["version"], int)) == VERSION:
            keys = msgspec.convert(fields, Keys)
            for key in (keys.secret, keys.next_secret or keys.secret, *keys.cluster, *keys.admins):
                if len(key) != KEY_LENGTH or len(z85.decode(key)) != 32 or not keys.cluster:
                    raise ValueError
            return keys
    except (ValueError, KeyError, RecursionError, struct.error, msgspec.ValidationError):
        raise KeyFileError(
            f"{path} is damaged or is not a key file; "
            "use one written by 'coterie init' or 'coterie user add'"
        ) from None
    raise KeyFileError(
        f"{path} has format version {version}, but this release reads version {VERSION}; "
        "upgrade coterie"
    )


def save(path: KeyPath, keys: Keys, *, replace: bool = False) -> None:
    """Write a key file atomically and durably, with mode 0600. A replaced file keeps its owner and
    mode. Raises `KeyFileError`."""
    lines = [f"# A secret coterie key. Its public key is {keys.public}", f"version = {VERSION}"]
    lines += [f"{k} = {json.dumps(v, ensure_ascii=False)}" for k, v in asdict(keys).items() if v]
    target = Path(path).resolve() if replace else Path(path)
    try:
        descriptor, temporary = tempfile.mkstemp(dir=target.parent, prefix=".coterie-")
        try:
            with open(descriptor, "w", encoding="utf-8") as file:
                if replace:
                    old = target.stat()
                    os.fchown(descriptor, old.st_uid, old.st_gid)
                    os.fchmod(descriptor, stat.S_IMODE(old.st_mode))
                print(*lines, sep="\n", file=file, flush=True)
                os.fsync(descriptor)
            (os.replace if replace else os.link)(temporary, target)
        finally:
            Path(temporary).unlink(missing_ok=True)
        descriptor = os.open(target.parent, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise KeyFileError(f"cannot write the key file {path}: {error.strerror}") from None
