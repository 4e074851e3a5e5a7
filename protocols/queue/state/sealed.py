"""Never-leased messages whose bodies are in a body file. They take a few bytes of memory each."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from .records import SEALED_BATCH_BYTES, Batch, Record, SealedRow, size

_decode = msgspec.msgpack.Decoder(tuple[list[int], list[int]]).decode


def _encode(index: tuple[list[int], list[int]]) -> bytes:
    # The copy frees the spare capacity of the encoder's buffer.
    return bytes(memoryview(msgspec.msgpack.encode(index)))


class SealedBatch(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """`count` consecutive rows of one block, with `total` bytes of bodies and headers.

    The first has the id `first` and was put at real time `at_us`. `index` encodes two lists: each
    row's size, and three numbers for each put: the ids skipped and the time passed since the put
    before, and its number of rows.
    """

    file: int
    block: int
    position: int
    first: int
    at_us: int
    count: int
    total: int
    index: bytes

    @classmethod
    def of(cls, file: int, block: int, position: int, batches: Sequence[Batch]) -> SealedBatch:
        puts: list[int] = []
        first, at_us = head = batches[0].first, batches[0].at_us
        for batch in batches:
            puts += (batch.first - first, batch.at_us - at_us, len(batch.rows))
            first, at_us = batch.first + len(batch.rows), batch.at_us
        sizes = [size(row) for batch in batches for row in batch.rows]
        return cls(file, block, position, *head, len(sizes), sum(sizes), _encode((sizes, puts)))

    @property
    def memory(self) -> int:
        return SEALED_BATCH_BYTES + len(self.index)

    def around(self, priority: int, message: int) -> tuple[Record, list[SealedBatch]] | None:
        """Return a message as a record, and the batches of the others; or None if it is absent."""
        sizes, puts = _decode(self.index)
        first, at_us, skipped = self.first, self.at_us, 0
        for at in range(0, len(puts), 3):
            first, at_us, length = first + puts[at], at_us + puts[at + 1], puts[at + 2]
            if message < first + length:
                break
            first, skipped = first + length, skipped + length
        if not first <= message < first + length or skipped == self.count:
            return None
        before, after = message - first, first + length - message - 1
        place, others = skipped + before, []
        if place:
            earlier = puts[:at] + ([puts[at], puts[at + 1], before] if before else [])
            others.append(self._part(0, sizes[:place], self.first, self.at_us, earlier))
        if later := ([0, 0, after] if after else []) + puts[at + 3 :]:
            head = message + 1 + later[0], at_us + later[1]
            others.append(self._part(place + 1, sizes[place + 1 :], *head, [0, 0, *later[2:]]))
        return Record(message, self._row(priority, sizes, place), at_us), others

    def records_above(self, priority: int, after: int) -> Iterator[Record]:
        """Yield the messages with higher ids as records."""
        sizes, puts = _decode(self.index)
        first, at_us, skipped = self.first, self.at_us, 0
        for at in range(0, len(puts), 3):
            first, at_us, length = first + puts[at], at_us + puts[at + 1], puts[at + 2]
            for offset in range(max(0, after + 1 - first), length):
                yield Record(first + offset, self._row(priority, sizes, skipped + offset), at_us)
            first, skipped = first + length, skipped + length

    def _row(self, priority: int, sizes: list[int], place: int) -> SealedRow:
        return SealedRow(
            b"", priority=priority, file=self.file, block=self.block,
            position=self.position + place, size=sizes[place],
        )  # fmt: skip

    def _part(
        self, skipped: int, sizes: list[int], first: int, at_us: int, puts: list[int]
    ) -> SealedBatch:
        address = self.file, self.block, self.position + skipped
        return SealedBatch(*address, first, at_us, len(sizes), sum(sizes), _encode((sizes, puts)))

    def split(
        self, priority: int, count: int, bytes_max: int, below: int
    ) -> tuple[list[Batch], SealedBatch | None]:
        """Return the first rows and the rest: at least one row and at most `count`, with ids under
        `below`, stopping once `bytes_max` is reached."""
        sizes, puts = _decode(self.index)
        file, block, position = self.file, self.block, self.position
        first, at_us, taken, total = self.first, self.at_us, 0, 0
        batches: list[Batch] = []
        for at in range(0, len(puts), 3):
            first, at_us, length = first + puts[at], at_us + puts[at + 1], puts[at + 2]
            rows: list[SealedRow] = []
            for one in sizes[taken : taken + max(0, min(length, count - taken, below - first))]:
                if taken and total >= bytes_max:
                    break
                rows.append(
                    SealedRow(
                        b"", priority=priority, file=file, block=block, position=position + taken,
                        size=one,
                    )
                )  # fmt: skip
                taken += 1
                total += one
            if rows:
                batches.append(Batch(first, at_us, tuple(rows)))
                first += len(rows)
            if len(rows) < length:
                index = _encode((sizes[taken:], [0, 0, length - len(rows), *puts[at + 3 :]]))
                return batches, SealedBatch(
                    file, block, position + taken, first, at_us, self.count - taken,
                    self.total - total, index,
                )  # fmt: skip
        return batches, None
