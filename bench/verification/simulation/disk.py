"""A simulated disk with a page cache and injectable faults.

After a power loss the disk holds everything whose `sync`, `create`, `rename` or `remove` had
returned, plus any subset of the sectors written since. After a process kill it holds everything
written, but a later power loss can still drop what was not synced.

Real disk calls block. Here they return at once and stay pending until `settle`; a crash before that
draws how many of them completed.

On request the disk fails a call, fills up, loses or misdirects a write, or corrupts its contents.
`damaged` then says how, and the reader must detect it. A lost write takes effect only after a later
sync, because no reader could detect the loss of the very last write.
"""

from __future__ import annotations

import errno
import random
from typing import Any, Literal, TypeAlias

from .volume import Volume

SECTOR = 512

RESERVE_BYTES = 16 * 1024
"""Space that `release_reserve` frees on a full disk."""

Step: TypeAlias = tuple[Any, ...]
Fate: TypeAlias = Literal["", "lost", "misdirected"]
Call: TypeAlias = Literal["create", "write", "sync", "read"]


class File:
    """`cache` is what the process reads, `stored` survives a power loss, and `dirty` lists the
    sectors that the next sync stores."""

    __slots__ = ("cache", "dirty", "stored")

    def __init__(self, size: int) -> None:
        self.cache = bytearray(size)
        self.stored = bytearray(size)
        self.dirty: dict[int, None] = {}

    def store(self, sector: int) -> None:
        start = sector * SECTOR
        self.stored[start : start + SECTOR] = self.cache[start : start + SECTOR]

    def sync(self) -> None:
        self.stored.extend(bytes(len(self.cache) - len(self.stored)))
        for sector in self.dirty:
            self.store(sector)
        self.dirty.clear()

    def differs(self, sector: int) -> bool:
        start = sector * SECTOR
        return self.stored[start : start + SECTOR] != self.cache[start : start + SECTOR]


class SimulatedDisk:
    """Implements `Disk`. `incarnation` and `cluster` stand for node.json, which is atomic."""

    def __init__(self, source: random.Random, incarnation: int) -> None:
        self.incarnation = incarnation
        self.cluster = 0
        self.damaged = ""
        self.ever_damaged = False
        """Stays set, because a node does not read its body files when it starts."""
        self.room: int | None = None
        """Free bytes while a fault limits this directory, otherwise None."""
        self.volume: Volume | None = None
        """None has no limit."""
        self._reserve = RESERVE_BYTES
        self._random = source
        self._files: dict[str, File] = {}
        self._calls: list[Step] = []
        self._failing: dict[Call, str] = {}
        self._fate: Fate = ""
        self._pending_loss: list[tuple[File, int]] = []
        self._lost: list[tuple[File, int]] = []

    # The `Disk` interface

    def create(self, name: str, size: int) -> None:
        self._may_fail("create")
        if name in self._files:
            raise FileExistsError(name)
        self._take_room(size)
        file = self._files[name] = File(size)
        self._calls.append(("create", file, name))

    def write(self, name: str, offset: int, data: bytes) -> None:
        file = self._files[name]
        end = offset + len(data)
        assert end <= len(file.cache), (name, offset, len(data), len(file.cache))
        if "write" in self._failing:
            sectors = self._random.randint(0, (end - 1) // SECTOR - offset // SECTOR)
            written = (offset // SECTOR + sectors) * SECTOR - offset
            self._put(file, offset, data[: max(0, written)])
            self._may_fail("write")
        self._put(file, offset, data)

    def _put(self, file: File, offset: int, data: bytes) -> None:
        fate, self._fate = self._fate, ""
        end = offset + len(data)
        self._calls.append(("write", file, offset, bytes(file.cache[offset:end]), data, fate))
        file.cache[offset:end] = data

    def append(self, name: str, data: bytes) -> None:
        self._may_fail("write")
        self._take_room(len(data))
        file, fate, self._fate = self._files[name], self._fate, ""
        self._calls.append(("append", file, len(file.cache), data, fate))
        file.cache += data

    def sync(self, name: str) -> None:
        if "sync" in self._failing:
            self._calls.append(("fail", self._files[name]))
            self._may_fail("sync")
        self._calls.append(("sync", self._files[name]))

    def refresh(self, name: str) -> None:
        self.sync(name)
        self.settle()
        self._cancel_loss()
        file = self._files[name]
        file.cache[:] = file.stored

    def rename(self, name: str, to: str) -> None:
        file = self._files.pop(name)
        self._calls.append(("rename", file, name, to, self._files.get(to)))
        self._files[to] = file

    def read_at(self, name: str, offset: int, size: int) -> bytes:
        self._may_fail("read")
        if name not in self._files:
            raise FileNotFoundError(name)
        return bytes(memoryview(self._files[name].cache)[offset : offset + size])

    def read(self, name: str) -> bytes:
        self._may_fail("read")
        return bytes(self._files[name].cache)

    def contents(self, name: str) -> bytes:
        """For checkers: it never fails."""
        return bytes(self._files[name].cache) if name in self._files else b""

    def names(self) -> list[str]:
        return sorted(self._files)

    def remove(self, name: str) -> None:
        if name not in self._files:
            raise FileNotFoundError(name)
        file = self._files.pop(name)
        if self.room is not None:
            self.room += len(file.cache)
        self._calls.append(("remove", file, name))

    def reserved_bytes(self) -> int:
        return self._reserve if self.volume is None else self.volume.reserved_bytes()

    def release_reserve(self) -> None:
        """Free the space reserved for a full disk."""
        if self.volume is not None:
            self.volume.release_reserve()
        if self.room is not None:
            self.room, self._reserve = self.room + self._reserve, 0

    def restore_reserve(self) -> None:
        if self.volume is not None:
            self.volume.restore_reserve()
        self._take_room(RESERVE_BYTES - self._reserve)
        self._reserve = RESERVE_BYTES

    def stored_bytes(self) -> int:
        return sum(len(file.cache) for file in self._files.values())

    def has_room(self, size: int) -> bool:
        if self.volume is not None and size > self.volume.free:
            return False
        return self.room is None or size <= self.room

    def _take_room(self, size: int) -> None:
        if not self.has_room(size):
            raise OSError(errno.ENOSPC, "No space left on device")
        if self.room is not None:
            self.room -= size

    def _may_fail(self, call: Call) -> None:
        if self._failing.pop(call, None) is not None:
            raise OSError(errno.EIO, f"Input/output error ({call})")

    # Completion and crashes

    def settle(self) -> None:
        """Complete all pending calls."""
        calls = self._calls
        if len(calls) == 2 and calls[1][0] == "sync" and calls[0][0] == "write":
            self._do(calls[0])  # fast path: one write and its sync
            self._do(calls[1])
        elif calls:
            for step in reversed(calls):
                self._undo(step)
            for step in calls:
                self._redo(step)
        calls.clear()

    def kill(self) -> None:
        """End the process at a random point within the pending calls."""
        self._stop()
        self._failing.clear()

    def crash(self) -> bool:
        """Lose power at a random point within the pending calls. Return whether there were any."""
        writing = bool(self._calls)
        interrupted = self._stop()
        if interrupted is not None and interrupted[0] == "create" and self._random.random() < 0.5:
            _, file, name = interrupted
            sectors = self._random.randint(0, len(file.cache) // SECTOR)
            self._files[name] = File(sectors * SECTOR)
        self._cancel_loss()
        self._fate = ""
        for file in self._files.values():
            self._lose_power(file)
        self._failing.clear()
        return writing

    def _stop(self) -> Step | None:
        """Complete a random prefix of the pending calls and return the first dropped one."""
        calls, self._calls = self._calls, []
        for step in reversed(calls):
            self._undo(step)
        reached = self._random.randint(0, len(calls))
        for step in calls[:reached]:
            self._redo(step)
        return calls[reached] if reached < len(calls) else None

    def _lose_power(self, file: File) -> None:
        grown = len(file.cache) - len(file.stored)
        if grown:
            # Unsynced growth can lose its length, or only its content, which leaves zeros.
            file.stored.extend(bytes(self._random.randint(0, grown)))
        size = len(file.stored)
        for sector in file.dirty:
            if self._random.random() < 0.5:
                file.store(sector)
        del file.stored[size:]
        file.dirty.clear()
        file.cache = bytearray(file.stored)

    def _undo(self, step: Step) -> None:
        kind, file = step[0], step[1]
        if kind == "write":
            file.cache[step[2] : step[2] + len(step[3])] = step[3]
        elif kind == "append":
            del file.cache[step[2] :]
        elif kind == "create":
            del self._files[step[2]]
        elif kind == "remove":
            self._files[step[2]] = file
        elif kind == "rename":
            del self._files[step[3]]
            self._files[step[2]] = file
            if step[4] is not None:
                self._files[step[3]] = step[4]

    def _redo(self, step: Step) -> None:
        """Reapply a call that was undone."""
        kind, file = step[0], step[1]
        if kind == "write":
            file.cache[step[2] : step[2] + len(step[4])] = step[4]
        elif kind == "append":
            file.cache += step[3]
        elif kind == "create":
            self._files[step[2]] = file
        elif kind == "remove":
            del self._files[step[2]]
        elif kind == "rename":
            del self._files[step[2]]
            self._files[step[3]] = file
        self._do(step)

    def _do(self, step: Step) -> None:
        """Apply the effects of a completed call below the page cache."""
        kind, file = step[0], step[1]
        if kind == "write":
            self._mark_dirty(file, step[2], step[4], step[5])
        elif kind == "append":
            self._mark_dirty(file, step[2], step[3], step[4])
        elif kind == "sync":
            if self._pending_loss and file.dirty:
                self._commit_loss()
            file.sync()
        elif kind == "fail":
            # A failed sync stores an unknown subset, and the next sync does not retry the rest.
            for sector in file.dirty:
                if self._random.random() < 0.5:
                    file.store(sector)
            file.stored.extend(bytes(len(file.cache) - len(file.stored)))
            file.dirty.clear()

    def _mark_dirty(self, file: File, offset: int, data: bytes, fate: Fate) -> None:
        sectors = range(offset // SECTOR, -(-(offset + len(data)) // SECTOR))
        if not fate:
            for sector in sectors:
                file.dirty[sector] = None
            return
        self._pending_loss = [(file, sector) for sector in sectors]
        if fate == "misdirected":
            victim = self._random.choice(list(self._files.values()))
            places = max(0, len(victim.stored) // SECTOR - len(sectors))
            place = self._random.randint(0, places)
            if victim is not file or not sectors or abs(place - sectors[0]) >= len(sectors):
                size = min(len(data), len(victim.stored) - place * SECTOR)
                victim.stored[place * SECTOR : place * SECTOR + size] = data[:size]
                self._pending_loss += [(victim, place + at) for at in range(len(sectors))]

    def _commit_loss(self) -> None:
        """A later write is about to be stored, so the pending loss becomes real."""
        self._lost, self._pending_loss = self._pending_loss, []
        if self._is_lost():
            self.damaged = "a write was lost or went elsewhere"

    def _cancel_loss(self) -> None:
        """Store the last write after all."""
        for file, sector in self._pending_loss:
            file.store(sector)
        self._pending_loss = []

    def _is_lost(self) -> bool:
        return any(f.differs(sector) and sector not in f.dirty for f, sector in self._lost)

    # Fault injection

    def fail(self, call: Call) -> None:
        """Make the next call of this kind fail."""
        self._failing[call] = ""

    def heal(self) -> None:
        """Lift `room` and cancel pending errors. Corruption remains, and so does a full volume."""
        self.room = None
        self._failing.clear()

    def lie(self, fate: Fate) -> None:
        """Acknowledge the next write but drop it, or store it elsewhere."""
        self._fate = fate

    @property
    def suspect(self) -> bool:
        """Whether the disk is damaged or a pending call will damage it."""
        lying = any(step[0] in ("write", "append") and step[-1] for step in self._calls)
        return bool(self.damaged or self._fate or self._pending_loss or lying)

    def mark_verified(self) -> None:
        """Recovery read everything it needs, so damage not hidden by the cache is harmless."""
        self.ever_damaged |= bool(self.damaged)
        if not self._is_lost():
            self.damaged = ""

    def _pick_stored(self) -> str:
        names = sorted(name for name, file in self._files.items() if file.stored)
        return self._random.choice(names) if names else ""

    def flip(self) -> str:
        """Flip a random bit. Return the file's name, or "" if there is no data."""
        if not (name := self._pick_stored()):
            return ""
        file = self._files[name]
        used = len(bytes(file.stored).rstrip(b"\0")) or len(file.stored)
        at, bit = self._random.randrange(used), 1 << self._random.randrange(8)
        file.stored[at] ^= bit
        if at < len(file.cache):
            file.cache[at] ^= bit
        self.damaged = f"a bit of {name} flipped"
        return name

    def truncate(self) -> str:
        """Truncate a random file. Return its name, or "" if there is none."""
        if not (name := self._pick_stored()):
            return ""
        file = self._files[name]
        size = self._random.choice((0, self._random.randrange(len(file.stored))))
        self.damaged = f"{name} was cut to {size} bytes"
        del file.stored[size:], file.cache[size:]
        file.dirty = {sector: None for sector in file.dirty if sector * SECTOR < size}
        return name

    def lose_file(self) -> str:
        """Delete a random file. Return its name, or "" if there is none."""
        if not self._files:
            return ""
        name = self._random.choice(sorted(self._files))
        del self._files[name]
        self.damaged = f"{name} is gone"
        return name
