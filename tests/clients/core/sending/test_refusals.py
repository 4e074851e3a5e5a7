"""A call that raises an error which promises no effect has had none."""

import pytest

from coterie.bench.verification.simulation.counter import AddHere
from coterie.bus.codec import Codec, MessageTypes
from coterie.clients.core.core import Call
from coterie.clients.errors import Indeterminate
from coterie.protocols.coordination import table
from coterie.protocols.coordination.messages import CheckFence
from coterie.protocols.errors import Code
from coterie.protocols.lock.messages import Acquire
from coterie.protocols.plugin import Failure, Operation, Query
from coterie.protocols.registry import builtin
from coterie.protocols.versions import CLUSTER, CLUSTER_VERSION, since
from coterie.protocols.wire import message_types

from support.client_harness import Cluster, CoreClient
from support.partition_harness import PartitionedCluster, PingedTally, TallyClient

PROMISING = [Code.UNSUPPORTED, Code.NO_STORE]


@since(CLUSTER_VERSION + 1)
class NewWrite(Operation, frozen=True, tag=6):
    pass


@since(CLUSTER_VERSION + 1)
class NewRead(Query, frozen=True, tag=7):
    pass


@pytest.fixture
def client():
    """It knows the routes, and is one cluster version ahead of the nodes."""
    client = TallyClient(PartitionedCluster())
    messages = {plugin.name: plugin.messages for plugin in builtin()}
    messages["tally"] = (*PingedTally.messages, NewWrite, NewRead)
    types = {name: MessageTypes(**message_types(own)) for name, own in messages.items()}
    client.core.set_codec(Codec(types), ["tally"])
    client.get(1)
    client.add(client.core.group_of("k"), 0)
    return client


def report_upgrade(client, endpoint):
    client.core.nodes.supported[endpoint] = (0, {CLUSTER: CLUSTER_VERSION + 1})


def test_a_thread_sends_no_write_that_the_node_cannot_decode(client):
    call, direct = Call("tally", NewWrite(), key="k"), client.core.direct
    attempt = direct.prepare(call, call.operation, client.now)
    assert not direct.encode(attempt)
    report_upgrade(client, attempt.endpoint)
    assert direct.encode(attempt)


def test_a_thread_sends_no_read_that_the_node_cannot_decode(client):
    call, endpoint = Call("tally", NewRead()), client.cluster.leader
    assert not client.core.direct.encode_read(endpoint, call, [1])
    report_upgrade(client, endpoint)
    assert client.core.direct.encode_read(endpoint, call, [1])


def test_a_write_that_was_only_withheld_is_unsupported_at_once(client):
    call = Call("tally", NewWrite(), key="k")
    client.submit(call)
    client.exchange()  # The nodes' codec would raise if the request came.
    client.pass_time(0.01)
    assert call.result.code is Code.UNSUPPORTED


def test_a_write_that_a_newer_node_may_have_applied_is_not_unsupported(client):
    cluster, group = client.cluster, client.core.group_of("k")
    newer = cluster.leaders[group]
    report_upgrade(client, newer)
    client.lose = lambda endpoint, frame: endpoint == newer
    call = Call("tally", NewWrite(), key="k", waits=True)
    client.submit(call)
    client.exchange()
    cluster.kill(newer)
    older = next(one for one in cluster.leaders.values() if one)
    cluster.lead(group, older)
    cluster.elect(older)
    client.pass_time(10)
    assert type(call.result) is Indeterminate and "coterie upgrade finish" in str(call.result)


def refuse_resends(client, call, code):
    """Submit a call, keep its first copy back, and have the later ones refused. Return the first
    copy's arguments for `arrive`."""
    client.lose = lambda endpoint, frame: True
    client.core.submit(call, client.now)
    client.exchange()
    first, refused = client.sent[-1], []

    def refuse(plugin, operation):
        if operation == call.operation:
            refused.append(operation)
            return Failure(code, "refused")

    client.lose, client.cluster.refuse = lambda endpoint, frame: False, refuse
    client.pass_time(2.5)
    assert refused
    return first


@pytest.fixture(params=["partition", "control"])
def writing(request, client):
    """A client, and a write that it has not submitted."""
    if request.param == "partition":
        return client, Call("tally", AddHere(1), key="k", waits=True)
    client = CoreClient(Cluster())
    client.acquire("opens the session")
    return client, Call("coordination", CheckFence("fence", 1), waits=True)


@pytest.mark.parametrize("code", PROMISING)
def test_a_refused_resend_leaves_the_outcome_to_the_first_copy(writing, code):
    client, call = writing
    first = refuse_resends(client, call, code)
    client.cluster.refuse = lambda plugin, operation: None
    client.arrive(*first)
    assert call.completed and not isinstance(call.result, Failure | Exception)


def test_a_call_fails_once_all_its_copies_are_refused(writing):
    client, call = writing
    client.arrive(*refuse_resends(client, call, Code.UNSUPPORTED))
    assert call.result == Failure(Code.UNSUPPORTED, "refused")


def test_a_call_whose_first_copy_is_lost_ends_as_indeterminate(writing):
    client, call = writing
    refuse_resends(client, call, Code.UNSUPPORTED)
    client.pass_time(10)
    assert type(call.result) is Indeterminate and "refused" in str(call.result)


def test_a_call_at_a_limit_fails_at_once_although_a_copy_is_lost(writing):
    client, call = writing
    refuse_resends(client, call, Code.NO_ROOM)
    assert call.result == Failure(Code.NO_ROOM, "refused")


def test_a_late_copy_of_a_call_at_a_limit_has_no_effect(monkeypatch):
    client = CoreClient(Cluster())
    client.acquire("opens the session")
    call = Call("coordination", CheckFence("fence", 2))
    client.lose = lambda endpoint, frame: True
    client.core.submit(call, client.now)
    client.exchange()
    first, client.lose = client.sent[-1], lambda endpoint, frame: False
    with monkeypatch.context() as patch:
        patch.setattr(table, "FENCES_MAX", 0)
        client.pass_time(2.5)
    assert call.result == table.FENCES_FULL
    client.arrive(*first)
    assert not client.cluster.replica.machines["coordination"].store.fences.tokens


def test_the_first_copy_of_a_refused_acquire_holds_nothing():
    client = CoreClient(Cluster())
    client.acquire("opens the session")
    call = Call("lock", Acquire("b"), waits=True)
    first = refuse_resends(client, call, Code.UNSUPPORTED)
    client.cluster.refuse = lambda plugin, operation: None
    client.arrive(*first)
    assert call.result.code is Code.UNSUPPORTED and "b" not in client.cluster.locks()
