"""An owner's requests must not rely on a grant that a pending `Cancel` may remove."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.clients.core.control.calls import SPAN_MAX
from coterie.clients.core.core import Call
from coterie.clients.errors import CoterieError, Indeterminate, Timeout, Unavailable
from coterie.protocols.coordination.messages import (
    AcquirePermit,
    Campaign,
    NotifyCondition,
    ReleasePermits,
    Resign,
    WaitCondition,
)
from coterie.protocols.errors import Code
from coterie.protocols.lock.messages import (
    Abort,
    Acquire,
    BeginTransaction,
    Begun,
    Commit,
    Converted,
    Granted,
    Release,
    Upgrade,
)
from coterie.protocols.lock.resolver import CYCLE_EDGES_MAX
from coterie.protocols.plugin import Failure

from support.client_harness import ENDPOINTS, Cluster, CoreClient


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


def shared(client: CoreClient, name: str) -> Call:
    call = Call("lock", Acquire(name, shared=True), waits=True)
    client.core.submit(call, client.now)
    client.exchange()
    assert isinstance(call.result, Granted)
    return call


def upgrade(client: CoreClient, held: Call, timeout: float | None = None) -> Call:
    """Ask for a shared grant to be made exclusive."""
    operation = Upgrade("a", held.result.grant)
    call = Call("lock", operation, waits=True, session=held.session)
    call.deadline = None if timeout is None else client.now + timeout
    client.core.submit(call, client.now)
    client.exchange()
    return call


def test_within_an_owner_a_time_out_waits_until_nothing_is_held(cluster: Cluster) -> None:
    """(seed 950 of the simulator) The next request of the owner would meet a grant that the cancel
    is still to take away."""
    client = CoreClient(cluster)
    client.acquire("first")
    call = Call("lock", Acquire("a", owner=7), waits=True, deadline=client.now + 1.0)
    cluster.dead = list(ENDPOINTS)
    client.core.submit(call, client.now)
    client.exchange()
    client.pass_time(2.0)
    assert not call.completed
    cluster.dead = []
    client.pass_time(1.5)
    assert isinstance(call.result, Timeout)
    assert cluster.locks() == {"first": 1}


def test_only_the_victim_of_a_large_cycle_loses_its_locks(cluster: Cluster) -> None:
    """The client derives the victim from a partial list of edges."""
    client = CoreClient(cluster)

    def request(operation: Any) -> Any:
        call = Call("lock", operation, waits=True)
        client.core.submit(call, client.now)
        client.exchange()
        return call.result

    size = CYCLE_EDGES_MAX + 10
    ring = [request(BeginTransaction()).transaction for _ in range(size)]
    for place, owner in enumerate(ring):
        assert isinstance(request(Acquire(f"a{place}", owner=owner)), Granted)
    for place in reversed(range(size)):
        request(Acquire(f"a{(place + 1) % size}", owner=ring[place]))
    session = client.core.session
    assert session is not None and list(session.aborted) == [max(ring)]


def test_an_upgrade_that_made_its_owner_a_victim_does_not_just_run_out(cluster: Cluster) -> None:
    """The upgrade closes a cycle and aborts its owner, but the response is lost with the leader. A
    caller that got a timeout would keep using the shared grant."""
    cluster.replica.moment.cluster_version = 5
    other, client = CoreClient(cluster), CoreClient(cluster, seed=2)
    before, held = shared(other, "a"), shared(client, "a")
    assert not upgrade(other, before).completed
    client.lose_response = lambda endpoint, frame: True
    call = upgrade(client, held, timeout=1.0)
    client.pass_time(2.0)
    assert cluster.locks() == {"a": 1}
    assert not call.completed, "it is not known what became of the grant"
    client.lose_response = lambda endpoint, frame: False
    client.pass_time(1.5)
    assert isinstance(call.result, Failure) and call.result.code is Code.DEADLOCK
    assert held.session is not None and held.result.grant in held.session.aborted


def test_a_block_that_misses_its_deadlock_requests_again_and_keeps_its_lock(cluster):
    other, client = CoreClient(cluster), CoreClient(cluster, seed=2)
    before, held = shared(other, "a"), shared(client, "a")
    call = upgrade(client, held)
    call.keeps_locks = True
    upgrade(other, before)
    cluster.notifications.clear()
    client.pass_time(6.0)
    assert call.result.code is Code.DEADLOCK
    assert cluster.locks() == {"a": 2} and not held.session.aborted


def within(client: CoreClient, owner: Call, name: str, **settings: Any) -> Call:
    """Ask for a lock within a transaction."""
    operation = Acquire(name, owner=owner.result.transaction, **settings)
    call = Call("lock", operation, waits=operation.wait, session=owner.session)
    client.core.submit(call, client.now)
    client.exchange()
    return call


def begun(client: CoreClient) -> Call:
    call = Call("lock", BeginTransaction(), waits=True)
    client.core.submit(call, client.now)
    client.exchange()
    assert isinstance(call.result, Begun)
    return call


def test_a_transactions_next_request_does_not_overtake_a_cancel(cluster: Cluster) -> None:
    """An immediate retry would get the first request's grant, which the delayed `Cancel` then
    removes."""
    client = CoreClient(cluster)
    transaction = begun(client)
    client.lose_response = lambda endpoint, frame: True
    first = within(client, transaction, "a")
    client.lose = lambda endpoint, frame: True
    client.cancel(first)
    client.lose = client.lose_response = lambda endpoint, frame: False
    second, other = within(client, transaction, "a"), client.acquire("b")
    assert isinstance(other.result, Granted) and not second.completed
    client.pass_time(1.5)
    assert isinstance(second.result, Granted)
    client.pass_time(5.0)
    assert cluster.locks() == {"a": 1, "b": 1}


def test_a_deferred_call_ends_with_the_cancel_or_the_session(cluster: Cluster) -> None:
    client = CoreClient(cluster)
    transaction, holder = begun(client), CoreClient(cluster, seed=2)
    holder.acquire("a")
    first = within(client, transaction, "a")
    cluster.dead = list(ENDPOINTS)
    client.cancel(first)
    timed, tried = within(client, transaction, "b"), within(client, transaction, "c", wait=False)
    waiting = within(client, transaction, "d")
    client.core.set_deadline(timed, client.now + 1.0)
    client.pass_time(1.1)
    assert not timed.completed, "what the transaction has is not known yet"
    client.pass_time(6.0)
    assert isinstance(tried.result, Unavailable)
    client.pass_time(5.0)
    for call in (timed, waiting):
        assert isinstance(call.result, Failure) and call.result.code is Code.SESSION_EXPIRED


def test_a_deferred_call_times_out_after_the_cancel(cluster: Cluster) -> None:
    client = CoreClient(cluster)
    transaction, holder = begun(client), CoreClient(cluster, seed=2)
    holder.acquire("a")
    holder.acquire("b")
    first = within(client, transaction, "a")
    cluster.dead = list(ENDPOINTS)
    client.cancel(first)
    timed, waiting = within(client, transaction, "b"), within(client, transaction, "c")
    client.core.set_deadline(timed, client.now + 1.0)
    client.pass_time(2.0)
    assert not timed.completed
    cluster.dead = []
    client.pass_time(2.0)
    assert isinstance(timed.result, Timeout) and isinstance(waiting.result, Granted)
    assert cluster.locks() == {"a": 1, "b": 1, "c": 1}


@pytest.mark.parametrize("requested_first", [False, True])
def test_a_victim_that_gave_up_its_wait_does_not_just_run_out_of_time(
    cluster: Cluster, requested_first: bool
) -> None:
    """The notification concerns a cancelled wait whose `Cancel` was lost. A caller that got a
    timeout would keep using locks that it has lost."""
    older, younger = CoreClient(cluster, seed=2), CoreClient(cluster)
    first, second = begun(older), begun(younger)
    within(older, first, "a")
    within(younger, second, "b")
    waiting = within(younger, second, "a")
    younger.lose = lambda endpoint, frame: True
    younger.core.nodes.leader = None
    if requested_first:
        next_one = within(younger, second, "c")
        younger.cancel(waiting)
    else:
        younger.cancel(waiting)
        next_one = within(younger, second, "c")
    within(older, first, "b")
    assert cluster.locks() == {"a": 1, "b": 1}, "the younger one is the victim"
    younger.receive()
    younger.core.set_deadline(next_one, younger.now + 0.2)
    younger.pass_time(0.5)
    assert not next_one.completed
    younger.lose = lambda endpoint, frame: False
    younger.pass_time(2.0)
    assert isinstance(next_one.result, Failure)
    assert next_one.result.code in (Code.DEADLOCK, Code.NOT_HELD)


def test_a_victims_deferred_calls_fail(cluster: Cluster) -> None:
    other, client = CoreClient(cluster), CoreClient(cluster, seed=2)
    before, held = shared(other, "a"), shared(client, "a")
    upgrade(other, before)
    client.lose_response = lambda endpoint, frame: True
    cancelled = upgrade(client, held)
    client.cancel(cancelled)
    again = upgrade(client, held)
    assert not again.completed
    client.lose_response = lambda endpoint, frame: False
    client.pass_time(1.5)
    assert isinstance(again.result, Failure) and again.result.code is Code.DEADLOCK


def test_a_victim_restarts_after_its_abort(cluster: Cluster) -> None:
    """A late `Abort` would let go of what the next one holds under the same id."""
    client = CoreClient(cluster)
    first = begun(client).result.transaction
    assert client.core.session is not None
    cluster.refuse = lambda plugin, requested: (
        Failure(Code.BUSY, "the log is full") if type(requested) is Abort else None
    )
    client.core._control_calls._abort(client.core.session, first)
    client.exchange()
    again = Call("lock", BeginTransaction(first), None, True)
    client.core.submit(again, client.now)
    client.exchange()
    client.pass_time(0.5)
    assert not again.completed
    cluster.refuse = lambda plugin, requested: None
    client.pass_time(0.5)
    assert again.result == Begun(first)


@pytest.mark.parametrize("unsent", [False, True])
@pytest.mark.parametrize("closes", [False, True])
def test_a_parked_wait_of_a_transaction_that_ran_out_ends_with_its_session(
    cluster: Cluster, closes: bool, unsent: bool
) -> None:
    """A parked wait is in no table, and completes only after its cancellation is confirmed."""
    CoreClient(cluster, seed=2).acquire("a")
    client = CoreClient(cluster)
    waiting = within(client, begun(client), "a")
    for _ in range(SPAN_MAX + 1):
        client.core.new_sequence()
    client.pass_time(1.0)
    assert waiting.session is not None and waiting.sequence not in waiting.session.open
    cluster.dead = list(ENDPOINTS)
    client.core.set_deadline(waiting, client.now)
    if unsent:
        client.core.nodes.leader = None
    client.core.on_deadline(client.now)
    client.exchange()
    assert not waiting.completed
    if closes:
        client.core.close(client.now, 1.0)
        assert isinstance(waiting.result, CoterieError)
    else:
        client.pass_time(20.0)
        assert isinstance(waiting.result, Failure)
        assert waiting.result.code is Code.SESSION_EXPIRED


@pytest.mark.parametrize("refusal", [None, Code.BUSY, Code.DISK_FULL])
@pytest.mark.parametrize("kind", [Release, Commit, Abort, ReleasePermits, Resign])
def test_a_release_is_retried_until_confirmed(
    cluster: Cluster, kind: type[Any], refusal: Code | None
) -> None:
    """The caller no longer has the grant and cannot repeat the release."""
    client = CoreClient(cluster, timeout=2.0)

    def request(operation: Any, **settings: Any) -> Call:
        plugin = "lock" if kind in (Release, Commit, Abort) else "coordination"
        call = Call(plugin, operation, **settings)
        client.core.submit(call, client.now)
        client.exchange()
        return call

    taking, letting_go = {
        Release: (Acquire("a"), lambda held: Release("a", held.grant)),
        Commit: (BeginTransaction(), lambda held: Commit(held.transaction)),
        Abort: (BeginTransaction(), lambda held: Abort(held.transaction)),
        ReleasePermits: (AcquirePermit("a"), lambda held: ReleasePermits("a", count=1)),
        Resign: (Campaign("a"), lambda held: Resign("a", held.leadership)),
    }[kind]
    held = request(taking, waits=True)
    if refusal is None:
        cluster.elect(None)
    else:
        cluster.refuse = lambda _, requested: Failure(refusal) if type(requested) is kind else None
    call = request(letting_go(held.result), session=held.session)
    client.pass_time(3.0)
    assert isinstance(call.result, Indeterminate)
    cluster.refuse = lambda plugin, operation: None
    cluster.elect(ENDPOINTS[1])
    client.pass_time(2.0)
    assert client.core.session is held.session
    machines: Any = cluster.replica.machines
    assert not machines["lock"].index.owners and cluster.locks() == {}
    assert not any(machines["coordination"].store.held.values())


# Shared grants and reused ids


def requested_by(client: CoreClient, operation: Any, session: Any, *, send: bool = True) -> Call:
    call = Call("lock", operation, waits=True, session=session)
    client.core.submit(call, client.now)
    if send:
        client.exchange()
    return call


def test_a_lock_that_two_tasks_of_a_transaction_requested_outlives_the_one_that_gave_up(
    cluster: Cluster,
) -> None:
    client, other = CoreClient(cluster), CoreClient(cluster, 2)
    begun = requested_by(client, BeginTransaction(), None)
    number, session = begun.result.transaction, begun.session
    client.lose_response = lambda endpoint, frame: True
    first = requested_by(client, Acquire("x", owner=number), session, send=False)
    second = requested_by(client, Acquire("x", owner=number), session)
    client.lose_response = lambda endpoint, frame: False
    client.cancel(first)  # a task that was cancelled before its answer came
    client.pass_time(3.0)
    assert isinstance(second.result, Converted)
    waiting = other.acquire("x")
    assert not waiting.completed, "the second one counts on it"
    requested_by(client, Commit(number), session)
    other.receive()
    assert isinstance(waiting.result, Granted)


def test_a_late_notification_does_not_abort_a_restarted_victim(cluster: Cluster) -> None:
    older, younger = CoreClient(cluster), CoreClient(cluster, 2)
    first, second = (requested_by(one, BeginTransaction(), None) for one in (older, younger))
    victim, session = second.result.transaction, second.session
    requested_by(older, Acquire("a", owner=first.result.transaction), first.session)
    requested_by(younger, Acquire("b", owner=victim), session)
    waiting = requested_by(younger, Acquire("a", owner=victim), session)
    younger.core.set_deadline(waiting, younger.now + 0.5)
    requested_by(older, Acquire("b", owner=first.result.transaction), first.session)
    late = cluster.notifications.pop(younger.core.client)  # in a socket of a leader that is paused
    cluster.elect(ENDPOINTS[1])
    younger.pass_time(4.0)
    assert waiting.result.code is Code.DEADLOCK
    assert requested_by(younger, BeginTransaction(victim), session).result == Begun(victim)
    session.aborted.pop(victim, None)
    grant = requested_by(younger, Acquire("z", owner=victim), session)
    session.restarts[victim] = grant.sequence
    younger.core._control_calls._check_deadlock(
        waiting, waiting.result
    )  # a late response is ignored too
    for frame in late:
        younger.core.receive(ENDPOINTS[0], frame, younger.now)
    younger.exchange()
    assert "z" in cluster.locks()
    assert victim not in session.aborted


def test_a_notification_that_came_to_a_long_wait_just_given_up_goes_to_another(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie.clients.core.control.calls.SPAN_MAX", 10)
    clients = [CoreClient(cluster, number) for number in (1, 2, 3)]
    calls = [Call("coordination", WaitCondition("c"), waits=True) for _ in range(2)]
    for client, call in zip(clients, calls, strict=False):
        client.core.submit(call, client.now)
        client.exchange()
    for _ in range(30):
        requested_by(clients[0], Acquire("other"), None)
    clients[0].pass_time(1.0)
    assert calls[0].sequence not in calls[0].session.open, "it is parked"
    notify = Call("coordination", NotifyCondition("c"), waits=True)
    clients[2].core.submit(notify, clients[2].now)
    clients[2].exchange()
    clients[0].cancel(calls[0])
    clients[1].pass_time(3.0)
    assert calls[1].completed


def test_a_call_cancelled_before_sending_leaves_no_deadline(cluster: Cluster) -> None:
    client = CoreClient(cluster)
    client.acquire("a")
    client.core.nodes.leader, client.lose = None, lambda endpoint, frame: True
    call = Call("lock", Acquire("b"), waits=True, deadline=client.now + 1.0)
    client.core.submit(call, client.now)
    client.core.cancel(call, client.now)
    client.core.on_deadline(client.now + 1.1)
    assert not client.core._deadlines


@pytest.mark.parametrize("key", [None, (b"digest", 0)])
def test_a_result_under_an_idempotency_key_is_not_undone(cluster: Cluster, key) -> None:
    client = CoreClient(cluster)
    call = Call("lock", Acquire("a"), idempotency_key=key)
    client.core.submit(call, client.now)
    client.exchange()
    client.core.cancel(call, client.now)
    client.exchange()
    assert cluster.locks() == ({"a": 1} if key else {})
