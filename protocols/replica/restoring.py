"""Rebuilds a replica from a snapshot, with work proportional to each piece received."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import msgspec

from .body_files import BackupPiece
from .migrations import UnsupportedVersion
from .replica import Replica
from .snapshot import BODIES, KEYS, WINDOWS, DamagedSnapshot, Header, Reader

OnBodies = Callable[[BackupPiece], None]


@contextmanager
def _as_damage() -> Iterator[None]:
    """Turn any exception into `DamagedSnapshot`."""
    try:
        yield
    except (DamagedSnapshot, UnsupportedVersion, MemoryError):
        raise
    except Exception as error:
        raise DamagedSnapshot(f"its contents cannot be loaded: {error!r}") from error


class Restoring:
    """Loads a snapshot into an empty replica, which must not be used before `finish`.

    `on_bodies` gets the body files in a backup. Without it, they count as damage.
    """

    def __init__(self, replica: Replica, on_bodies: OnBodies | None = None) -> None:
        assert replica.applied == 0, "a replica that has applied something is not fresh"
        self.replica = replica
        self._reader = Reader(replica.group)
        self._on_bodies = on_bodies

    def feed(self, data: bytes) -> None:
        """Take the next piece of the stream. Raises `DamagedSnapshot`."""
        replica, pieces = self.replica, []
        with _as_damage():
            chunks = list(self._reader.feed(data))
            if not replica.versions and self._reader.header is not None:
                replica.configure(self._reader.header.configuration)
            for section, chunk in chunks:
                if section == WINDOWS:
                    replica.codec.decode_windows(chunk, replica.windows)
                elif section == KEYS:
                    replica.keyed.restore(chunk)
                elif section == BODIES and self._on_bodies is not None:
                    pieces.append(msgspec.msgpack.decode(chunk, type=BackupPiece))
                elif not replica.hosting.restore(section, chunk):
                    replica.machines[section].restore(chunk)
        if self._on_bodies is not None:
            for piece in pieces:  # outside the block, because a disk error is not damage
                self._on_bodies(piece)

    def finish(self) -> Header:
        """Move the replica to the snapshot's position. Raises `DamagedSnapshot`."""
        header, replica = self._reader.header, self.replica
        if header is None or not self._reader.complete:
            raise DamagedSnapshot("its end is missing")
        with _as_damage():
            for machine in replica.machines.values():
                machine.restored()
        replica.header, replica.applied, replica.term = header, header.index, header.term
        replica.moment.number, replica.moment.time_us = header.number, header.time_us
        replica.digest_at = header.digest_at
        if header.clock_mark is not None:
            replica.set_clock_mark(header.clock_mark)
        replica.hosting.restored(header)
        return header


def restore(replica: Replica, pieces: Iterable[bytes], on_bodies: OnBodies | None = None) -> Header:
    """Bring a fresh replica to the state of a snapshot at once. Raises `DamagedSnapshot`."""
    restoring = Restoring(replica, on_bodies)
    for piece in pieces:
        restoring.feed(piece)
    header = restoring.finish()
    replica.hosting.load()
    return header
