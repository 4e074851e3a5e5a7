"""The order in which an overloaded node serves and refuses requests."""

from types import SimpleNamespace

from coterie.nodes.server.fair_queue import REFUSED, FairQueue, Limits
from coterie.protocols.allowances import Allowance
from coterie.protocols.mesi.messages import Read, Set
from coterie.protocols.plugin import Request
from coterie.protocols.queue.messages import Put, Row
from coterie.protocols.session.messages import KeepAliveRequest

SET = Set("c", "k", b"v")
MIB = 1 << 20


class Node:
    """A queue in front of an engine that records the routes of its requests."""

    def __init__(self, waiting_bytes=128 * MIB, **limits):
        self.now = 100.0
        self.log = self
        self.uncommitted = 0
        self.unwritten = 0
        self.refusing = None
        self.holders = 0
        self.sequences = []
        self.refused = []
        self.queue = FairQueue(Limits(**limits), lambda: self.now, Allowance(waiting_bytes))

    bodies = SimpleNamespace(owners={"queue"})

    def is_replicating(self, request):
        return False

    def bytes_ahead(self, group):
        return self.uncommitted, self.unwritten

    def fan_out(self, request):
        return self.holders * len(request.operations)

    def on_request(self, request):
        self.sequences.append(request.sequences)
        self.served.append(request.route.decode())

    def refuse(self, request, failure):
        assert failure is REFUSED
        self.refused.append(request.route.decode())

    def turn(self, *frames):
        self.served = []
        self.queue.begin_turn()
        for name, operations, size in frames:
            numbers = list(range(len(operations)))
            plugin = "queue" if type(operations[0]) is Put else "mesi"
            request = Request(
                plugin, 1, 0, 1, 0, 0, numbers, operations, name.encode(), (), self.now
            )
            self.queue.add(self, request, size)
        self.queue.serve(self)
        return self.served


def batches(name, count):
    return [(name, [SET] * Limits().turn_cost, 2_000)] * count


def test_a_turn_is_bounded_by_operations_rows_and_bytes():
    rows = [Put("q", (Row(b""),) * 4_000)]
    for frame in (*batches("a", 1), ("a", rows, 100), ("a", [SET], MIB)):
        assert Node().turn(frame, frame, frame) == ["a"]


def test_a_small_request_overtakes_every_backlog():
    node = Node()
    node.turn(*batches("a", 9), *batches("b", 9))
    assert node.turn(("web", [SET], 100))[0] == "web"


def test_busy_clients_get_equal_shares():
    node = Node()
    node.turn(*batches("a", 50), *batches("b", 5))
    assert [node.turn()[0] for _ in range(10)].count("b") == 5


def test_a_keepalive_does_not_wait_for_its_own_clients_backlog():
    assert Node().turn(*batches("a", 9), ("a", [KeepAliveRequest(True, ())], 50)) == ["a", "a"]


def test_bulk_stays_out_of_a_log_that_is_behind():
    node = Node()
    node.uncommitted = 2 * MIB
    assert node.turn(("a", [SET], MIB), ("web", [SET], 100)) == ["web"]
    assert not node.queue.has_work(node)
    node.uncommitted = 0
    assert node.queue.has_work(node)
    assert node.turn() == ["a"]


def test_a_large_put_waits_for_the_body_files_unless_it_will_be_refused():
    node = Node()
    node.unwritten = 8 * MIB
    assert node.turn(("a", [Put("q", (Row(b""),))], MIB), ("web", [SET], MIB)) == ["web"]
    node.refusing = REFUSED
    assert node.turn() == ["a"]


def test_a_large_frame_is_served_in_order_over_several_turns():
    node = Node(turn_cost=4)
    assert node.turn(("a", [SET] * 10, 100)) == ["a"]
    assert node.turn(("web", [SET], 100)) == ["web", "a"]
    assert node.turn() == ["a"]
    assert node.sequences == [[0, 1, 2, 3], [0], [4, 5, 6, 7], [8, 9]]


def test_a_write_pays_for_the_copies_that_it_invalidates():
    node = Node()
    node.holders = 1_000
    assert node.turn(("a", [SET] * 10, 100)) == ["a", "a"]
    assert node.sequences == [[0], [1]]


def test_a_large_response_counts_towards_the_next_turn():
    node = Node()
    node.queue.charge(b"a", 4 * MIB)
    assert node.turn(*[("a", [Read("c", "k")], 50)] * 3) == ["a"]


def test_an_old_request_is_refused_and_never_served():
    node = Node()
    node.turn(*batches("a", 5))
    node.now += 2
    assert node.turn() == ["a"]
    assert node.refused == ["a"] * 3
    assert node.turn() == []


def test_a_full_queue_refuses_its_largest_client():
    node = Node(waiting_bytes=4 * MIB)
    node.turn(*[("a", [SET], MIB)] * 4, ("b", [SET], MIB))
    assert node.refused == ["a"]
    assert sorted(name for _ in range(5) for name in node.turn()) == ["a", "a", "b"]
    assert node.queue.memory_bytes == 0


def test_the_meter_names_the_sender_until_the_overload_ends():
    node = Node()
    for _ in range(8):
        node.turn(*batches("import", 2), ("web", [SET], 100))
        node.now += 0.5
    status = node.queue.meter.status(node.now, bytes.decode)
    assert status["overloaded"]
    assert status["clients"]["import"] > 0.99
    status = node.queue.meter.status(node.now + 5, bytes.decode)
    assert not status["overloaded"]
    assert status["clients"] == {}
