"""A write reports the head of a large value, once that changes no older replica's results."""

import pytest

from coterie.protocols.mesi.messages import HEAD_BYTES, HEAD_MARK, Add, Cas, Delete, Set, Touch
from coterie.protocols.mesi.state.machine import CacheMachine
from coterie.protocols.plugin import Moment

HEAD = b"preamble" + HEAD_MARK + bytes(1_000)


@pytest.mark.parametrize(
    ("write", "without_head"),
    [
        (Set("c", "k", b""), None),
        (Cas("c", "k", b"", 1), None),
        (Delete("c", "k"), None),
        (Add("c", "k", b""), b""),
        (Touch("c", "k"), b""),
    ],
)
def test_a_write_reports_the_head_that_it_found(write, without_head):
    def reported(version, value):
        machine, moment = CacheMachine(), Moment(number=1, cluster_version=version)
        machine.apply(moment, Set("c", "k", value))
        return machine.apply(moment, write).head

    assert reported(7, HEAD) == HEAD[:HEAD_BYTES]
    assert reported(7, bytes(HEAD_BYTES) + HEAD) == without_head
    assert reported(6, HEAD) is reported(6, b"") is None
