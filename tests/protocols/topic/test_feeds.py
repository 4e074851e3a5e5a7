"""The topic plugin and its client side, joined by a network that the test controls."""

from itertools import chain

import pytest

from coterie.clients.core.calls import Completions
from coterie.clients.core.policy import QUIET_S
from coterie.clients.core.topics import feed as client_feed
from coterie.clients.core.topics.plugin import RENEW_S, TopicClientPlugin
from coterie.clients.core.topics.records import (
    PublishRequest,
    Subscriber,
    SubscribeRequest,
    UnsubscribeRequest,
)
from coterie.clients.errors import Indeterminate, Unavailable
from coterie.protocols.allowances import Allowance
from coterie.protocols.errors import Code, definite
from coterie.protocols.plugin import Cancel, Failure, Request
from coterie.protocols.topic import feeds
from coterie.protocols.topic.messages import (
    BODY_BYTES_MAX,
    FEED_S,
    PLUGIN,
    FeedState,
    Publish,
    Published,
    UpdateFeed,
    size_of,
)
from coterie.protocols.topic.plugin import RETURN_S, TopicPlugin
from coterie.protocols.topic.relay import REFUSED, RelayLimits

from support.fake_port import FakePort

GROUP = 1


class Leader(FakePort):
    """While `deposed`, it believes that it leads, but no majority confirms that."""

    node = "n"

    def __init__(self, term=1, **limits):
        self.time = 0.0
        self.term = term
        self.deposed = False
        self.reads = 0
        self.notifications = []
        self.responses = []
        self.plugin = TopicPlugin(Allowance(256 << 20))
        self.plugin.limits = RelayLimits(**limits)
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
        self.responses += results

    def notify(self, client, notification):
        self.notifications.append((client, notification))

    def send(self, client, *queries):
        sequences = list(range(len(queries)))
        self.plugin.on_request(Request(PLUGIN, client, 0, GROUP, 0, 0, sequences, queries))

    def ask(self, client, query):
        self.plugin.flush()
        self.send(client, query)
        self.plugin.check()
        return self.responses.pop()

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
        self.calls = []
        self.complete = Completions().complete
        self.topics = TopicClientPlugin(self, acknowledge_bytes=100)

    def watch_leaders(self, now):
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
    assert reader.topics.deadline() == QUIET_S
    reader.topics.on_deadline(QUIET_S)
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


# Fan-out

CROWD = range(1_000, 1_450)


def subscribe_all(leader, clients, *topics):
    for client in clients:
        leader.plugin.feeds.update(GROUP, 1, client, UpdateFeed(0, 1, add=topics), leader.time)


def message(topic="t", size=0):
    return Publish(((1, topic, bytes(size)),))


def run_turns(leader):
    """Return the notifications of this turn and of each further one that is due."""
    turns = [leader.take()]
    while leader.plugin.deadline() == leader.time:
        leader.plugin.flush()
        leader.plugin.check()
        turns.append(leader.take())
    return turns


@pytest.mark.parametrize(
    ("publishers", "publish"),
    [
        (100, message()),
        (1, message(size=BODY_BYTES_MAX)),
        (1, Publish(tuple((n, "t", b"") for n in range(1, 1_001)))),
        (1, Publish(tuple((n, f"t{n}", b"") for n in range(1, 101)))),
    ],
)
def test_a_turn_relays_only_so_much(leader, publishers, publish):
    subscribe_all(leader, CROWD, *{topic for _, topic, _ in publish.rows})
    for client in range(publishers):
        leader.send(client, publish)
    turns = run_turns(leader)
    for turn in turns:
        assert len({client for client, _ in turn}) <= 64
        assert len(turn) <= 1_024 + publishers
        assert sum(relayed.size for _, relayed in turn) <= 3 << 20
    positions = dict.fromkeys(CROWD, 0)
    for client, relayed in chain.from_iterable(turns):
        assert (relayed.position, relayed.rows) == (positions[client], publish.rows)
        positions[client] += relayed.size
    assert set(positions.values()) == {publishers * size_of(publish.rows)}
    assert leader.responses == [Published((len(CROWD),) * len(publish.rows))] * publishers


def test_waiting_publishes_reach_a_subscriber_in_one_turn(leader):
    subscribe_all(leader, CROWD, "t")
    for client in range(100):
        leader.send(client, message())
    assert sum(CROWD[0] in dict(turn) for turn in run_turns(leader)) == 2


def test_a_publish_is_answered_after_its_last_notification_and_a_renewal_at_once(leader):
    subscribe_all(leader, CROWD, "t")
    leader.send(1, message(), UpdateFeed(0, 1))
    assert [type(result) for result in leader.responses] == [FeedState]
    run_turns(leader)
    assert leader.responses[1:] == [Published((len(CROWD),))]


def test_a_quiet_topic_overtakes_busy_ones(leader):
    subscribe_all(leader, CROWD, "a", "b")
    subscribe_all(leader, range(10), "quiet")
    for client in range(2):
        leader.send(client, message("ab"[client], size=100_000))
    leader.send(7, message("quiet"))
    leader.plugin.flush()
    assert leader.responses == [Published((10,))]


def test_a_resent_publish_is_not_relayed_beside_the_first_copy(leader):
    subscribe_all(leader, CROWD, "t")
    leader.send(1, message())
    leader.send(1, message())
    assert sum(map(len, run_turns(leader))) == len(CROWD)
    assert leader.responses == [REFUSED, Published((len(CROWD),))]


def test_a_copy_that_crosses_the_response_is_not_relayed_and_blocks_nothing(leader):
    subscribe_all(leader, CROWD, "t")
    leader.send(1, message())
    run_turns(leader)
    leader.send(1, message())
    leader.send(1, Publish(((2, "t", b"next"),)))
    bodies = [relayed.rows[0][2] for _, relayed in chain(*run_turns(leader))]
    assert bodies == [b"next"] * len(CROWD)
    assert leader.responses == [Published((len(CROWD),))] * 3


def test_a_response_is_repeated_only_for_the_same_rows_of_a_recent_publisher():
    leader = Leader(answered=2)
    subscribe_all(leader, [9], "t")
    both, second = Publish(((1, "t", b""), (2, "t", b""))), Publish(((2, "t", b""),))

    def is_relayed(client, publish):
        assert leader.ask(client, publish) == Published((1,) * len(publish.rows))
        return bool(leader.take())

    assert is_relayed(1, both) and is_relayed(2, both) and is_relayed(1, second)
    assert is_relayed(3, both) and not is_relayed(1, second) and is_relayed(2, both)
    assert leader.ask(1, Publish(())) == Published(())


def test_a_busy_topic_is_refused_while_others_have_room(leader):
    subscribe_all(leader, CROWD, "t", "other")
    for client in range(10):
        leader.send(client, message(size=BODY_BYTES_MAX))
    leader.send(10, message("other"))
    assert leader.responses == [REFUSED] * 8
    run_turns(leader)
    assert REFUSED not in leader.responses[8:] and len(leader.responses) == 11


def test_a_deposed_leader_stops_relaying_and_leaves_the_outcome_open(leader):
    subscribe_all(leader, CROWD, "t")
    leader.send(1, message())
    leader.plugin.on_leader(GROUP, None, 2)
    leader.plugin.check()
    assert [definite(failure.code) for failure in leader.responses] == [False]
    assert leader.plugin.deadline() is None and leader.plugin.status()["subscriptions"] == 0


def test_a_feed_that_ends_during_a_relay_gets_no_more(leader):
    subscribe_all(leader, CROWD, "t")
    leader.send(1, message())
    leader.send(CROWD[-1], UpdateFeed(0, 2, close=True))
    assert [client for client, _ in chain(*run_turns(leader))] == list(CROWD[:-1])


def test_a_large_publish_waits_for_the_sockets_between_its_subscribers(leader, writer):
    for number in range(3, 8):
        Client(number, leader).subscribe()
    leader.plugin.can_send = lambda: len(leader.notifications) < 2
    writer.request(PublishRequest(topic="t", body=bytes(5_000)))
    leader.send(writer.client, writer.next_call().operation)
    leader.plugin.flush()
    assert len(leader.notifications) == 2 and not leader.responses
    assert leader.plugin.deadline() > leader.now(), "it does not spin"
    leader.plugin.can_send = lambda: True
    leader.plugin.flush()
    assert len(leader.notifications) == 5 and leader.responses
