"""A client counts up its own key in its near cache, and reads the others'."""

from __future__ import annotations

from .....clients.errors import DirtyLost
from ...programs import write_back
from ..mix import CacheMode
from .cache_tap import open_cache
from .process import Process

WRITE_PACE_S, READ_PACE_S = 0.05, 0.08


class WriteBackUser:
    """Starts a writing and a reading task. `CacheChecker.verify` checks their history."""

    def __init__(self, process: Process, mode: CacheMode) -> None:
        self._process = process
        self._checker = process.checkers.caches[mode.name]
        self._near = open_cache(process, mode, near=process.random.choice((1, 10)), write_back=True)
        self._far = open_cache(process, mode)
        self._key = f"w{len(self._checker.write_back_keys)}"
        self._checker.write_back_keys.append(self._key)
        self._value = 0
        self._is_writing = False
        process.repeat(lambda: self.write(self._key), WRITE_PACE_S, cancels=0.02)
        process.repeat(self._read, READ_PACE_S)

    async def write(self, key: str) -> None:
        """Set or flush the key, if it is ours. The check needs its writes to follow one another."""
        if key != self._key or self._is_writing:
            return
        process, checker = self._process, self._checker
        self._value += 1
        self._is_writing, value = True, self._value if process.chance(0.95) else 0
        try:
            record = await write_back.write(checker.log, process.name, self._near, key, value)
        except DirtyLost as error:
            checker.note_dirty_lost(process.name, error)
            process.reach("dirty_lost")
            return
        finally:
            self._is_writing = False
        if record.result:
            checker.note_stored((self._near.name, key))
        elif value:
            process.reach("local_write")

    async def _read(self) -> None:
        process, checker = self._process, self._checker
        key = process.random.choice(checker.write_back_keys)
        cache = self._near if process.chance(0.4) else self._far
        record = await write_back.read(checker.log, process.name, cache, key)
        if record.result is None:
            checker.note_miss(process.name, (cache.name, key), record.invoked / 1e9)
