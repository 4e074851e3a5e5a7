"""Clients that only hold and wait: what they send, and how soon they still learn of a change."""

import pytest

from coterie.bench.verification.simulation.clock import DRIFT_MAX
from coterie.bench.verification.simulation.users import APP, GUEST
from coterie.clients.core.policy import QUIET_S
from coterie.clients.core.queues.records import Receiver, Subscription
from coterie.clients.core.topics.plugin import TopicClientPlugin
from coterie.clients.core.topics.records import Subscriber, SubscribeRequest
from coterie.protocols.errors import Code
from coterie.protocols.lock.messages import Acquire, ForceRelease, Granted, Release, Upgrade
from coterie.protocols.queue.delivery import parking
from coterie.protocols.queue.delivery.parking import WAKE_S
from coterie.protocols.queue.messages import PARKED_TTL_S, QueueSettings
from coterie.protocols.users.messages import PLUGIN, AddUser, RemoveUser

from support.simulated_fleet import Fleet

SOON_S = 0.03
"""A few round trips, and far less than any interval of keepalives."""


def test_quiet_clients_send_few_requests_and_share_entries():
    fleet, calls = Fleet(), []
    for number in range(20):
        worker = fleet.worker()
        calls += [worker.call(Acquire(f"lock{number % 10}", wait=True)), worker.get()]
        fleet.wait(0.0875)
    fleet.wait(3)
    control = fleet.leader(0).engine
    applied, reads = control.replicas[0].applied, control.reads
    fleet.requests.clear()
    fleet.wait(6.0)
    assert fleet.requests.keys() == {"KeepAliveRequest", "ParkConsumers"}
    assert fleet.requests["KeepAliveRequest"] <= 20 * 2 and fleet.requests["ParkConsumers"] <= 20
    assert control.replicas[0].applied - applied <= 25 and control.reads == reads
    assert sum(call.completed for call in calls) == 10 and fleet.consumers() == 20


@pytest.mark.parametrize("group", [0, 1])
def test_a_new_leader_announces_itself_when_the_old_one_falls_silent(group):
    fleet = Fleet()
    worker = fleet.worker()
    worker.call(Acquire("a")), worker.get()
    fleet.settle()
    old = fleet.leader(group)
    old.pause(fleet.scheduler.now + 100)
    fleet.until(lambda: fleet.leader(group) is not old, 2.0)
    fleet.wait(SOON_S)
    known = worker.core.primary(1) if group else worker.core.nodes.leader
    assert known == fleet.leader(group).name
    fleet.until(lambda: not group or fleet.consumers() == 1, 0.1)


def move_leadership(fleet, group, node):
    def leads():
        if not fleet.operator.busy:
            fleet.operator.transfer_leadership(group, node)
        return fleet.nodes[node].leads(group)

    fleet.until(leads, 1)


def test_a_consumer_subscribes_at_nodes_that_it_was_not_configured_with():
    fleet = Fleet()
    worker = fleet.worker(fleet.leader(1).name)
    worker.get()
    fleet.settle()
    move_leadership(fleet, 1, next(name for name in fleet.nodes if name != fleet.leader(1).name))
    fleet.until(lambda: fleet.consumers() == 1, SOON_S)


@pytest.mark.parametrize("tried_in_vain", [False, True])
def test_a_parked_consumer_follows_its_partition_to_an_added_node(tried_in_vain):
    fleet = Fleet()
    if not tried_in_vain:
        fleet.worker().get()
    added = fleet.membership.add()
    fleet.until(lambda: not fleet.membership.changing(), 20)
    voters = [row[0] for row in fleet.membership._tables()[0].groups[1].members]
    assert added in voters and fleet.leader(1).name != added
    if tried_in_vain:
        worker = fleet.worker()
        fleet.network.cut(worker.name, added, fleet.scheduler.now + 2.0)
        worker.get()
    fleet.settle()
    move_leadership(fleet, 1, added)
    fleet.until(lambda: fleet.consumers() == 1, 2 * SOON_S)


def test_a_client_polls_and_subscribes_again_after_a_reconnect():
    fleet = Fleet()
    holder, waiter = fleet.worker(), fleet.worker()
    held = holder.call(Acquire("a"))
    fleet.until(lambda: held.completed, 1)
    calls = [waiter.call(Acquire("a", wait=True)), waiter.get()]
    fleet.settle()
    for name in fleet.nodes:
        fleet.network.cut(name, waiter.name, fleet.scheduler.now + 0.2)
    holder.call(Release("a", held.result.grant)), holder.put()
    fleet.wait(0.2)
    assert not any(call.completed for call in calls)
    fleet.requests.clear()
    waiter.after(0, waiter.on_connected, "node1")
    fleet.until(lambda: all(call.completed for call in calls), SOON_S)
    assert fleet.requests["WatchLeaders"] == 1


def test_a_wait_that_ends_as_a_side_effect_is_polled():
    fleet = Fleet()
    first, second = fleet.worker(), fleet.worker()
    held = [worker.call(Acquire("a", shared=True)) for worker in (first, second)]
    fleet.until(lambda: all(type(call.result) is Granted for call in held), 1)
    upgrade = first.call(Upgrade("a", held[0].result.grant, True))
    fleet.settle()
    second.call(ForceRelease("a"))
    fleet.until(lambda: upgrade.completed, 0.4)


def test_a_client_whose_clock_has_stopped_learns_of_its_expiry():
    fleet = Fleet()
    worker = fleet.worker()
    worker.call(Acquire("a"))
    fleet.settle()
    session, table = worker.core.session, fleet.leader(0).engine.replicas[0].machines["session"]
    worker.clock.run_at(1e-6, fleet.scheduler.now)
    fleet.until(lambda: not table.sessions, 11)
    fleet.until(lambda: session.lost, SOON_S)


def test_a_removed_user_learns_of_it_before_its_locks_pass_on():
    fleet = Fleet(users=True)
    admin = fleet.users._admin
    admin.request(PLUGIN, 0, AddUser(APP, 0), lambda _: None)
    fleet.wait(0.5)
    admin.request(PLUGIN, 0, AddUser(GUEST, 1), lambda _: None)
    fleet.wait(0.1)
    worker = fleet.worker()
    _, receiver = worker.call(Acquire("a")), worker.get()
    fleet.settle()
    session, user = worker.core.session, fleet.leader(0).engine.access.users.by_key[APP.key].user
    admin.request(PLUGIN, 0, RemoveUser(user.name, user.id), lambda _: None)
    fleet.until(lambda: session.lost and receiver.completed, 0.5)
    assert receiver.result.code is Code.PERMISSION_DENIED


def parked(count, *, wanted=1):
    fleet = Fleet()
    workers = [fleet.worker() for _ in range(count)]
    receivers = [worker.get(wanted) for worker in workers]
    fleet.settle()
    fleet.requests.clear()
    order = fleet.leader(1).engine._plugins["queue"]._dispatchers[1].parked.queues["jobs"]
    ranks = [client for _, client, _ in order]
    pairs = sorted(
        zip(workers, receivers, strict=True), key=lambda p: ranks.index(p[0].core.client)
    )
    return fleet, [worker for worker, _ in pairs], [receiver for _, receiver in pairs]


def test_a_message_wakes_one_parked_consumer():
    fleet, workers, receivers = parked(4)
    workers[3].put()
    fleet.wait(SOON_S)
    assert [receiver.completed for receiver in receivers] == [True, False, False, False]
    assert fleet.requests["UpdateCredit"] == 1


def test_parked_consumers_share_a_burst_evenly():
    fleet, workers, receivers = parked(3, wanted=10)
    workers[1].lag_s = 0.02
    workers[0].put(9)
    fleet.until(lambda: not any(receiver.is_queued for receiver in receivers), WAKE_S)
    # Each confirms its first start.
    fleet.until(lambda: all(receiver.completed for receiver in receivers), WAKE_S)
    assert [len(receiver.result) for receiver in receivers] == [3, 3, 3]


def test_a_trickle_of_messages_reaches_every_parked_consumer():
    fleet, workers, receivers = parked(3)
    for _ in range(6):
        workers[0].put()
        fleet.wait(SOON_S)
        workers[0].get()
    assert all(receiver.completed for receiver in receivers)


def test_dead_parked_consumers_get_nothing_and_delay_a_message_only_briefly():
    fleet, workers, receivers = parked(8)
    for worker in workers[:-1]:
        worker.crashed = True
    workers[-1].put()
    fleet.until(lambda: receivers[-1].completed, WAKE_S + SOON_S)
    assert receivers[-1].result[0].delivery.deliveries == 1


@pytest.mark.slow
def test_a_parked_consumer_is_forgotten_when_it_leaves_or_dies():
    fleet, workers, receivers = parked(2)
    workers[0].after(0, workers[0].queues.cancel, receivers[0], workers[0].now())
    workers[1].crashed = True
    fleet.until(lambda: fleet.consumers() == 1, SOON_S)
    fleet.until(lambda: fleet.consumers() == 0, PARKED_TTL_S * (1 + DRIFT_MAX) + SOON_S)


def test_a_consumer_is_parked_after_a_burst_that_made_it_prefetch():
    fleet = Fleet()
    worker, subscription = fleet.worker(), Subscription("jobs", QueueSettings())
    fleet.worker().put(100)
    for _ in range(100):
        receiver = worker.get(subscription=subscription)
        fleet.until(lambda receiver=receiver: receiver.completed, 1)
        fleet.wait(0.002)
    receiver = worker.get(subscription=subscription)
    assert receiver.stream.prefetch
    fleet.wait(3)
    fleet.requests.clear()
    fleet.wait(5)
    assert fleet.requests.keys() == {"ParkConsumers"}
    fleet.worker().put()
    fleet.until(lambda: receiver.completed, 0.5)


def test_quiet_sessions_renew_at_the_same_instants():
    fleet = Fleet()
    for number in range(5):
        fleet.worker().call(Acquire(f"lock{number}"))
        fleet.wait(0.11)
    fleet.wait(5)
    for worker in fleet.workers.values():
        assert (worker.core.session.confirmed_at + 0.001) % QUIET_S < 0.01


def test_a_client_renews_its_session_consumers_and_topics_in_one_turn():
    fleet = Fleet()
    worker = fleet.worker()
    topics = TopicClientPlugin(worker.core)
    worker.core.add_plugin(topics, worker.now())
    worker.call(Acquire("a"))
    fleet.wait(0.7)
    worker.get()
    fleet.wait(0.7)
    topics.submit(SubscribeRequest(subscriber=Subscriber("news", 10, 1_000)), worker.now())
    worker.turn()
    fleet.wait(7)
    fleet.requests.clear()
    turns, flush = [], worker.core.flush
    worker.core.flush = lambda now: (frames := flush(now), frames and turns.append(now))[0]
    fleet.wait(4 * QUIET_S)
    assert fleet.requests == {"KeepAliveRequest": 4, "UpdateFeed": 4, "ParkConsumers": 2}
    assert len(turns) == 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ttl_s", "waits", "keepalives"), [(3, False, 32), (60, False, 2), (60, True, 8)]
)
def test_a_session_is_renewed_as_rarely_as_its_ttl_and_its_waits_allow(ttl_s, waits, keepalives):
    fleet = Fleet()
    worker = fleet.worker()
    worker.core._sessions._ttl_s = ttl_s
    calls = [worker.call(Acquire("a", wait=True)) for _ in range(1 + waits)]
    fleet.wait(4)
    fleet.requests.clear()
    fleet.wait(24)
    assert fleet.requests["KeepAliveRequest"] == keepalives
    assert not calls[0].session.lost


def test_quiet_clients_add_little_to_the_load_of_a_slow_leader():
    fleet = Fleet()
    worker = fleet.worker()
    worker.call(Acquire("a")), worker.get()
    fleet.wait(7)
    for name in fleet.nodes:
        fleet.nodes[name].pause(fleet.scheduler.now + 100)
    fleet.requests.clear()
    fleet.until(lambda: worker.core._sessions.keepalive_at > worker.core.session.confirmed_at, 4)
    fleet.wait(2.4)
    assert fleet.requests["KeepAliveRequest"] == 1 and not fleet.requests["Locate"]
    fleet.wait(0.2)
    for node in fleet.nodes.values():
        node.resume()
    fleet.wait(0.3)
    assert fleet.requests["KeepAliveRequest"] == 2 and fleet.requests["Locate"] == 3
    assert fleet.requests.total() <= 6 and not worker.core.session.lost


@pytest.mark.parametrize(("waits", "keepalives"), [(False, 0), (True, 1)])
def test_only_a_client_with_something_to_poll_contacts_a_new_leader(waits, keepalives):
    fleet = Fleet()
    worker = fleet.worker()
    for _ in range(1 + waits):
        worker.call(Acquire("a", wait=True))
    fleet.settle()
    fleet.requests.clear()
    successor = next(name for name in fleet.nodes if name != fleet.leader(0).name)
    move_leadership(fleet, 0, successor)
    fleet.wait(SOON_S)
    assert worker.core.nodes.leader == successor
    assert fleet.requests["KeepAliveRequest"] == keepalives
    fleet.wait(12)
    assert not worker.core.session.lost


def test_a_keepalive_that_a_dead_leader_got_is_repeated_to_the_next_at_once():
    fleet = Fleet()
    worker = fleet.worker()
    worker.call(Acquire("a"))
    fleet.settle()
    session, old = worker.core.session, fleet.leader(0)
    before = session.confirmed_at
    fleet.wait(worker.core.deadline() - worker.now() - 0.02)
    old.crash(power=False)
    fleet.until(lambda: fleet.leader(0) not in (None, old), 2)
    fleet.until(lambda: session.confirmed_at > before, 0.1)


def test_a_client_whose_connection_closes_during_a_keepalive_soon_searches():
    fleet = Fleet()
    worker, leader = fleet.worker(), fleet.leader(0).name
    worker.call(Acquire("a"))
    fleet.settle()
    fleet.network.cut(worker.name, leader, fleet.scheduler.now + 100)
    fleet.wait(worker.core.deadline() - worker.now() + 0.8)
    fleet.requests.clear()
    worker.core.on_disconnected(leader)
    worker.turn()
    fleet.until(lambda: fleet.requests["Locate"], 0.5)


@pytest.mark.slow
def test_a_crowd_of_parked_consumers_renews_less_often_and_is_remembered(monkeypatch):
    monkeypatch.setattr(parking, "CROWD", 1)
    fleet, workers, receivers = parked(5)
    fleet.wait(12)
    fleet.requests.clear()
    for _ in range(48):
        fleet.wait(1)
        assert fleet.consumers() == 5
    assert fleet.requests == {"ParkConsumers": 5 * 2}
    workers[0].put(5)
    fleet.until(lambda: all(receiver.completed for receiver in receivers), WAKE_S + SOON_S)


def test_the_only_consumer_of_a_queue_renews_as_often_beside_a_crowd(monkeypatch):
    monkeypatch.setattr(parking, "CROWD", 1)
    fleet, _, _ = parked(5)
    alone = fleet.worker()._request(Receiver(key="other", max_messages=1, waits=True))
    fleet.wait(13)
    assert alone.stream.refresh_at - alone.stream.heard_at == pytest.approx(6, abs=0.1)


def test_a_parked_consumer_whose_renewal_is_lost_polls_again():
    fleet, (worker,), (receiver,) = parked(1)
    fleet.wait(worker.core.deadline() - worker.now() - 0.05)
    for name in fleet.nodes:
        fleet.network.cut(worker.name, name, fleet.scheduler.now + 0.1)
    fleet.wait(QUIET_S + 0.1)
    assert fleet.requests == {"UpdateCredit": 1, "Locate": 3}
    fleet.worker().put()
    fleet.until(lambda: receiver.completed, 0.5)


def test_a_quiet_client_needs_a_silent_leader_and_then_any_node_before_its_session_ends():
    fleet = Fleet()
    worker, leader = fleet.worker(), fleet.leader(0).name
    worker.call(Acquire("a"))
    fleet.settle()
    assert not worker.needs()
    fleet.network.cut(worker.name, leader, fleet.scheduler.now + 100)
    fleet.until(worker.needs, QUIET_S)
    assert worker.needs() == {leader: worker.core.session.lost_at - worker.now()}
    fleet.wait(QUIET_S)
    assert worker.needs() == dict.fromkeys(fleet.nodes, worker.core.session.lost_at - worker.now())


@pytest.mark.parametrize("group", [0, 1])
def test_a_call_needs_its_leader_within_the_timeout(group):
    fleet = Fleet()
    worker, leader = fleet.worker(), fleet.leader(group).name
    start = worker.put if group else lambda: worker.call(Acquire("a"))
    start()
    fleet.settle()
    fleet.network.cut(worker.name, leader, fleet.scheduler.now + 100)
    start()
    assert list(worker.needs()) == [leader]
    fleet.wait(0.8)
    left_s = pytest.approx(worker.core.timeout - 0.8, abs=0.05)
    assert worker.needs() == dict.fromkeys(fleet.nodes, left_s)


def test_a_parked_consumer_needs_its_leader_until_another_announces_itself():
    fleet, (worker,), _ = parked(1)
    old = fleet.leader(1)
    old.crash(power=False)
    worker.core.on_disconnected(old.name)
    assert list(worker.needs()) == [old.name]
    fleet.until(lambda: old.name not in worker.needs(), 1.5)


def test_a_consumer_in_a_crowd_needs_its_leader_only_to_renew(monkeypatch):
    monkeypatch.setattr(parking, "CROWD", 1)
    fleet, (worker, *_), _ = parked(5)
    fleet.wait(12)
    assert not worker.needs()
    fleet.network.cut(worker.name, fleet.leader(1).name, fleet.scheduler.now + 100)
    fleet.until(worker.needs, parking.TTL_MAX_S)
    assert list(worker.needs()) == [fleet.leader(1).name]


def test_a_parked_consumer_soon_repeats_a_lost_request_to_a_new_leader():
    fleet, (worker,), (receiver,) = parked(1)
    old = fleet.leader(1)
    old.crash(power=False)
    fleet.until(lambda: fleet.leader(1) not in (None, old), 3)
    fleet.network.cut(worker.name, fleet.leader(1).name, fleet.scheduler.now + 0.05)
    fleet.worker().put()
    fleet.until(lambda: receiver.completed, 0.7)
