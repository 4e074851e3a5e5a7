"""The client core when every response takes 300 ms: a round trip to the leader, and its commit."""

from coterie.bus.frame import Kind
from coterie.clients.core.calls import RESPONSE_GRACE_S
from coterie.clients.core.sending.nodes import Nodes
from coterie.protocols.lock.messages import Granted
from coterie.protocols.session.messages import Locate

from support.client_harness import CLUSTER, ENDPOINTS, Cluster, CoreClient
from support.queue_harness import QueueClient, QueueCluster, bodies

ROUND_TRIP_S, RESPONSE_S = 0.15, 0.3


class Distant:
    def __init__(self, cluster, **settings):
        self.in_transit = []
        self.response_s = RESPONSE_S
        super().__init__(cluster, **settings)

    def arrive(self, endpoint, frame):
        self.in_transit.append((self.now + self.delay(frame), endpoint, frame))

    def delay(self, frame):
        return self.response_s

    def run(self, seconds):
        for _ in range(round(seconds * 100)):
            self.pass_time(0.01)
            due = [one for one in self.in_transit if one[0] <= self.now]
            self.in_transit = [one for one in self.in_transit if one[0] > self.now]
            for _, endpoint, frame in due:
                super().arrive(endpoint, frame)
            self.exchange()

    def wait(self, call):
        for _ in range(500):
            if call.completed:
                return call
            self.run(0.01)
        raise AssertionError("no result within 5 s")


class DistantClient(Distant, CoreClient):
    pass


class QuickLocateClient(DistantClient):
    """`Locate` needs no commit, so it takes only the round trip."""

    def delay(self, frame):
        *_, request = self.cluster.codec.decode(frame, CLUSTER, (Kind.REQUEST,), first_contact=True)
        return ROUND_TRIP_S if type(request.operations[0]) is Locate else self.response_s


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


def test_a_short_session_stays_alive():
    client = DistantClient(Cluster(), session_ttl=3)
    session = client.wait(client.acquire("a")).session
    client.run(10)
    assert not session.is_lost(client.now)


def test_waits_grow_when_a_distant_leader_commits_more_slowly():
    client = QuickLocateClient(Cluster())
    client.wait(client.acquire("a"))
    client.response_s = 0.7
    client.run(2)
    for _ in range(30):
        client.run(0.1)
        assert client.core.nodes.allow_for_latency(RESPONSE_GRACE_S) > 0.7
    assert type(client.wait(client.acquire("b", timeout=0.01)).result) is Granted


def test_waits_are_short_again_soon_after_an_outage():
    nodes = Nodes(ENDPOINTS)
    nodes.observe_response(10.0, 70.0)
    nodes.observe_response(75.0, 75.001)
    assert nodes.allow_for_latency(0) < 0.05
