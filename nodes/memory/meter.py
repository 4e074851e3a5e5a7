"""Measures the memory that this process has in use.

The resident size alone would not do. It stays high after a deletion, so a node that was full once
would refuse new state for ever. Tracing each allocation would halve the node's speed. So the meter
asks the two allocators how much of their memory is taken:

- glibc's `malloc` says so exactly.
- Python keeps its small objects in arenas, and only counts them. It maps a new arena when the
  others are full, so the largest size of the arenas gives the mean size of an object.

Both answers take longer as the heap grows. Between them, the meter follows the resident size.
"""

from __future__ import annotations

import sys
import sysconfig
from collections.abc import Callable
from typing import NamedTuple

from ..system import heap_bytes, mapped_bytes, monotonic_s, resident_bytes

IS_FREE_THREADED = bool(sysconfig.get_config_var("Py_GIL_DISABLED"))

SAMPLE_S = 0.2
CPU_SHARE = 0.005
"""Samples are at least `SAMPLE_S` apart, and take at most this much of the time."""

STACKS_BYTES = 32 << 20
"""Threads and libraries map memory too: the first HTTP request starts two threads of libzmq.
Only more growth than this shows that arenas were full."""


class Sample(NamedTuple):
    """`heap` is what `malloc` has handed out, and `arenas` what is mapped apart from its heap."""

    resident: int
    heap: int
    arenas: int
    objects: int


def take_sample() -> Sample:
    taken, free = heap_bytes()
    resident = resident_bytes()
    # Without the GIL, Python maps a gigabyte in advance, so only the resident size shows growth.
    arenas = resident - taken if IS_FREE_THREADED else mapped_bytes() - taken - free
    return Sample(resident, taken, arenas, sys.getallocatedblocks())


class Meter:
    """Measures the use. Create it before the node loads its data."""

    def __init__(
        self,
        sample: Callable[[], Sample] = take_sample,
        resident: Callable[[], int] = resident_bytes,
        clock: Callable[[], float] = monotonic_s,
    ) -> None:
        self.resident_bytes = 0
        """The resident size at the last call of `uncounted`."""
        self._sample = sample
        self._resident = resident
        self._clock = clock
        self._first = self._fullest = sample()
        self._sample_at = 0.0
        self._counted = self._uncounted = self._least_resident = self._most_counted = 0

    def uncounted(self, counted: int, resident_max: int) -> int:
        """The bytes in use apart from the `counted` ones, which the caller follows by itself.

        Values of another size may be unable to reuse freed memory. So that memory counts as in
        use once more than `resident_max` bytes are resident.
        """
        if (began := self._clock()) >= self._sample_at:
            sample = self._sample()
            self._sample_at = began + max(SAMPLE_S, (self._clock() - began) / CPU_SHARE)
            if IS_FREE_THREADED:
                sample = self._with_counted_in_heap(sample, counted)
            self._counted = counted
            self._uncounted = self._in_use(sample) - counted
            self._least_resident = sample.resident
        resident = self.resident_bytes = self._resident()
        if resident > resident_max:
            return resident - counted
        self._least_resident = min(self._least_resident, resident)
        counted_growth = max(0, counted - self._counted)
        return self._uncounted + max(0, resident - self._least_resident - counted_growth)

    def _with_counted_in_heap(self, sample: Sample, counted: int) -> Sample:
        """Move the counted bytes out of the arenas, which hold large values too without the GIL.

        Deleting a few large values would hardly change the number of objects, and so free nothing.
        """
        self._most_counted = max(self._most_counted, counted)
        arenas = max(self._first.arenas, sample.arenas - self._most_counted)
        return sample._replace(heap=sample.heap + counted, arenas=arenas)

    def _in_use(self, now: Sample) -> int:
        first = self._first
        if now.objects >= self._fullest.objects or now.arenas > self._fullest.arenas + STACKS_BYTES:
            self._fullest = now
        fullest = self._fullest
        part = (now.objects - first.objects) / max(1, fullest.objects - first.objects)
        objects_bytes = int(max(0.0, part) * (fullest.arenas - first.arenas))
        objects_bytes = min(objects_bytes, now.arenas - first.arenas)
        return min(now.resident, first.resident + now.heap - first.heap + objects_bytes)
