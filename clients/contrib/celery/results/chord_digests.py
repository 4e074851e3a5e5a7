"""How earlier releases count a chord's parts: one value with a digest of each part's id.

Their workers send the body when that value is as long as the saved group. Keeping it up to date
lets them share a chord with newer workers.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterable, Iterator

from .store import Store

DIGEST_BYTES = 12
FINISHED = b"finished"


def _digest(task_id: str) -> bytes:
    return hashlib.blake2b(task_id.encode(errors="replace"), digest_size=DIGEST_BYTES).digest()


class Digests:
    def __init__(self, store: Store, key: str, ttl: float | None) -> None:
        self._store, self._key, self._ttl = store, key, ttl
        self._value = b""

    def __len__(self) -> int:
        return len(self._value) // DIGEST_BYTES

    @property
    def finished(self) -> bool:
        return self._value == FINISHED

    def add(self, task_id: str) -> None:
        new = _digest(task_id)
        self._value = self._store.update(
            self._key, lambda old: old if new in old or old == FINISHED else old + new, self._ttl
        )

    def include(self, task_ids: Iterable[str]) -> bool:
        value = self._value
        digests = {value[at : at + DIGEST_BYTES] for at in range(0, len(value), DIGEST_BYTES)}
        return digests.issuperset(map(_digest, task_ids))

    @contextlib.contextmanager
    def finishing(self) -> Iterator[None]:
        """Mark the chord as finished after the block, unless it was started anew meanwhile."""
        try:
            version = self._store.get_with_meta(self._key).version
        except KeyError:
            version = 0
        yield
        if version:
            self._store.cas(self._key, FINISHED, version, self._ttl)
