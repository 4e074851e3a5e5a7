"""Predicts which body files purges will free, so that a full node can make room to commit them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from ..messages import DeleteQueue, Purge
from .files import Files
from .queue import Queue
from .records import ROW_BYTES, Record, SealedRow
from .store import MessageStore

READY = "ready"
DEAD = "dead"
LEASED = "leased"


def files_freed_by(
    operations: Iterable[object], queues: Mapping[str, Queue], files: Files
) -> list[int]:
    """The numbers of the files that hold only messages that these operations drop."""
    dropped: dict[tuple[str, str], None] = {}  # a retried purge counts once
    for operation in operations:
        if isinstance(operation, Purge):
            dropped[operation.queue, DEAD if operation.dead else READY] = None
        elif isinstance(operation, DeleteQueue):
            dropped |= {(operation.queue, part): None for part in (READY, DEAD, LEASED)}
    freed: Counter[int] = Counter()
    for name, part in dropped:
        if name in queues:
            for file, total in _sealed_bytes(queues[name].store, part):
                freed[file] += total
    uses = files.uses
    return [uses[file].file.number for file, total in freed.items() if total == uses[file].bytes]


def _sealed_bytes(store: MessageStore, part: str) -> Iterator[tuple[int, int]]:
    """The file of each sealed batch and record, and what it adds to that file's `FileUse.bytes`."""
    records: Iterable[Record]
    if part == READY:
        for batch in store.sealed_batches():
            yield batch.file, batch.total + batch.count * ROW_BYTES
        records = (*store.waiting.values(), *store.delayed.values())
    else:
        records = (store.dead if part == DEAD else store.leased).values()
    for record in records:
        if type(record.row) is SealedRow:
            yield record.row.file, record.row.size + ROW_BYTES
