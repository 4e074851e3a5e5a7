"""How release 0.1 counted a chord's parts: one value with a digest of each part's id.

The chord is complete once that value is as long as the saved group. Releases up to 0.8 also kept it
for small chords. It shows which parts ran without leaving a record in the chord's log.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable

DIGEST_BYTES = 12
FINISHED = b"finished"


def _digest(task_id: str) -> bytes:
    return hashlib.blake2b(task_id.encode(errors="replace"), digest_size=DIGEST_BYTES).digest()


class Digests:
    """`update` changes the stored value atomically, and returns it."""

    def __init__(self, update: Callable[[Callable[[bytes], bytes]], bytes]) -> None:
        self._update = update
        self._value = b""

    def __len__(self) -> int:
        return len(self._value) // DIGEST_BYTES

    @property
    def finished(self) -> bool:
        return self._value == FINISHED

    def add(self, task_id: str) -> None:
        new = _digest(task_id)
        self._value = self._update(lambda old: old if new in old or old == FINISHED else old + new)

    def include(self, task_ids: Iterable[str]) -> bool:
        value = self._value
        digests = {value[at : at + DIGEST_BYTES] for at in range(0, len(value), DIGEST_BYTES)}
        return digests.issuperset(map(_digest, task_ids))
