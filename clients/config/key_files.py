"""Key files: a CURVE secret key and the public keys that its holder trusts.

docs/security.md describes the format.
"""

from __future__ import annotations

import json
import os
import stat
import struct
import tempfile
from dataclasses import asdict
from functools import cached_property
from pathlib import Path
from typing import Any, TypeAlias

import zmq
from zmq.utils import z85

from ...bus.security.keys import KEY_LENGTH, KeyFileError, Keys, new_secret, public_key
from ...bus.zeromq.exhaustion import is_exhaustion
from . import parsing, toml_text
from .input_files import UnreadableFile, read_text

VERSION = 1
VARIABLE = "COTERIE_KEYS"

_LISTS = ("cluster", "admins", "endpoints")
_FIELDS = ("version", "name", "secret", "next_secret", "own_secret", *_LISTS)

KeyPath: TypeAlias = str | os.PathLike[str]


class KeyFile:
    """A key file that may be replaced while it is in use. Raises `KeyFileError`.

    With `may_appear`, a file that does not exist yet is read at the first use of `current`.
    """

    def __init__(self, path: KeyPath, *, may_appear: bool = False) -> None:
        try:
            self.path = parsing.path(path).absolute()
        except ValueError as error:
            raise KeyFileError(f"the path of the key file, {os.fspath(path)}, {error}") from None
        self._stamp = self._read_stamp()
        self.was_absent = may_appear and not self._stamp
        if not self.was_absent:
            self.current = load(self.path)
        self.owner = ""
        """In a node: the node for which the file was written."""
        self._node = ""
        self.failure = ""
        """Why `current` is not what the file holds now, if it is not."""

    @cached_property
    def current(self) -> Keys:
        return load(self.path)

    def __fspath__(self) -> str:
        return str(self.path)

    __str__ = __fspath__

    def __reduce__(self) -> tuple[type[KeyFile], tuple[Path]]:
        return KeyFile, (self.path,)  # a pickled client must not carry the secret

    def serve_as(self, node: str) -> None:
        """Call this once, in the node that listens with these keys."""
        self._node, self.owner = node, self.current.name if self.current.own_secret else node
        self.current = self.current.as_used_by(node)

    def endpoints(self) -> tuple[str, ...]:
        """The default endpoints, if any. They are checked only here, so that a mistake in them
        does not stop a node or a client that has its own."""
        try:
            return parsing.endpoints(self.current.endpoints) if self.current.endpoints else ()
        except ValueError as error:
            raise KeyFileError(f"the key file {self.path}: endpoints: {error}") from None

    def reload(self, *, serving: bool = True) -> None:
        """Read the file if it changed. An invalid change raises once and leaves `current` as is.

        A node that is `serving` must see each step of a rotation. A client reads the file only when
        it connects, and so may miss steps.
        """
        stamp = self._read_stamp()
        if stamp == self._stamp:
            return
        previous, self._stamp = self._stamp, stamp
        try:
            new = load(self.path)
            if serving:
                new = self._accepted(new)
        except KeyFileError as error:
            self.failure = str(error)
            if is_exhaustion(error):  # the file is not at fault, so read it again next time
                self._stamp = previous
            raise
        self.current, self.failure = new, ""

    def _accepted(self, new: Keys) -> Keys:
        old = self.current
        prepared = new.is_cluster_key(new.public) and old.is_cluster_key(new.public)
        if old.is_cluster_key(old.public) and not prepared:
            raise KeyFileError(
                f"{self.path} holds a key that the other nodes may not know; "
                "follow the steps of 'coterie keys rotate' in order"
            )
        if new.own_secret and self._node:
            if new.name != self.owner:
                raise KeyFileError(f"{self.path} is the key of {new.name}; copy {self.owner}'s")
            new = new.as_used_by(self._node)
        if old.own_secret and new.own_secret != old.own_secret:
            raise KeyFileError(
                f"{self.path} lacks the key that {old.name} runs with; put its own file back"
            )
        return new

    def _read_stamp(self) -> tuple[int, ...]:
        try:
            status = self.path.stat()
        except OSError:
            return ()
        return status.st_ino, status.st_ctime_ns, status.st_size


class KeysInUse(KeyFile):
    """For the clients within a node: the keys that it has accepted, whatever is in the file."""

    def __init__(self, node: KeyFile) -> None:
        self._file = node
        self.path = node.path
        self.was_absent = False
        self.current = node.current

    def reload(self, *, serving: bool = True) -> None:
        self.current = self._file.current


def find(path: KeyPath | None, *, may_appear: bool = False) -> KeyFile | None:
    """The given key file, or for None the one in COTERIE_KEYS. An empty path means no keys."""
    if isinstance(path, KeysInUse):
        return path
    if path is None:
        path = os.environ.get(VARIABLE, "").strip()
    if not isinstance(path, str | os.PathLike):
        raise TypeError(f"keys must be the path of a key file, not {type(path).__name__}")
    if "\n" in os.fspath(path).strip():
        raise KeyFileError("keys must be the path of a key file, not its content")
    return KeyFile(path, may_appear=may_appear) if path else None


def new_cluster() -> tuple[Keys, Keys]:
    """What the nodes of a new cluster share (see `Keys.for_node`), and its initial admin's keys."""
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
        table = toml_text.parse(text, _FIELDS)
        version = next((v for k, v in table.items() if k.lower() == "version"), None)
        if type(version) is not int or version == VERSION:
            return _convert(_known_fields(table))
    except ValueError as error:
        raise KeyFileError(
            f"{path} {error}. If it is not a key file, "
            "use one written by 'coterie init' or 'coterie user add'"
        ) from None
    raise KeyFileError(
        f"{path} has format version {version}, but this release reads version {VERSION}; "
        "upgrade coterie"
    )


def _known_fields(table: dict[str, Any]) -> dict[str, Any]:
    """Other fields are ignored, unless they misspell a missing one."""
    names = [toml_text.normalize_key(key) for key in table]
    missing = [name for name in _FIELDS if name not in names]
    for name in names:
        if name in _FIELDS and names.count(name) > 1:
            raise ValueError(f"sets {name} twice")
        if name not in _FIELDS and (meant := toml_text.closest_key(name, missing, cutoff=0.85)):
            raise ValueError(f"has the unknown field {name!r}; write {meant}")
    return {n: value for n, value in zip(names, table.values(), strict=True) if n in _FIELDS}


def _convert(fields: dict[str, Any]) -> Keys:
    if str(fields.pop("version", None)) != str(VERSION):
        raise ValueError(f"needs the line version = {VERSION}")
    for name, value in fields.items():
        if name in _LISTS and isinstance(value, str):
            value = parsing.items(value)
        texts = value if name in _LISTS and isinstance(value, list) else [value]
        if not all(isinstance(text, str) for text in texts):
            raise ValueError(f"has an invalid value of {name}; write text in quotes")
        texts = [text.strip() for text in texts if text.strip()]
        if name not in ("name", "endpoints") and not all(map(is_key, texts)):
            raise ValueError(f"has an invalid key in {name}; copy all {KEY_LENGTH} characters")
        if name in ("name", "endpoints") and any(map(parsing.has_placeholder, texts)):
            raise ValueError(f"has a placeholder in {name} that was not replaced")
        fields[name] = tuple(texts) if name in _LISTS else "".join(texts)
    for name in ("secret", "cluster"):
        if not fields.get(name):
            raise ValueError(f"has no key in the field {name}")
    return Keys(**{"name": "", **fields})


def is_key(text: str) -> bool:
    try:
        return len(text) == KEY_LENGTH and len(z85.decode(text)) == 32
    except (ValueError, KeyError, struct.error):
        return False


def save(path: KeyPath, keys: Keys, *, replace: bool = False) -> None:
    """Write a key file atomically and durably, with mode 0600. A replaced file keeps its owner and
    mode. Raises `KeyFileError`."""
    public = keys.own_public or keys.public
    lines = [f"# A secret coterie key. Its public key is {public}", f"version = {VERSION}"]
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
