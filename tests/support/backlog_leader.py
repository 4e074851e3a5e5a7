"""The leader of one partition, with body files on a fake disk."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from typing import Any

from coterie.protocols.limits.catalog import QUEUE_DISK, QUEUE_MEMORY, reserve_of
from coterie.protocols.limits.shortages import Level, ReportShortages
from coterie.protocols.plugin import Failure, Message
from coterie.protocols.queue.backlog.spilling import SpillSettings
from coterie.protocols.queue.messages import (
    ACK,
    Declare,
    Put,
    QueueSettings,
    Row,
    Settle,
    Settlement,
)
from coterie.protocols.replica.body_files import Blocks, BodyFile, OnBlocks, Survey

from support.queue_leader import Harness, put

KIB = 1024
MEMORY, DISK = QUEUE_MEMORY.name, QUEUE_DISK.name
BODIES = [b"%04d" % number * 250 for number in range(40)]
"""Four to a block."""

_WIDE = [chr(code) for code in range(0x100, 0x200)]


class Leader(Harness):
    """Also its own `BodySource` and `RepairSource`. Reads wait in `reads` until `finish_reads`."""

    def __init__(self, memory_bytes: int = 1 << 20) -> None:
        super().__init__(memory_bytes=memory_bytes)
        self.unwritten_bytes = 0
        self.reads: list[tuple[BodyFile, int, int, OnBlocks]] = []
        self.row_reads = []
        self.bytes_read = 0
        self.damaged: set[int] = set()
        """Blocks, of any file."""
        self.repair_fails = True
        self.unheard: tuple[str, ...] = ()
        self.known = 0
        """The last token that the test's consumer has seen."""
        self.sent: list[tuple[str, Message]] = []
        self.port.send = lambda to, message: self.sent.append((to, message))  # type: ignore[method-assign]
        self.plugin.quotas.resident_bytes = 8 * KIB
        self.plugin.spill_settings = SpillSettings(block_bytes=4_000)
        self.plugin.attach_body_files(self, self, lambda: None)
        self.elect()
        self.declare("q", "short")

    def declare(self, *names: str) -> None:
        self.request(*(Declare(name, QueueSettings()) for name in names))

    def used(self, setting: str) -> int:
        return next(use.used for use in self.plugin.shared_limits() if use.limit == setting)

    def hear(self, setting: str, limit: int, free: int, node: str = "node2", group: int = 1):
        """Get the report of a follower that has `free` bytes left of a limit."""
        level = Level(limit - free, limit, reserve_of(limit))
        counted = ((setting, level),) if level.is_short else ()
        self.port.reports.on_report(node, ReportShortages((), Level(), False, (group,), counted))

    def read(self, group: int, file: BodyFile, first: int, stop: int, done: OnBlocks) -> None:
        self.reads.append((file, first, stop, done))
        self.bytes_read += file.offset(stop) - file.offset(first)

    def read_ranges(self, group, file, ranges, done):
        data = bytearray(dict(self.table.shared.files.ledger.created)[file])
        for block in self.damaged:
            data[file.offset(block) : file.offset(block + 1)] = bytes(
                file.offset(block + 1) - file.offset(block)
            )
        pieces = [bytes(data[offset : offset + length]) for offset, length in ranges]
        self.bytes_read += sum(map(len, pieces))
        self.row_reads.append(lambda: done(pieces))

    def admit_compaction(self, size):
        return True

    def is_wanted(self, group: int, file: BodyFile) -> bool:
        return bool(self.damaged)

    def is_stuck(self, group: int, file: BodyFile) -> bool:
        return bool(self.damaged) and self.repair_fails

    def survey(self, group: int, file: BodyFile, done: Callable[[Survey], None]) -> None:
        self.read(group, file, 0, file.count, lambda blocks: done(Survey(blocks, self.unheard)))

    def pin(self, group: int, files: Iterable[BodyFile]) -> Callable[[], None]:
        raise NotImplementedError

    def blocks(self, file: BodyFile) -> Blocks:
        data = dict(self.table.shared.files.ledger.created)[file]
        blocks = file.split(0, file.count, data)
        return [None if n in self.damaged else block for n, block in enumerate(blocks)]

    def finish_reads(self) -> None:
        """The last first. A file that has been replaced is missing."""
        self.rest()
        while self.reads or self.row_reads:
            if self.row_reads:
                self.row_reads.pop()()
                self.rest()
                continue
            file, first, stop, done = self.reads.pop()
            live = file.number in self.table.shared.files.ledger.live
            done(self.blocks(file)[first:stop] if live else None)
            self.rest()

    def wait(self, seconds: float) -> None:
        self.pass_time(seconds)
        self.turn()
        self.finish_reads()

    def put(self, *bodies: bytes, **row: Any) -> Any:
        (result,) = self.request(put(*bodies, **row))
        self.rest()
        return result

    def fill(self, **row: Any) -> Failure:
        """Put until not even one byte fits. Delayed messages get long random groups, or so many
        would fit that checking the table after each turn took minutes."""
        bodies, source = BODIES[:8], random.Random(1)
        length = 255 if "delay_us" in row else 0
        for _ in range(1_000):
            groups = ("".join(source.choices(_WIDE, k=length)) for _ in bodies)
            rows = (Row(body, group=next(groups), **row) for body in bodies)
            (result,) = self.request(Put("q", tuple(rows)))
            self.rest()
            if isinstance(result, Failure):
                if len(bodies) == 1:
                    return result
                bodies = [b"x"]
        raise AssertionError("the queue does not become full")

    def received(self) -> list[bytes]:
        return [body for _, _, bodies in self.notified() for body in bodies]

    def acknowledge(self, count: int) -> None:
        held = list(self.table.queues["q"].store.leased.values())[-count:]
        self.request(Settle("q", tuple(Settlement(r.id, r.token, ACK) for r in held)))
