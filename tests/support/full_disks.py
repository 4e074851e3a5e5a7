"""A small disk that another program fills, and the backlogs of a cluster that has one."""

import contextlib
import errno
import shutil
import subprocess

import pytest

from support.processes import until

MIB = 1 << 20
WAIT_S = 120
SETTINGS = {"COTERIE_QUEUE_MEMORY_BYTES": "4MiB", "COTERIE_SEGMENT_BYTES": "1MiB"}

# The fixtures hold these messages, so their names, counts and bodies must not change.
BACKLOG = "backlog"
KEPT = tuple(f"kept{n}" for n in range(6))
LATE = tuple(f"late{n}" for n in range(6))
"""Short queues, which get their messages while the disk is full."""
COUNTS = {BACKLOG: 600} | dict.fromkeys(KEPT, 60) | dict.fromkeys(LATE, 3)
CONSUMED = slice(0, 250)
"""What was acknowledged of the backlog in the fixture `full_disk`."""


class SmallDisk:
    """A tmpfs for one node's data directory, mounted within a `with` block."""

    def __init__(self, path):
        self.path = path
        self._filler = path / "other"

    def __enter__(self):
        self.path.mkdir(parents=True)
        if subprocess.run(
            ["mount", "-t", "tmpfs", "-o", "size=200m", "tmpfs", self.path]
        ).returncode:
            pytest.skip("needs root, to mount a tmpfs")
        return self

    def __exit__(self, *error):
        subprocess.run(["umount", "-l", self.path], check=True)

    def free(self):
        return shutil.disk_usage(self.path).free

    def fill(self, size=None):
        """Take `size` bytes, or all that are free."""
        self._filler.mkdir(exist_ok=True)
        size = self.free() if size is None else size
        with open(self._filler / "data", "ab", buffering=0) as file:
            try:
                for offset in range(0, size, MIB):
                    file.write(bytes(min(MIB, size - offset)))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise

    def keep_full(self, nodes, n):
        """Whether node `n` reports a full disk. It may free old files and resume, so if it does
        not, take that space too. What it releases once it is full is left to it."""
        free = self.free()
        problems = nodes.problems(n)
        if "disk_full" not in problems and "silent" not in problems:
            self.fill(free)
        return "disk_full" in problems

    def remove_filler(self):
        shutil.rmtree(self._filler)


def bodies(name):
    return [f"<{name} {n}>".encode().ljust(10_000, b".") for n in range(COUNTS[name])]


def body_files(directory):
    return {path.name for path in directory.glob("bodies/*.bodies")}


def put_backlogs(client, data):
    """Fill the long queues, and wait until all three nodes in `data` have them in body files."""
    names = (*KEPT, BACKLOG)
    for name in names:
        messages = bodies(name)
        for start in range(0, len(messages), 20):
            client.queue(name).put_many(messages[start : start + 20])

    def is_on_disk(node):
        with contextlib.suppress(FileNotFoundError):
            stored = b"".join(path.read_bytes() for path in node.glob("bodies/*.bodies"))
            return all(f"<{name} {COUNTS[name] // 2}>".encode() in stored for name in names)
        return False

    until(lambda: all(is_on_disk(data / f"node{n}") for n in range(3)), "body files", WAIT_S)


def put_late(client):
    for name in LATE:
        client.queue(name).put_many(bodies(name))


def consume(client, name, part=slice(None)):
    """Receive and acknowledge this part of a queue, which must come next, whole and in order."""
    queue, expected = client.queue(name), bodies(name)[part]
    while expected:
        messages = queue.get_many(min(50, len(expected)), timeout=WAIT_S)
        assert [message.body for message in messages] == expected[: len(messages)], name
        queue.ack_many(messages)
        del expected[: len(messages)]


def assert_empty(client, name):
    stats = client.queue(name).stats()
    assert not any(stats[state] for state in ("ready", "leased", "delayed", "dead")), stats
