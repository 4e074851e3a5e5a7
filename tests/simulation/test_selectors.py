"""Workers that serve many queues: what they take, in which order, and what that costs."""

import random

import pytest

from coterie.bench.verification.simulation.users import APP, GUEST
from coterie.clients.core.queues.records import (
    PutRequest,
    Select,
    Selector,
    SettleRequest,
    Subscription,
    Unsubscribe,
)
from coterie.clients.core.queues.selecting.watches import PATIENCE_S
from coterie.protocols.errors import Code
from coterie.protocols.placement.ring import partition_of
from coterie.protocols.queue.delivery.parking import WAKE_S
from coterie.protocols.queue.messages import (
    ACK,
    PARKED_TTL_S,
    Configure,
    DeleteQueue,
    QueueSettings,
    Row,
    Settlement,
)
from coterie.protocols.users.messages import PLUGIN, AddUser, RemoveUser

from support.simulated_fleet import Fleet

pytestmark = pytest.mark.slow

PARTITIONS = 3
SOON_S = 0.1
SETTINGS = QueueSettings(visibility_us=10_000_000)
NAMES = [f"q{number}" for number in range(150)]
A, B, C = (next(n for n in NAMES if partition_of(n, PARTITIONS) == group) for group in (1, 2, 3))
NEIGHBOURS = [name for name in NAMES if partition_of(name, PARTITIONS) == 1]
A2 = NEIGHBOURS[1]


class Site(Fleet):
    def __init__(self):
        super().__init__(partitions=PARTITIONS)
        self.until(lambda: self.leader(2) and self.leader(3), 5)
        self.sender = self.worker()

    def put(self, *names, count=1, **options):
        rows = (Row(b"", **options),) * count
        puts = [PutRequest(key=name, rows=rows, defaults=SETTINGS, waits=True) for name in names]
        for put in puts:
            self.sender._request(put)
        self.until(lambda: all(put.completed for put in puts), 5)

    def administer(self, operation):
        group = partition_of(operation.queue, PARTITIONS)
        call = self.sender.submit("queue", operation, None, group=group, waits=True)
        self.sender.turn()
        self.until(lambda: call.completed, 5)

    def total(self, field):
        return sum(node.engine._plugins["queue"].status()[field] for node in self.nodes.values())

    def proposals(self):
        return sum(node.engine.proposals for node in self.nodes.values())

    def entries(self):
        return self.leader(1).engine.replicas[1].applied


class Picker:
    def __init__(self, site, names, room, ranked=False, **options):
        self.site, self.client, self.held = site, site.worker(), []
        self.selector = Selector(lambda _, leases: self.held.extend(leases), room, **options)
        self.subscriptions = {name: Subscription(name, SETTINGS, True) for name in names}
        ranks = {one: n if ranked else 0 for n, one in enumerate(self.subscriptions.values(), 1)}
        self.client._request(Select(selector=self.selector, ranks=ranks))

    def add_room(self, count):
        self.selector.allowed += count
        self.client._request(Select(selector=self.selector))

    def finish(self, count=1, each_s=0.0, within_s=2.0):
        """Ack the next messages, and return their queues."""
        names = []
        for _ in range(count):
            self.site.until(lambda: self.held, within_s)
            self.site.wait(each_s)
            lease = self.held.pop(0)
            row = Settlement(lease.receipt.id, lease.receipt.token, ACK)
            self.client._request(SettleRequest(key=lease.queue.name, rows=[row], leases=[lease]))
            self.add_room(1)
            names.append(lease.queue.name)
        return names


def test_full_queues_take_turns_and_only_the_room_is_delivered():
    site, names = Site(), NAMES[:20]
    site.put(*names, count=3)
    worker = Picker(site, names, room=2)
    site.wait(1)
    assert len(worker.held) == site.total("delivered") == 2
    assert len(set(worker.finish(20, each_s=0.4))) >= 19
    site.wait(2)
    assert (site.total("delivered"), site.total("leased"), len(worker.held)) == (22, 2, 2)


def test_more_full_queues_than_a_response_lists_all_get_their_turn():
    site = Site()
    site.put(*NAMES, count=10)
    assert set(Picker(site, NAMES, room=4).finish(200, each_s=0.01)) == set(NAMES)


@pytest.mark.parametrize("room", [1, 4, 100])
def test_ranked_queues_are_emptied_in_order(room):
    site, names = Site(), [B, A, C, A2]
    site.put(*names, count=5)
    worker = Picker(site, names, room, ranked=True)
    assert worker.finish(20) == [name for name in names for _ in range(5)]


def test_a_backlog_that_exceeds_its_offer_stays_ahead():
    site = Site()
    site.put(A, B, count=250)
    assert Picker(site, [A, B], room=70, ranked=True).finish(251) == [A] * 250 + [B]


@pytest.mark.parametrize("ttl_us", [0, 10**9])
@pytest.mark.parametrize("other", [A2, B])
def test_only_the_urgent_messages_of_a_later_queue_overtake(other, ttl_us):
    site = Site()
    site.put(A, other, count=20)
    worker = Picker(site, [A, other], room=1, ranked=True)
    site.until(lambda: worker.held, 1)
    site.put(other, count=2, priority=5, ttl_us=ttl_us)
    site.wait(SOON_S)
    worker.add_room(5)
    site.wait(SOON_S)
    assert worker.finish(6) == [A, other, other, A, A, A]


@pytest.mark.parametrize("room", [1, 4, 16])
@pytest.mark.parametrize("bulk", [[A2], [B], NEIGHBOURS[1:40]], ids=["near", "far", "many"])
def test_a_backlog_of_higher_priority_starves_no_queue(bulk, room):
    site = Site()
    site.put(*bulk, count=120, priority=3)
    site.put(A, count=2)
    order = Picker(site, [A, *bulk], room).finish(90, each_s=0.005)
    first, second = (n for n, name in enumerate(order) if name == A)
    assert 20 <= first < 45 and second - first >= 20


@pytest.mark.parametrize("options", [{"is_strict": True}, {"ranked": True}])
def test_a_strict_order_gives_no_turns(options):
    site = Site()
    site.put(A, count=60, priority=3)
    site.put(B)
    assert Picker(site, [A, B], 2, **options).finish(61) == [A] * 60 + [B]


def test_many_overdue_queues_leave_half_to_the_higher_priority():
    site = Site()
    site.put(A, count=60, priority=3)
    site.put(*NAMES[-25:])
    order = Picker(site, [A, *NAMES[-25:]], 1).finish(72, each_s=0.01)
    assert set(order[:20]) == {A} and set(order[21::2]) == {A} and len(set(order)) == 26


def test_an_urgent_message_that_another_took_lends_no_priority_to_its_queue():
    site = Site()
    site.put(A, B, count=5)
    site.put(B, priority=5)
    late = Picker(site, [A, B], room=0, ranked=True)
    site.settle()
    assert Picker(site, [A, B], room=1, ranked=True).finish(each_s=0.2) == [B]
    late.add_room(1)
    assert late.finish() == [A]


@pytest.mark.parametrize("backlog", [False, True])
def test_idle_and_full_workers_only_renew_each_partition(backlog):
    site = Site()
    for _ in range(5):
        Picker(site, NAMES, room=0 if backlog else 4)
    site.put(*NAMES[: 100 if backlog else 0])
    site.settle()
    site.requests.clear()
    proposals = site.proposals()
    site.wait(12)
    assert site.requests.keys() <= {"WatchQueues", "WatchLeaders", "Locate"}
    assert site.requests["WatchQueues"] == 5 * PARTITIONS * 2 and site.proposals() == proposals
    assert site.total("consumers") == 5 * len(NAMES)


def test_a_message_wakes_one_worker_and_a_burst_is_shared():
    site = Site()
    workers = [Picker(site, [A, A2, B], room=4) for _ in range(20)]
    site.wait(3)
    site.requests.clear()
    site.put(A)
    site.wait(0.9)
    assert site.requests["UpdateCredit"] == 1
    site.put(A2, count=19)
    site.wait(SOON_S)
    assert [len(worker.held) for worker in workers] == [1] * 20


def test_workers_do_not_race_for_a_burst_in_many_queues():
    site, names = Site(), NEIGHBOURS[:30]
    workers = [Picker(site, names, room=4) for _ in range(10)]
    site.wait(1)
    site.requests.clear()
    site.put(*names)
    site.until(lambda: sum(len(worker.held) for worker in workers) == len(names), SOON_S)
    site.wait(SOON_S)
    assert site.requests["UpdateCredit"] < 1.5 * len(names)


def test_a_claim_is_not_repeated_while_its_response_is_due(monkeypatch):
    site = Site()
    worker = Picker(site, [A, B], room=0)
    site.settle()
    site.put(A)
    site.wait(0.02)
    monkeypatch.setattr(worker.client, "receive", lambda *frame: None)
    site.requests.clear()
    worker.add_room(1)
    site.wait(0.3)
    assert 1 <= site.requests["UpdateCredit"] <= 2


@pytest.mark.parametrize(("count", "each_s"), [(30, 0.01), (5, 0.2)])
def test_the_shares_of_full_and_dead_workers_do_not_starve(count, each_s):
    site, names = Site(), [*NEIGHBOURS[:6], B, C]
    worker, dead, *_ = [Picker(site, names, room=0) for _ in range(6)]
    site.wait(0.5)
    dead.client.crashed = True
    site.put(*names, count=count)
    site.wait(1)
    worker.add_room(1)
    assert set(worker.finish(2 * len(names), each_s, within_s=SOON_S)) == set(names)


@pytest.mark.parametrize("seed", range(6))
def test_no_message_waits_beside_a_worker_with_room(seed):
    site, source, names = Site(), random.Random(seed), [*NEIGHBOURS[:4], B, C]
    workers = [Picker(site, names, source.choice((1, 4)), ranked=seed % 2) for _ in range(4)]
    for _ in range(12):
        name, change = source.choice(names), source.choice(("pause", "delete", "limit", "leader"))
        for _ in range(3):
            count, priority = source.choice((1, 1, 4)), source.choice((0, 0, 1))
            site.put(*source.sample(names, 2), count=count, priority=priority)
        if change == "pause":
            site.administer(Configure(name, paused=True))
            site.wait(source.random())
            site.administer(Configure(name, paused=False))
        elif change == "delete":
            site.administer(DeleteQueue(name, if_empty=bool(seed % 2)))
            site.put(name)
        elif change == "limit":
            workers[0].add_room(-4)
            site.wait(source.random())
            workers[0].add_room(4)
        else:
            site.leader(1).pause(site.scheduler.now + 1.5)
            site.wait(2.5)
        running = source.sample(workers, source.randint(1, 4))
        while site.total("ready"):
            site.until(lambda some=running: any(w.held for w in some) or not site.total("ready"), 1)
            for worker in running:
                worker.finish(len(worker.held))
        for worker in workers:
            worker.finish(len(worker.held))
        site.wait(source.choice((0, 0.1, 1.5)))


def test_a_message_finds_the_only_worker_with_room():
    site = Site()
    worker, *_ = [Picker(site, [A, B, C], room=3 if n == 0 else 0) for n in range(15)]
    site.wait(3)
    site.put(A, B, C)
    site.until(lambda: len(worker.held) == 3, 4 * WAKE_S + SOON_S)


def test_the_loser_of_a_race_soon_turns_to_another_queue():
    site = Site()
    workers = [Picker(site, [A, B], room=0, ranked=True) for _ in range(4)]
    site.put(A)
    site.put(B, count=3)
    site.settle()
    for worker in workers:
        worker.add_room(1)
    site.until(lambda: all(worker.held for worker in workers), 2 * SOON_S)


@pytest.mark.parametrize("names", [[A], [A, B, C]])
def test_a_steady_flow_needs_two_commits_and_less_than_one_more_request(names):
    site = Site()
    site.wait(3)  # until each partition has logged its cache's list of holders
    workers = [Picker(site, names, room=4) for _ in range(2)]

    def flow(count):
        site.requests.clear()
        entries = site.entries()
        for _ in range(count):
            site.put(A)
            site.until(lambda: any(worker.held for worker in workers), 1)
            next(worker for worker in workers if worker.held).finish(each_s=0.02)
            site.wait(0.02)
        return site.entries() - entries

    flow(8)
    assert flow(20) == 40 and site.requests["Settle"] == 20
    assert site.requests["UpdateCredit"] + site.requests["WatchQueues"] < 20


@pytest.mark.parametrize("others", [1, 3])
def test_a_hot_worker_does_not_hoard_while_others_are_idle(others):
    site = Site()
    hot = Picker(site, [A, B], room=4)
    for _ in range(3):
        site.put(A)
        hot.finish(each_s=0.2)
    workers = [hot, *(Picker(site, [A, B], room=4) for _ in range(others))]
    site.wait(SOON_S)
    for _ in workers:
        site.put(A)
        site.wait(0.03)
    assert [len(worker.held) for worker in workers] == [1] * len(workers)


def test_spare_room_leaves_a_hot_queue_for_an_offer_and_when_it_cools():
    site = Site()
    worker = Picker(site, [A, B], room=1)
    for name in (A, A, A, B):
        site.put(name)
        assert worker.finish(each_s=0.2, within_s=SOON_S) == [name]
    site.settle()
    site.requests.clear()
    site.wait(7)
    assert not site.requests.keys() & {"UpdateCredit", "ParkConsumers"}


def test_waiting_workers_follow_a_new_leader():
    site = Site()
    worker = Picker(site, [A, B], room=1)
    site.settle()
    old = site.leader(1)
    old.pause(site.scheduler.now + 100)
    site.until(lambda: site.leader(1) is not old, 5)
    site.put(A)
    assert worker.finish(within_s=0.5) == [A]


@pytest.mark.parametrize("offer_age_s", [0.02, 0.5])
def test_a_silent_partition_does_not_keep_the_room(offer_age_s):
    site = Site()
    worker = Picker(site, [A, B, C], room=0, ranked=True)
    site.settle()
    other = next(n for n in (B, C) if site.leader(partition_of(n, 3)) is not site.leader(1))
    site.put(A, other)
    site.wait(offer_age_s)
    site.network.cut(worker.client.name, site.leader(1).name, site.scheduler.now + 3)
    worker.add_room(1)
    site.until(lambda: worker.held, 2 * PATIENCE_S)
    site.wait(5)
    assert len(worker.held) == site.total("leased") == site.total("delivered") == 1
    assert worker.finish(2) == [other, A]


@pytest.mark.parametrize("reconnects", [False, True])
def test_a_lost_offer_is_made_up_for(reconnects):
    site = Site()
    worker = Picker(site, [A, B], room=1)
    site.settle()
    client, leader = worker.client, site.leader(1).name
    site.network.cut(leader, client.name, site.scheduler.now + 0.2)
    site.put(A)
    site.wait(0.2)
    assert not worker.held
    if reconnects:
        client.after(0, client.on_connected, leader)
    assert worker.finish(within_s=SOON_S if reconnects else PARKED_TTL_S) == [A]


def test_a_worker_that_its_leader_has_forgotten_names_its_queues_again():
    site = Site()
    worker = Picker(site, [A, B], room=1)
    site.settle()
    for node in site.nodes:
        site.network.cut(worker.client.name, node, site.scheduler.now + PARKED_TTL_S + 1)
    site.wait(PARKED_TTL_S + 1)
    assert site.total("consumers") == 0
    site.put(A)
    assert worker.finish(within_s=3) == [A]


def test_a_removed_queue_hides_no_other_and_the_last_ends_the_watch():
    site = Site()
    worker = Picker(site, [A, A2], room=0, ranked=True)
    site.settle()
    site.put(A), site.put(A2)
    worker.client._request(Unsubscribe(key=A, subscription=worker.subscriptions[A]))
    worker.add_room(2)
    assert worker.finish(within_s=SOON_S) == [A2]
    worker.client._request(Unsubscribe(key=A2, subscription=worker.subscriptions[A2]))
    site.wait(4)
    assert (site.total("consumers"), site.total("ready")) == (0, 1)
    assert worker.client.queues.deadline() is None


@pytest.mark.parametrize("names", [[A], [A, B]])
def test_suspects_are_held_one_at_a_time(names):
    site = Site()
    site.put(A, count=3)
    for _ in range(2):
        victim = Picker(site, names, room=4)
        site.until(lambda held=victim.held: len(held) == 3, 15)
        victim.client.crashed = True
    worker = Picker(site, names, room=4)
    site.wait(25)
    site.requests.clear()
    for _ in range(3):
        site.wait(0.5)
        assert [lease.delivery.deliveries for lease in worker.held] == [3]
        worker.finish()
    assert site.requests.total() < 50


def test_a_removed_user_gets_an_error_for_each_queue():
    fleet, errors = Fleet(users=True), []
    admin = fleet.users._admin
    for revision, user in enumerate((APP, GUEST)):
        admin.request(PLUGIN, 0, AddUser(user, revision), lambda _: None)
        fleet.wait(0.5)
    Picker(fleet, [A, B], room=1).selector.on_result = lambda _, error: errors.append(error.code)
    fleet.settle()
    assert fleet.consumers() == 2
    user = fleet.leader(0).engine.access.users.by_key[APP.key].user
    admin.request(PLUGIN, 0, RemoveUser(user.name, user.id), lambda _: None)
    fleet.until(lambda: errors == [Code.PERMISSION_DENIED] * 2, 1)


def test_an_offer_that_overtakes_an_older_response_is_not_lost(monkeypatch):
    site, frames = Site(), []
    worker = Picker(site, [A, A2], room=0)
    site.settle()
    with monkeypatch.context() as patch:
        patch.setattr(worker.client, "receive", lambda *frame: frames.append(frame))
        worker.client.queues.on_notifications_lost(worker.client.now())
        worker.client.turn()
        site.wait(0.02)
        site.put(A)
        site.wait(0.02)
    for frame in reversed(frames):
        worker.client.receive(*frame)
    site.wait(0.02)
    worker.add_room(1)
    assert worker.finish(within_s=SOON_S) == [A]


def test_a_poison_message_takes_none_of_other_queues_with_it():
    site, names = Site(), [A, A2, B, C]
    site.put(*names)
    for _ in range(SETTINGS.max_deliveries):
        worker = Picker(site, names, room=4)
        while not worker.client.crashed:
            site.until(lambda held=worker.held: held, 30)
            site.wait(SOON_S)
            worker.client.crashed = any(lease.queue.name == A for lease in worker.held)
            worker.finish(0 if worker.client.crashed else len(worker.held))
    site.wait(15)
    assert (site.total("acked"), site.total("dead")) == (3, 1)
