"""The client core when every response takes 300 ms: a round trip to the leader, and its commit."""

from coterie.protocols.lock.messages import Granted

from support.client_harness import Cluster, CoreClient
from support.queue_harness import QueueClient, QueueCluster, bodies

RESPONSE_S = 0.3


class Distant:
    def __init__(self, cluster):
        self.in_transit = []
        super().__init__(cluster)

    def arrive(self, endpoint, frame):
        self.in_transit.append((self.now + RESPONSE_S, endpoint, frame))

    def wait(self, call):
        for _ in range(500):
            if call.completed:
                return call
            self.pass_time(0.01)
            while self.in_transit and self.in_transit[0][0] <= self.now:
                super().arrive(*self.in_transit.pop(0)[1:])
            self.exchange()
        raise AssertionError("no result within 5 s")


class DistantClient(Distant, CoreClient):
    pass


class DistantQueueClient(Distant, QueueClient):
    pass


def test_discovery_accepts_responses_that_later_broadcasts_overtook():
    client = DistantClient(Cluster())
    began = client.now
    assert type(client.wait(client.acquire("a")).result) is Granted
    assert client.now - began < 3.5 * RESPONSE_S


def test_a_short_timeout_acquires_a_free_lock():
    client = DistantClient(Cluster())
    client.wait(client.acquire("a"))
    assert type(client.wait(client.acquire("b", timeout=0.01)).result) is Granted


def test_a_nonblocking_get_waits_for_a_message_that_is_ready():
    cluster = QueueCluster()
    QueueClient(cluster, seed=2).put("jobs", b"a")
    client = DistantQueueClient(cluster)
    assert bodies(client.wait(client.get("jobs", timeout=0))) == [b"a"]
