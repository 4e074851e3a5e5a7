"""The meter sees all that is allocated, and gives deleted data back although it stays resident."""

import subprocess
import sys

import pytest

from coterie.nodes.memory.meter import SAMPLE_S, Meter, Sample

MIB = 1 << 20
NO_MAX = 1 << 50

PROGRAM = """
import itertools
from coterie.nodes.memory.meter import Meter
from coterie.nodes.system import resident_bytes

meter = Meter(clock=itertools.count(step=1e-9).__next__)

def show():
    meter._sample_at = 0
    print(meter.uncounted(0, 1 << 50) >> 20, resident_bytes() >> 20)

show()
values = [b"x" * {size} + b"%d" % n for n in range((60 << 20) // ({size} + 48))]
show()
values = values[::10]
show()
"""


@pytest.mark.slow
@pytest.mark.parametrize("size", [20, 400, 2_000])
def test_deleted_values_stay_resident_but_are_not_in_use(size):
    output = subprocess.check_output([sys.executable, "-c", PROGRAM.format(size=size)], text=True)
    (idle, _), (full, _), (tenth, resident) = (map(int, row.split()) for row in output.splitlines())
    assert 55 < full - idle < 80
    assert resident - idle > 50
    assert 4 < tenth - idle < 10


COUNTED_PROGRAM = """
import itertools
from coterie.nodes.memory.meter import Meter

meter = Meter(clock=itertools.count(step=1e-9).__next__)

def show():
    meter._sample_at = 0
    print(meter.uncounted(sum(map(len, values)), 1 << 50) >> 20)

small, values = [(n, str(n)) for n in range(70_000)], []
show()
values = [b"x" * 20_000 + b"%d" % n for n in range(5_000)]
show()
values = values[::4]
show()
"""


def test_few_large_values_that_were_counted_leave_nothing_uncounted():
    output = subprocess.check_output([sys.executable, "-c", COUNTED_PROGRAM], text=True)
    before, full, quarter = map(int, output.split())
    assert abs(full - before) < 10
    assert abs(quarter - before) < 10


class Process:
    """Its first sample has 50 MiB."""

    def __init__(self):
        self.now = 0.0
        self.sample = Sample(50 * MIB, heap=10 * MIB, arenas=40 * MIB, objects=100_000)
        self.meter = Meter(lambda: self.sample, lambda: self.sample.resident, lambda: self.now)

    def grow(self, **amounts):
        grown = {name: getattr(self.sample, name) + more for name, more in amounts.items()}
        self.sample = self.sample._replace(**grown)

    def uncounted_mib(self, after_s=SAMPLE_S, counted=0, resident_max=NO_MAX):
        self.now += after_s
        return self.meter.uncounted(counted, resident_max) // MIB


def test_growth_shows_before_the_next_sample():
    process = Process()
    assert process.uncounted_mib() == 50
    process.grow(resident=30 * MIB)
    assert process.uncounted_mib(after_s=0, counted=10 * MIB) == 70


def test_a_counted_deletion_leaves_the_uncounted_bytes_as_they_were():
    process = Process()
    process.grow(resident=100 * MIB, heap=100 * MIB)
    assert process.uncounted_mib(counted=100 * MIB) == 50
    process.grow(heap=-100 * MIB)
    assert process.uncounted_mib(after_s=0) == 50
    assert process.uncounted_mib() == 50


def test_freed_memory_counts_once_too_much_is_resident():
    process = Process()
    process.grow(resident=100 * MIB)
    assert process.uncounted_mib() == 50
    assert process.uncounted_mib(resident_max=149 * MIB) == 150


def test_fewer_but_larger_objects_count_once_the_arenas_grow():
    process = Process()
    process.grow(resident=100 * MIB, arenas=100 * MIB, objects=2_000_000)
    assert process.uncounted_mib() == 150
    process.grow(objects=-1_800_000)
    assert process.uncounted_mib() == 60
    process.grow(resident=2 * MIB, arenas=8 * MIB)  # a new thread's stack
    assert process.uncounted_mib() == 60
    process.grow(resident=26 * MIB, arenas=26 * MIB)
    assert process.uncounted_mib() == 178


def test_the_threads_of_the_first_http_request_do_not_hide_a_deletion():
    process = Process()
    process.grow(resident=100 * MIB, arenas=100 * MIB, objects=2_000_000)
    assert process.uncounted_mib() == 150
    process.grow(resident=1 * MIB, arenas=(8 + 8 + 2 + 1) * MIB, objects=-1_800_000)
    assert process.uncounted_mib() == 60
