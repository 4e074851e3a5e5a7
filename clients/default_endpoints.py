"""The endpoints of a client that is given none.

The default is one address. If a running `coterie up` of the same user has a node there, its other
nodes are added, so that the client also starts while that node is down. Neighbouring ports are
never guessed, because another cluster may use them.

`coterie up` lists its nodes in a file that it keeps locked. A file without a lock is stale.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
from collections.abc import Iterator, Sequence

DEFAULT_ENDPOINT = "tcp://127.0.0.1:7001"
FILE_BYTES_MAX = 4_096

VARIABLE = "COTERIE_ENDPOINTS"
_MISSPELT = re.compile(r"COTERIE_END_?POINTS?", re.IGNORECASE)


def default_endpoints() -> str:
    """Return a comma-separated list that starts with `DEFAULT_ENDPOINT`.

    Raises ValueError if a misspelt variable names the cluster that was meant.
    """
    for variable, value in os.environ.items():
        if value and _MISSPELT.fullmatch(variable) and VARIABLE not in os.environ:
            raise ValueError(f"the variable {variable} has no effect; did you mean {VARIABLE}?")
    announced = _read_announced()
    if DEFAULT_ENDPOINT not in announced:
        return DEFAULT_ENDPOINT
    return ",".join(dict.fromkeys([DEFAULT_ENDPOINT, *announced]))


@contextlib.contextmanager
def announcing(endpoints: Sequence[str]) -> Iterator[None]:
    """Make these endpoints the default for a while, if they include `DEFAULT_ENDPOINT`."""
    with contextlib.ExitStack() as stack:
        if DEFAULT_ENDPOINT in endpoints:
            # The cluster works without the file, so a full or read-only directory is no error.
            with contextlib.suppress(OSError):
                _announce(endpoints, stack)
        yield


def _announce(endpoints: Sequence[str], stack: contextlib.ExitStack) -> None:
    path = _path()
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    stack.callback(os.close, descriptor)
    stack.callback(_remove, path, descriptor)
    os.write(descriptor, " ".join(endpoints).encode())
    fcntl.flock(descriptor, fcntl.LOCK_EX)


def _remove(path: str, descriptor: int) -> None:
    """Remove the file, unless a later `coterie up` has replaced it."""
    with contextlib.suppress(OSError):
        if os.path.samestat(os.stat(path), os.fstat(descriptor)):
            os.unlink(path)


def _read_announced() -> list[str]:
    try:
        descriptor = os.open(_path(), os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        return []
    try:
        # Anybody can create a file in the temporary directory.
        if os.fstat(descriptor).st_uid != os.geteuid() or not _is_locked(descriptor):
            return []
        return os.read(descriptor, FILE_BYTES_MAX).decode().split()
    except (OSError, ValueError):
        return []
    finally:
        os.close(descriptor)


def _is_locked(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    return False


def _path() -> str:
    # Not `tempfile.gettempdir`, which writes a file to test the directory.
    directory = os.environ.get("TMPDIR") or "/tmp"
    return os.path.join(directory, f"coterie-up-{os.geteuid()}")
