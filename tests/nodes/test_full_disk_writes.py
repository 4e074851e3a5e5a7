"""Which writes pass a slow disk, a full one, and the end of its reserve."""

import pytest

from coterie.nodes.engine.full_disk import is_postponed, refused
from coterie.protocols.errors import Code
from coterie.protocols.plugin import Failure
from coterie.protocols.queue import messages as queue
from coterie.protocols.room import EXHAUSTED

SLOW = Failure(Code.BUSY)
FULL = Failure(Code.DISK_FULL)
LAST = Failure(Code.DISK_FULL, "", (EXHAUSTED,))


@pytest.mark.parametrize(("failure", "count"), [(SLOW, 5), (FULL, 1), (LAST, 2)])
def test_acks_and_purges_are_the_last_to_pass(failure, count):
    operations = [
        queue.Put("q", (queue.Row(b"x"),)),
        queue.Settle("q", (queue.Settlement(1, 1, queue.NACK),)),
        queue.Settle("q", (queue.Settlement(1, 1, queue.ACK),)),
        queue.Purge("q"),
        queue.DeleteQueue("q"),
    ]
    assert refused(operations, failure) == dict.fromkeys(range(count), failure)


def test_a_leader_stops_sealing_before_it_stops_leasing():
    lease = queue.Lease("q", 1, 1, 1, begun=True)
    assert is_postponed([queue.Seal((), 1, 1)], FULL)
    assert not is_postponed([lease], FULL) and is_postponed([lease], LAST)
