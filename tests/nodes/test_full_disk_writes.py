"""What an engine does while its disk is slow or full."""

import pytest

from coterie.nodes.engine.assembly import assemble
from coterie.protocols.errors import Code
from coterie.protocols.plugin import FOREVER, Failure, Request
from coterie.protocols.queue import messages as queue
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import Identity, Member
from coterie.protocols.registry import builtin

SLOW = Failure(Code.BUSY)
FULL = Failure(Code.DISK_FULL)
GROUP = 1


class Node:
    """The sole voter of a cluster with the queue "q"."""

    def __init__(self):
        members = [Member("n", 0, True)]
        settings = Settings(partitions=1)
        self.engine = assemble(Identity(0, "n", 1), builtin(), settings, members, {}, 1)
        self.effects, self.sequence = self.engine.start(0.0), 0
        self.run(3)
        self.call(queue.Declare("q", queue.QueueSettings()))

    def run(self, seconds, request=None):
        """Return the results that the node sent meanwhile."""
        engine, results = self.engine, []
        for turn in range(round(seconds * 50)):
            engine.begin(engine.now + 0.02)
            if self.effects.records:
                engine.durable(self.effects.write_number)
            if request is not None and turn == 0:
                engine.on_request(request)
            self.effects = engine.end()
            results += [one for _, sent in self.effects.responses for one in sent]
        return results

    def call(self, operation):
        self.sequence += 1
        request = Request("queue", 7, 0, GROUP, 0, 10**8, [self.sequence], [operation], "")
        [result] = self.run(0.2, request)
        return result


@pytest.mark.parametrize("failure", [SLOW, FULL])
@pytest.mark.parametrize(
    "operation",
    [
        queue.Put("q", (queue.Row(b"x"),)),
        queue.Settle("q", (queue.Settlement(1, 1, queue.ACK),)),
        queue.Purge("q"),
        queue.DeleteQueue("q"),
    ],
    ids=lambda operation: type(operation).__name__,
)
def test_every_write_is_refused_until_the_disk_recovers(failure, operation):
    node = Node()
    node.engine.set_refusing(failure)
    assert node.call(operation) == failure
    node.engine.set_refusing(None)
    node.run(1)
    assert not isinstance(node.call(operation), Failure)


def test_a_node_with_a_slow_disk_goes_on_leading_and_serves_reads():
    node = Node()
    node.engine.set_refusing(SLOW)
    node.run(1)
    assert not isinstance(node.call(queue.GetStats()), Failure)
    assert node.engine.bodies.deadline() == FOREVER


def test_a_full_node_is_unfit_and_reports_its_disk_until_it_has_room():
    node = Node()
    node.engine.set_refusing(FULL)
    node.run(1)
    assert node.engine.log.leader(GROUP)[0] is None
    assert node.engine.bodies.deadline() < FOREVER
    node.engine.set_refusing(SLOW)
    node.run(1)
    assert node.engine.log.leader(GROUP)[0] == "n"
    assert node.engine.bodies.deadline() == FOREVER
