"""The topic plugin and its client side, joined by a network that the test controls."""

import pytest

from coterie.clients.core.calls import Completions
from coterie.clients.core.topics import feed as client_feed
from coterie.clients.core.topics.plugin import RENEW_S, TopicClientPlugin
from coterie.clients.core.topics.records import (
    PublishRequest,
    Subscriber,
    SubscribeRequest,
    UnsubscribeRequest,
)
from coterie.clients.errors import Indeterminate, Unavailable
from coterie.nodes.engine.engine import Effects
from coterie.nodes.server.bulk_output import BulkOutput, OutputLimits
from coterie.protocols.errors import Code
from coterie.protocols.plugin import Cancel, Failure, Request
from coterie.protocols.topic import feeds
from coterie.protocols.topic.messages import (
    BODY_BYTES_MAX,
    FEED_S,
    PLUGIN,
    Publish,
    Relayed,
    UpdateFeed,
)
from coterie.protocols.topic.plugin import RETURN_S, TopicPlugin

from support.fake_port import FakePort

GROUP = 1


class Leader(FakePort):
    """While `deposed`, it believes that it leads, but no majority confirms that."""

    node = "n"

    def __init__(self, term=1):
        self.time = 0.0
        self.term = term
        self.deposed = False
        self.reads = 0
        self.notifications = []
        self.plugin = TopicPlugin()
        self.plugin.start(self)
        self.plugin.on_leader(GROUP, self.node, term)
        self.time += RETURN_S

    def now(self):
        return self.time

    def leader(self, group):
        return self.node, self.term

    def read(self, group, token):
        self.reads += 1
        if self.deposed:
            self.plugin.on_failed(group, token, Failure(Code.NOT_LEADER))
        else:
            self.plugin.on_read(group, token)

    def reply(self, request, results):
        [self.result] = results

    def notify(self, client, notification):
        self.notifications.append((client, notification))

    def ask(self, client, query):
        self.plugin.on_request(Request(PLUGIN, client, 0, GROUP, 0, 0, [1], [query]))
        self.plugin.check()
        return self.result

    def take(self):
        taken = self.notifications
        self.notifications = []
        return taken


class Client:
    """Stands in for the core, with one partition."""

    partitions = 1
    closing = False

    def __init__(self, number, leader):
        self.client = number
        self.leader = leader
        self.watch = self
        self.poll_handlers = []
        self.calls = []
        self.complete = Completions().complete
        self.topics = TopicClientPlugin(self, acknowledge_bytes=100)

    def renew(self, now):
        pass

    def group_of(self, name):
        return GROUP

    def submit(self, call, now):
        self.calls.append(call)

    def request(self, request):
        self.topics.submit(request, 0.0)
        return request

    def next_call(self):
        self.topics.flush(0.0)
        return self.calls.pop(0) if self.calls else None

    def run(self):
        while call := self.next_call():
            self.complete(call, self.leader.ask(self.client, call.operation))

    def subscribe(self, topic="t", max_length=100, max_bytes=10_000):
        request = self.request(
            SubscribeRequest(subscriber=Subscriber(topic, max_length, max_bytes))
        )
        self.run()
        assert request.completed and request.result is None
        return request.subscriber

    def publish(self, *bodies, topic="t"):
        requests = [self.request(PublishRequest(topic=topic, body=body)) for body in bodies]
        self.run()
        return [request.result for request in requests]

    def receive(self, notifications=None):
        for client, notification in self.leader.take() if notifications is None else notifications:
            if client == self.client:
                self.topics.on_notification(notification, 0.0)
        self.run()

    def follow(self, leader):
        self.leader = leader
        self.topics.on_leader(GROUP, leader.term, 0.0)
        self.run()


@pytest.fixture
def leader():
    return Leader()


@pytest.fixture
def reader(leader):
    return Client(1, leader)


@pytest.fixture
def writer(leader):
    return Client(2, leader)


def read(subscriber):
    return list(iter(subscriber.take, None))


def test_each_subscription_gets_its_topic_in_order(reader, writer):
    first, second, other = reader.subscribe(), reader.subscribe(), reader.subscribe("other")
    assert writer.publish(b"a", b"b") == [1, 1] and writer.publish(b"c", topic="nobody") == [0]
    reader.receive()
    assert read(first) == read(second) == [(b"a", False), (b"b", False)] and not read(other)


def test_a_batch_of_several_topics_keeps_its_order_and_is_built_once(leader, reader, writer):
    first, second = reader.subscribe("a"), reader.subscribe("b")
    leader.ask(7, UpdateFeed(0, 1, add=("b", "a")))
    for number, topic in enumerate("abcab"):
        writer.request(PublishRequest(topic=topic, body=b"%d" % number))
    writer.run()
    [(_, one), (_, other)] = leader.notifications
    assert one.rows is other.rows
    reader.receive()
    assert read(first) == [(b"0", False), (b"3", False)]
    assert read(second) == [(b"1", False), (b"4", False)]


def test_a_lost_notification_flags_the_next_message(leader, reader, writer):
    subscriber = reader.subscribe()
    writer.publish(b"lost")
    late = leader.take()
    writer.publish(b"a", b"b")
    reader.receive()
    reader.receive(late)
    assert read(subscriber) == [(b"a", True), (b"b", False)]


def test_a_retry_at_the_next_leader_is_not_delivered_again(leader, reader, writer):
    subscriber = reader.subscribe()
    writer.request(PublishRequest(topic="t", body=b"once"))
    call = writer.next_call()
    leader.ask(writer.client, call.operation)
    reader.receive()
    successor = writer.leader = Leader(term=2)
    reader.follow(successor)
    writer.complete(call, successor.ask(writer.client, call.operation))
    writer.publish(b"next")
    reader.receive()
    assert [body for body, _ in read(subscriber)] == [b"once", b"next"]


def test_a_new_leader_flags_the_next_message(reader, writer):
    subscriber = reader.subscribe()
    writer.leader = Leader(term=2)
    writer.publish(b"lost")
    reader.follow(writer.leader)
    writer.publish(b"a", b"b")
    reader.receive()
    assert read(subscriber) == [(b"a", True), (b"b", False)]


def test_a_deposed_leader_neither_relays_nor_subscribes(leader):
    leader.deposed = True
    assert leader.ask(1, Publish(((1, "t", b""),))) == Failure(Code.NOT_LEADER)
    assert leader.ask(1, UpdateFeed(0, 1, add=("t",))) == Failure(Code.NOT_LEADER)


def test_a_new_leader_lets_subscribers_return_first(leader, reader):
    leader.plugin.on_leader(GROUP, leader.node, 2)
    reader.subscribe()
    assert leader.ask(2, Publish(((1, "t", b""),))).code is Code.BUSY
    leader.time += RETURN_S
    assert leader.ask(2, Publish(((1, "t", b""),))).subscribers == (1,)


def test_a_late_update_changes_nothing(leader):
    opening = UpdateFeed(0, 1, add=("a",))
    epoch = leader.ask(1, opening).epoch
    removal = UpdateFeed(epoch, 2, remove=("a",))
    for update in (removal, UpdateFeed(epoch, 3, add=("a", "b")), removal, opening):
        assert leader.ask(1, update).epoch == epoch
    assert leader.ask(2, Publish(((1, "a", b""), (2, "b", b"")))).subscribers == (1, 1)


@pytest.mark.parametrize("limits", [{"max_length": 2}, {"max_bytes": 5}])
def test_a_full_buffer_drops_the_oldest(reader, writer, limits):
    slow, fast = reader.subscribe(**limits), reader.subscribe()
    writer.publish(b"aa", b"bb", b"cc", b"dd")
    reader.receive()
    assert read(slow) == [(b"cc", True), (b"dd", False)]
    assert [missed for _, missed in read(fast)] == [False] * 4


def test_a_stalled_client_is_sent_one_window_and_then_goes_on(leader, reader, writer):
    leader.plugin.feeds.window_bytes = 1_000
    subscriber = reader.subscribe()
    for _ in range(50):
        writer.publish(bytes(200))
    assert len(leader.notifications) == 4 and leader.plugin.status()["dropped"] == 46
    reader.receive()
    writer.publish(b"later")
    reader.receive()
    assert read(subscriber) == [(bytes(200), False)] * 4 + [(b"later", True)]


def test_a_lost_window_opens_again(leader, reader, writer):
    leader.plugin.feeds.window_bytes = 100
    subscriber = reader.subscribe()
    writer.publish(bytes(200))
    leader.take()
    reader.topics.on_deadline(RENEW_S)
    reader.run()
    writer.publish(b"later")
    reader.receive()
    assert read(subscriber) == [(b"later", True)]


def test_idle_subscriptions_share_one_renewal_that_wakes_no_group(leader, reader):
    for number in range(50):
        reader.subscribe(f"t{number}")
    reads = leader.reads
    assert reader.topics.deadline() == RENEW_S
    reader.topics.on_deadline(RENEW_S)
    call = reader.next_call()
    assert not reader.calls and not call.operation.add
    assert leader.ask(reader.client, call.operation).epoch and leader.reads == reads


def test_a_feed_ends_with_its_last_subscription_or_by_expiry(leader, reader, writer):
    reader.request(UnsubscribeRequest(subscriber=reader.subscribe()))
    reader.run()
    reader.topics.on_deadline(RENEW_S)
    assert leader.plugin.deadline() is None and reader.topics.deadline() is None
    subscriber = reader.subscribe()
    leader.time += FEED_S
    assert leader.plugin.deadline() == leader.time
    leader.plugin.on_deadline()
    assert writer.publish(b"lost") == [0] and leader.plugin.status()["topics"] == {}
    reader.topics.on_deadline(2 * RENEW_S)
    reader.run()
    writer.publish(b"a")
    reader.receive()
    assert read(subscriber) == [(b"a", True)]


def test_a_denied_topic_fails_alone(writer):
    denied = Failure(Code.PERMISSION_DENIED, "", ("no",))
    for make in (
        lambda topic: PublishRequest(topic=topic, body=b""),
        lambda topic: SubscribeRequest(subscriber=Subscriber(topic, 1, 1)),
    ):
        no, yes = writer.request(make("no")), writer.request(make("yes"))
        writer.complete(writer.next_call(), denied)
        writer.run()
        assert no.result == denied and yes.completed and not yes.result


def test_an_outage_fails_the_waiting_messages_with_the_sent_ones(writer):
    sent = writer.request(PublishRequest(topic="t", body=b""))
    call = writer.next_call()
    waiting = writer.request(PublishRequest(topic="t", body=b""))
    assert writer.next_call() is None
    call.copies = 1
    writer.complete(call, Unavailable("no leader"))
    assert (type(sent.result), type(waiting.result)) == (Indeterminate, Unavailable)


def test_tables_are_bounded(leader, reader, monkeypatch):
    monkeypatch.setattr(feeds, "FEED_TOPICS_MAX", 3)
    monkeypatch.setattr(feeds, "SUBSCRIPTIONS_MAX", 6)
    monkeypatch.setattr(client_feed, "PUBLISHERS_MAX", 2)
    assert leader.ask(7, UpdateFeed(0, 1, add=tuple("abcd"))).code is Code.NO_ROOM
    assert leader.ask(7, UpdateFeed(0, 2, add=tuple("abc"))).epoch
    reader.subscribe()
    assert leader.ask(8, UpdateFeed(0, 1, add=("a",))).code is Code.NO_ROOM
    for number in range(10, 20):
        Client(number, leader).publish(b"")
    reader.receive()
    assert len(reader.topics._feeds[GROUP]._last_numbers) == 2


@pytest.mark.parametrize(
    ("query", "code"),
    [
        (Publish(((1, "", b""),)), Code.BAD_NAME),
        (UpdateFeed(0, 1, add=("a\n",)), Code.BAD_NAME),
        (Publish(((1, "t", bytes(BODY_BYTES_MAX + 1)),)), Code.TOO_LARGE),
        (Publish(((1, "t", bytes(BODY_BYTES_MAX)),) * 2), Code.TOO_LARGE),
        (UpdateFeed(0, 1, add=("t",) * 1_001), Code.TOO_LARGE),
        (Cancel(1), Code.MALFORMED),
    ],
)
def test_invalid_requests_are_refused(leader, query, code):
    assert leader.ask(1, query).code is code


def test_a_wide_fan_out_is_spread_over_turns_in_order():
    output = BulkOutput(OutputLimits(turn_bytes=50_000))
    relayed = [
        Relayed(1, 1, n, size, b"", ((n, "t", bytes(size)),)) for n, size in enumerate((40_000, 1))
    ]
    effects = Effects(notifications={(route, PLUGIN): list(relayed) for route in range(5)})
    sent = {route: [] for route in range(5)}
    turns = 0
    while not turns or output.waiting_bytes:
        output.pace(effects)
        for (route, _), notifications in effects.notifications.items():
            sent[route] += notifications
        effects = Effects()
        turns += 1
    assert turns >= 3 and all(received == relayed for received in sent.values())
