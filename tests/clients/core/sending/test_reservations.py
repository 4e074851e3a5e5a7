"""Large calls wait in their clients until the node has room, and small ones cost nothing more."""

import msgspec
import pytest

from coterie.bus.codec import Codec, MessageTypes
from coterie.bus.frame import Kind
from coterie.clients.core.core import Call
from coterie.clients.core.records import SENT
from coterie.clients.errors import Unavailable
from coterie.protocols.allowances import Allowances
from coterie.protocols.errors import Code
from coterie.protocols.mesi.messages import Set, Written
from coterie.protocols.plugin import Failure, Operation, Query
from coterie.protocols.records import CLUSTER_VERSION
from coterie.protocols.registry import builtin
from coterie.protocols.session.messages import ReserveRoom, RoomReserved
from coterie.protocols.session.reservations import Reservations
from coterie.protocols.traits import declare
from coterie.protocols.versions import CLUSTER as CLUSTER_NAME
from coterie.protocols.wire import message_types

from support.client_harness import CLUSTER, ENDPOINTS
from support.partition_harness import PartitionedCluster, PingedTally, TallyClient

LARGE = 100_000


class SmallNodes(PartitionedCluster):
    """Each node has room for two large writes. It responds to writes only in `finish`."""

    def __init__(self, unreserved_bytes=16 << 10):
        super().__init__()
        self.rooms = {endpoint: Reservations(Allowances()) for endpoint in ENDPOINTS}
        for room in self.rooms.values():
            room.credit_bytes, room.unreserved_bytes = 2 * LARGE + 1_000, unreserved_bytes
        self.clients, self.held, self.asked = {}, {}, 0
        self.now = 0.0
        self.refusal = None

    def connect(self, count=1):
        for seed in range(count):
            client = TallyClient(self, seed)
            self.clients[client.core.client] = client
            client.add(1, 0)
        return list(self.clients.values())

    def _located(self, endpoint):
        limit = self.rooms[endpoint].unreserved_bytes
        located, supported = super()._located(endpoint), ((CLUSTER_NAME, CLUSTER_VERSION),)
        return msgspec.structs.replace(located, unreserved_bytes=limit, supported=supported)

    def _results(self, endpoint, plugin, request):
        if type(operation := request.operations[0]) is not ReserveRoom:
            return super()._results(endpoint, plugin, request)
        self.asked += 1
        granted = self.rooms[endpoint].reserve(request.client, operation, self.now)
        return [self.refusal or RoomReserved(operation.number, granted)]

    def handle(self, endpoint, frame):
        plugin, _, request = self.codec.decode(frame, CLUSTER, (Kind.REQUEST,), first_contact=True)
        if plugin != "mesi" or endpoint != self.leaders[request.group] or self.refusal:
            return super().handle(endpoint, frame)
        if endpoint not in self.dead:
            self.held |= {(request.client, sequence): endpoint for sequence in request.sequences}
        return []

    def finish(self):
        """Respond to the writes that have arrived. Return their number."""
        held, self.held = self.held, {}
        for (client, sequence), endpoint in held.items():
            frames = self.codec.encode_response("mesi", CLUSTER, 1, [sequence], [Written(True, 1)])
            self._deliver(client, endpoint, frames)
        self._notify()
        return len(held)

    def pass_time(self, seconds):
        for _ in range(round(seconds * 10)):
            self.now += 0.1
            for client in self.clients.values():
                client.pass_time(0.1)
            self._notify()

    def _notify(self):
        for endpoint, room in self.rooms.items():
            for client, grant in list(room.advance(self.now)):
                frames = self.codec.encode_notification("session", CLUSTER, [grant])
                self._deliver(client, endpoint, frames)

    def _deliver(self, number, endpoint, frames):
        if client := self.clients.get(number):
            for frame in frames:
                client.core.receive(endpoint, frame, client.now)
            client.exchange()


def write(client, size=LARGE):
    call = Call("mesi", Set("c", "k", bytes(size)), group=1)
    client.submit(call)
    client.exchange()
    return call


def test_a_node_gets_no_more_large_writes_at_once_than_it_has_room_for():
    nodes = SmallNodes()
    calls = [write(client) for client in nodes.connect(20) for _ in range(2)]
    batches = list(iter(nodes.finish, 0))
    assert max(batches) == 2 and sum(batches) == 40
    assert all(type(call.result) is Written for call in calls)
    nodes.pass_time(3)
    asked = nodes.asked
    nodes.pass_time(10)
    assert nodes.asked == asked and not any(room.reserved_bytes for room in nodes.rooms.values())


def test_small_writes_ask_for_nothing_and_pass_the_large_ones_of_other_clients():
    nodes = SmallNodes()
    *crowd, other = nodes.connect(10)
    write(other, 100)
    assert (nodes.finish(), nodes.asked) == (1, 0)
    for client in crowd:
        write(client)
    small = write(other, 100)
    nodes.finish()
    assert type(small.result) is Written


def test_a_node_of_an_older_release_is_never_asked():
    nodes = SmallNodes(unreserved_bytes=0)
    for client in nodes.connect(5):
        write(client)
    assert (nodes.finish(), nodes.asked) == (5, 0)


def test_the_room_of_a_client_that_died_returns():
    nodes = SmallNodes()
    *dead, last = nodes.connect(3)
    for client in dead:
        write(client)
        del nodes.clients[client.core.client]
    call = write(last)
    nodes.finish()
    nodes.pass_time(2.2)
    nodes.finish()
    assert type(call.result) is Written


def test_a_waiting_write_follows_its_partition_to_another_leader():
    nodes = SmallNodes()
    calls = [write(client) for client in nodes.connect(5)]
    nodes.held.clear()
    nodes.kill(nodes.leaders[1])
    nodes.lead(1, ENDPOINTS[2])
    for _ in range(30):
        nodes.pass_time(0.1)
        assert nodes.finish() <= 2 + 2, "two had room at the old leader, and are sent again"
    assert all(type(call.result) is Written for call in calls)


def test_a_write_that_never_got_room_fails_without_doubt():
    nodes = SmallNodes()
    (client,) = nodes.connect()
    nodes.dead += ENDPOINTS
    call = write(client)
    nodes.pass_time(30)
    assert type(call.result) is Unavailable


@pytest.mark.parametrize("size", [100, LARGE])
def test_a_user_whom_the_node_refuses_gets_that_error(size):
    nodes = SmallNodes()
    (client,) = nodes.connect()
    nodes.refusal = Failure(Code.PERMISSION_DENIED, "unknown user")
    nodes.refuse = lambda *_: nodes.refusal
    assert write(client, size).result == nodes.refusal


def test_a_client_whose_write_took_long_asks_in_the_line_of_the_slow():
    nodes = SmallNodes()
    (client,) = nodes.connect()
    room = nodes.rooms[nodes.leaders[1]]
    for seconds, is_slow in ((0.5, True), (0.0, False)):
        write(client)
        nodes.pass_time(seconds)
        nodes.finish()
        write(client)
        assert bool(room._slow.reserved_bytes) == is_slow
        nodes.finish()


def control_writes(client, count, size):
    """Submit a third party's operations to group 0, which never responds to them."""
    client.core._control_calls.add_plugins(["mesi"])
    client.lose = lambda _, frame: len(frame) > size
    calls = [Call("mesi", Set("c", "k", bytes(size))) for _ in range(count)]
    client.submit(*calls)
    client.exchange()
    return calls


@pytest.mark.parametrize(("count", "size"), [(1, LARGE), (10, 10_000)])
def test_operations_in_group_0_wait_for_room(count, size):
    nodes = SmallNodes()
    nodes.leaders[1] = nodes.leader
    *others, client = nodes.connect(3)
    for other in others:
        write(other)
    calls = control_writes(client, count, size)
    assert sum(size for call in calls if call.state == SENT) < 16 << 10
    nodes.finish()
    assert all(call.state == SENT for call in calls)


def test_a_client_of_group_0_alone_gives_its_room_back():
    nodes = SmallNodes()
    client = TallyClient(nodes)
    (call,) = control_writes(client, 1, LARGE)
    assert nodes.rooms[nodes.leader].reserved_bytes
    client.core._control_calls.finish(call, None)
    client.exchange()
    assert not nodes.rooms[nodes.leader].reserved_bytes


def test_an_operation_in_group_0_times_out_while_its_leader_is_silent():
    nodes = SmallNodes()
    client = TallyClient(nodes, timeout=2.0)
    client.acquire("opens the session")
    nodes.dead += ENDPOINTS
    (call,) = control_writes(client, 1, LARGE)
    client.pass_time(3)
    assert type(call.result) is Unavailable


class Store(Operation, frozen=True, tag=6):
    value: bytes


@declare(urgent=True)
class Renew(Operation, frozen=True, tag=7):
    value: bytes


class Poll(Query, frozen=True, tag=8):
    value: bytes
    linger_us: int = 0


def blocked_client():
    """A client of a third-party plugin, while others have all of the node's credit."""
    nodes = SmallNodes()
    *others, client = nodes.connect(3)
    for other in others:
        write(other)
    roles = message_types((*PingedTally.messages, Store, Renew, Poll))
    types = {one.name: MessageTypes(**message_types(one.messages)) for one in builtin()}
    client.core.set_codec(Codec({**types, "tally": MessageTypes(**roles)}), ["tally"])
    client.lose = lambda _, frame: b"payload" in frame
    return nodes, client


@pytest.mark.parametrize("kind", [Store, Renew, Poll])
def test_a_plugins_large_call_needs_credit_even_if_it_waits_or_is_urgent(kind):
    nodes, client = blocked_client()
    call = Call("tally", kind(b"payload" + bytes(LARGE)), group=1, waits=kind is not Renew)
    client.submit(call)
    client.exchange()
    assert call.state != SENT
    nodes.finish()
    assert call.state == SENT


@pytest.mark.parametrize("kind", [Renew, Poll])
def test_a_plugins_small_poll_or_urgent_call_overtakes_its_large_calls(kind):
    _, client = blocked_client()
    large = Call("tally", Store(bytes(LARGE)), group=1)
    small = Call("tally", kind(b"payload"), group=1, waits=kind is Poll)
    client.submit(large, small)
    client.exchange()
    assert large.state != SENT and small.state == SENT
