"""An increment's ttl opens a fixed window, on both stores."""

import pytest

from coterie.protocols.mesi.home.resolve import resolve
from coterie.protocols.mesi.messages import Expire, Increment
from coterie.protocols.mesi.state.machine import CacheMachine
from coterie.protocols.mesi.store import SAME_END, StoredValue
from coterie.protocols.plugin import Moment

COUNT = Increment("c", "k", ttl_us=100)


def test_increments_keep_the_ttl_of_an_embedded_counter():
    machine = CacheMachine()
    for time_us, operation, expected in [
        (1, Increment("c", "k"), (b"1", 0)),
        (10, COUNT, (b"2", 110)),
        (109, COUNT, (b"3", 110)),
        (110, COUNT, (b"1", 210)),
        (111, Expire((("c", "k", 110),)), (b"1", 210)),
    ]:
        machine.apply(Moment(number=time_us, time_us=time_us), operation)
        machine.check()
        row = machine.lookup(("c", "k"))
        assert (row.value, row.deadline_us) == expected


@pytest.mark.parametrize(
    ("row", "ttl_us"),
    [(None, 100), (StoredValue(1, b"1"), 100), (StoredValue(1, b"1", 5), SAME_END)],
)
def test_increments_keep_the_ttl_of_an_external_counter(row, ttl_us):
    assert resolve(COUNT, row).ttl_us == ttl_us
