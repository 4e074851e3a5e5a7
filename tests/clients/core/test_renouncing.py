"""A failover costs an idle near cache one message for each new home."""

import random

from coterie.bus.frame import Kind
from coterie.clients.core.cache.plugin import PLUGIN, CacheClientPlugin
from coterie.clients.runtime.wire_codec import codec_for
from coterie.protocols.mesi.messages import LineGrants, NearNotification

from support.client_harness import CLUSTER, ENDPOINTS
from support.partition_harness import PartitionedCluster, TallyClient


def test_a_client_answers_the_node_that_asks_and_no_other():
    client = TallyClient(PartitionedCluster())
    client.get(1)  # It learns the leaders, which are about to be out of date.
    core, codec = client.core, codec_for([])
    core.set_codec(codec, [])
    plugin = CacheClientPlugin(core, lambda: client.now, ENDPOINTS, random.Random(1), 5.0)
    core.add_plugin(plugin)
    plugin.open_lru("c", 10)
    asked = [(ENDPOINTS[(group + 1) % 3], group, term) for term in (2, 3) for group in range(1, 7)]
    for endpoint, group, term in asked:
        request = NearNotification(group, LineGrants(term, renounce=True))
        [frame] = codec.encode_notification(PLUGIN, CLUSTER, [request])
        core.receive(endpoint, frame, client.now)
    answered = []
    for endpoint, frame in core.flush(client.now):
        _, _, request = codec.decode(frame, CLUSTER, (Kind.REQUEST,))
        [answer] = request.operations
        answered.append((endpoint, request.group, answer.line_requests.renounced))
    assert answered == asked
