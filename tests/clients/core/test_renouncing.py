"""A failover costs an idle near cache one message for each new home."""

import random

from coterie.bus.frame import Kind
from coterie.clients.core.cache.plugin import PLUGIN, CacheClientPlugin
from coterie.clients.runtime.wire_codec import codec_for
from coterie.protocols.mesi.messages import LineGrants, NearNotification

from support.client_harness import CLUSTER, ENDPOINTS
from support.partition_harness import PartitionedCluster, TallyClient

CODEC = codec_for([])


def idle_client():
    client = TallyClient(PartitionedCluster())
    client.get(1)  # It learns the leaders, which are about to be out of date.
    client.core.set_codec(CODEC, [])
    plugin = CacheClientPlugin(client.core, lambda: client.now, ENDPOINTS, random.Random(1), 5.0)
    client.core.add_plugin(plugin, client.now)
    plugin.open_lru("c", 10)
    return client


def ask(client, endpoint, group, term):
    request = NearNotification(group, LineGrants(term, renounce=True))
    [frame] = CODEC.encode_notification(PLUGIN, CLUSTER, [request])
    client.core.receive(endpoint, frame, client.now)


def test_a_client_answers_the_node_that_asks_once_and_no_other():
    client = idle_client()
    asked = [(ENDPOINTS[(group + 1) % 3], group, term) for term in (2, 3) for group in range(1, 7)]
    for endpoint, group, term in asked:
        ask(client, endpoint, group, term)
        ask(client, endpoint, group, term)
    answered = []
    for endpoint, frame in client.core.flush(client.now):
        _, _, request = CODEC.decode(frame, CLUSTER, (Kind.REQUEST,))
        [answer] = request.operations
        answered.append((endpoint, request.group, answer.line_requests.renounced))
    assert answered == asked


def test_later_calls_avoid_the_leader_that_the_asking_node_has_replaced():
    client = idle_client()
    old = client.core.leader_of(1)
    new = next(endpoint for endpoint in ENDPOINTS if endpoint != old)
    homes = []
    client.core.leader_handlers.append(lambda endpoint, led, _: homes.append((endpoint, led[0][0])))
    ask(client, new, 1, 99)
    assert old is not None
    assert client.core.leader_of(1) is None
    assert homes == [(new, 1)]
