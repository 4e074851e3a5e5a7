"""A turn sends a bounded amount of cached values, however many reads complete in it."""

from collections import defaultdict
from types import SimpleNamespace

import pytest

from coterie.clients.runtime.wire_codec import codec_for
from coterie.nodes.engine.engine import Effects
from coterie.nodes.monitoring.counters import Counters
from coterie.nodes.server.bulk_output import REFUSED, OutputLimits
from coterie.nodes.server.sender import Sender
from coterie.protocols.allowances import Allowance
from coterie.protocols.common.load import with_values
from coterie.protocols.mesi import messages as mesi
from coterie.protocols.plugin import Request
from coterie.protocols.registry import builtin

MIB = 1 << 20
PER_TURN = OutputLimits().turn_bytes // MIB
LARGE = mesi.Entry(1, bytes(MIB))
READ, TAKE = mesi.Read("c", "k"), mesi.Take("c", "k")
GRANTS = mesi.LineGrants(1, 1, fills=(mesi.Fill("c", "k", 0, 1, 1, 1, bytes(MIB)),))
ENGINE = SimpleNamespace(
    identity=SimpleNamespace(cluster=1, node="n1", incarnation=1),
    log=SimpleNamespace(
        name="raft", recorded_incarnation=lambda node: 1, on_bulk_sent=lambda node: None
    ),
)


class Node:
    def __init__(self, waiting_bytes=256 * MIB, **limits):
        self.counters = Counters()
        self.full = set()
        self.sender = Sender(
            codec_for([]),
            self,
            self.counters,
            float,
            limits=OutputLimits(**limits),
            paced=with_values(builtin()),
            waiting=Allowance(waiting_bytes),
        )

    def send_client(self, receiver, *frames):
        self.sent[receiver] += sum(map(len, frames))

    send_peer = send_client

    def can_send(self, receiver, size):
        return receiver not in self.full

    def turn(self, **effects):
        """Return the whole MiB sent, by receiver."""
        self.sent = defaultdict(int)
        self.sender.send(ENGINE, Effects(**effects))
        return {receiver: size // MIB for receiver, size in self.sent.items()}

    def drain(self):
        turns = []
        while self.sender.has_work():
            turns.append(self.turn())
        return turns


def responses(route, result, count, operation=READ):
    request = Request("mesi", 1, 0, 0, 0, 0, [1], [operation], route)
    return [(request, [result])] * count


@pytest.mark.parametrize(
    "effects",
    [
        {"responses": responses("a", LARGE, 3 * PER_TURN)},
        {"responses": responses("a", mesi.Entries((None, LARGE)), 3 * PER_TURN)},
        {"responses": responses("a", mesi.Taken(True, bytes(MIB), 1), 3 * PER_TURN)},
        {"responses": responses("a", mesi.NearResponse(GRANTS), 3 * PER_TURN)},
        {"notifications": {("a", "mesi"): [mesi.NearNotification(1, GRANTS)] * 3 * PER_TURN}},
        {"messages": {("a", "mesi"): [mesi.NodeResponse(1, "c", GRANTS)] * 3 * PER_TURN}},
    ],
)
def test_values_leave_over_several_turns(effects):
    node = Node()
    assert [node.turn(**effects), *node.drain()] == [{"a": PER_TURN}] * 3


def test_small_responses_never_wait_and_receivers_take_turns():
    node = Node()
    assert "web" in node.turn(
        responses=responses("a", LARGE, 50) + responses("web", mesi.Entry(1, b"v"), 1)
    )
    assert node.turn(responses=responses("b", LARGE, 1)) == {"a": PER_TURN - 1, "b": 1}


def test_a_full_backlog_drops_only_for_receivers_that_wait():
    node = Node(waiting_bytes=4 * MIB)
    node.turn(responses=responses("a", LARGE, PER_TURN + 5, TAKE) + responses("b", LARGE, 1))
    assert node.drain() == [{"a": 2, "b": 1}]
    assert node.counters.dropped["send_full"] == 3


def test_reads_beyond_the_bound_get_busy_however_many_clients_wait():
    node = Node(waiting_bytes=4 * MIB)
    node.full.update(range(100))
    effects = Effects(
        responses=[one for client in range(100) for one in responses(client, LARGE, 1)]
    )
    node.sender.pace(effects)
    assert [results for _, results in effects.responses] == [[REFUSED]] * 96


def test_output_waits_for_a_full_socket_without_taking_turns():
    node = Node()
    node.full.add("a")
    assert node.turn(responses=responses("a", LARGE, 2) + responses("b", LARGE, 1)) == {"b": 1}
    assert node.sender.awaits_sockets() and not node.sender.has_work()
    node.full.clear()
    assert node.turn() == {"a": 2}


def test_a_client_with_room_passes_those_that_fill_the_buffer():
    node = Node(waiting_bytes=4 * MIB)
    node.full.update(range(4))
    node.turn(responses=[one for client in range(4) for one in responses(client, LARGE, 1)])
    assert node.turn(responses=responses("fast", LARGE, 1)) == {"fast": 1}
