"""The rule for tables of names, and the deletion of fences."""

import random
import uuid

import pytest

from coterie.protocols.coordination import fences, names, primitives, table
from coterie.protocols.coordination.messages import (
    AcquirePermit,
    CheckFence,
    ClearEvent,
    DeleteFence,
    DeleteFences,
    FencePassed,
    FencesDeleted,
    SetEvent,
)
from coterie.protocols.errors import Code
from coterie.protocols.limits.catalog import FENCES, LOCKS, Largest
from coterie.protocols.limits.names import Prefixes, prefix_of
from coterie.protocols.lock import table as locks
from coterie.protocols.lock.messages import Acquire, AcquireAll
from coterie.protocols.mesi.messages import Configure, DropSettings
from coterie.protocols.mesi.state import settings
from coterie.protocols.plugin import Failure, Moment
from coterie.protocols.queue.messages import Declare, DeleteQueue, QueueSettings
from coterie.protocols.queue.state import table as queues
from coterie.protocols.session import machine as sessions
from coterie.protocols.session.messages import OpenSession
from coterie.protocols.users import table as users
from coterie.protocols.users.messages import AddUser, User

from support.control_group import ControlGroup, code

TABLES = {
    "FENCES_MAX": (table, "coordination", lambda name: CheckFence(name, 1), DeleteFence),
    "DURABLE_EVENTS_MAX": (primitives, "coordination", lambda n: SetEvent(n, True), ClearEvent),
    "QUEUES_MAX": (queues, "queue", lambda name: Declare(name, QueueSettings()), DeleteQueue),
    "SETTINGS_MAX": (
        settings, "mesi", lambda n: Configure(n, True, 0, 1), lambda n: DropSettings(n, (1, 1)),
    ),
}  # fmt: skip


def group_of(plugin="coordination"):
    if plugin != "coordination":
        group = ControlGroup(group=1)
        return group, lambda operation: group.one(plugin, operation)
    group = ControlGroup()
    session = group.open(1)
    return group, lambda operation: group.request(session, operation, plugin)


@pytest.mark.parametrize("version", [6, 7])
@pytest.mark.parametrize("limit", TABLES)
def test_whoever_fills_a_table_is_refused_first(monkeypatch, limit, version):
    module, plugin, create, delete = TABLES[limit]
    monkeypatch.setattr(module, limit, 32)
    group, apply = group_of(plugin)
    group.replica.moment.cluster_version = version

    def created(pattern, count=9):
        return sum(type(apply(create(pattern.format(n)))) is not Failure for n in range(count))

    assert created("shop.orders/{}", 40) == 32
    if version == 6:
        assert not created("blog.{}")
        return
    apply(delete("shop.orders/0"))
    assert created("shop.orders/new{}") == 1
    assert created("shop.worker{}@host") == 2, "half of the reserve"
    assert created("blog.{}") == 1, "an allowance"
    assert created("site{}.jobs") == 1, "the rest"


@pytest.mark.parametrize("version", [6, 7])
@pytest.mark.parametrize(
    ("new_table", "create"),
    [
        (lambda: ControlGroup().sessions, lambda name: OpenSession(1, 10_000_000, name)),
        (users.UserTable, lambda name: AddUser(User(name, key=name), 0)),
    ],
)
def test_sessions_and_users_have_a_reserve(monkeypatch, new_table, create, version):
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 32)
    monkeypatch.setattr(users, "USERS_MAX", 32)
    machine, restored = new_table(), new_table()

    def is_created(table, number, name):
        moment = Moment(number, client=number, cluster_version=version)
        return type(table.apply(moment, create(name))) is not Failure

    assert sum(is_created(machine, n, f"web-{n}") for n in range(1, 40)) == 32
    for chunk in machine.snapshot():
        restored.restore(chunk)
    for one in (machine, restored):
        assert not is_created(one, 40, "web-40")
        assert is_created(one, 41, "worker-1") == (version == 7)


@pytest.mark.parametrize("version", [6, 7])
@pytest.mark.parametrize(
    ("plugin", "take"),
    [
        ("lock", Acquire),
        ("lock", lambda name: AcquireAll((name,))),
        ("coordination", lambda name: AcquirePermit(name, 1)),
    ],
)
def test_sessions_that_hold_little_have_a_reserve(monkeypatch, plugin, take, version):
    monkeypatch.setattr(locks, "LOCKS_MAX", 32)
    monkeypatch.setattr(names, "PRIMITIVES_MAX", 32)
    group = ControlGroup()
    group.replica.moment.cluster_version = version

    def taken(client, count):
        session = group.open(client)
        results = [group.request(session, take(f"{client}/{n}"), plugin) for n in range(count)]
        return sum(type(result) is not Failure for result in results)

    assert taken(1, 40) == 32
    assert [taken(client, 2) for client in range(2, 7)] == [version == 7] * 4 + [0]


@pytest.mark.parametrize(
    ("name", "prefix"),
    [("orders/7", "orders/"), ("q7", "q"), ("site2.jobs", "site2."), ("/a/b", "/a/"), ("é", "é")],
)
def test_a_prefix_ends_at_a_separator_or_a_number(name, prefix):
    assert prefix_of(name) == prefix


def test_ids_count_as_one_user():
    ids = (str(uuid.uuid5(uuid.NAMESPACE_DNS, str(n))) for n in range(99))
    assert Prefixes(ids).largest() == Largest("", 99)


@pytest.mark.parametrize("floors", [2, fences.FLOORS])
def test_a_deleted_fence_never_passes_a_stale_token(monkeypatch, floors):
    monkeypatch.setattr(fences, "DELETED_MAX", 2)
    monkeypatch.setattr(fences, "FLOORS", floors)
    (group, apply), source, passed = group_of(), random.Random(1), {}
    for step in range(300):
        name, token = f"{source.choice('ab')}/{source.randrange(5)}", source.randint(1, step + 1)
        if source.random() < 0.4:
            apply(DeleteFence(name))
        elif apply(CheckFence(name, token)) == FencePassed():
            assert token >= passed.get(name, 0)
            passed[name] = token
    machine = group.replica.machines["coordination"]
    machine.check()
    assert len(machine.store.fences.deleted) <= 2 and machine.store.fences.floors


def test_a_deletion_spares_the_older_tokens_of_other_fences(monkeypatch):
    monkeypatch.setattr(fences, "DELETED_MAX", 1)
    monkeypatch.setattr(fences, "FLOORS", 8)
    monkeypatch.setattr(table, "DELETE_STEP", 30)
    _, apply = group_of()
    apply(CheckFence("kept", 1))
    for number in range(40):
        apply(CheckFence(f"orders/{number}", 100))
    assert apply(DeleteFence("orders/0")) == FencesDeleted(1)
    assert apply(CheckFence("orders/slow", 99)) == FencePassed()
    assert apply(DeleteFences("orders/")) == FencesDeleted(30, more=True)
    assert apply(DeleteFences("orders/")) == FencesDeleted(10)
    assert apply(CheckFence("report", 1)) == FencePassed()


def test_a_durable_event_is_cleared_at_the_limit_of_primitives(monkeypatch):
    group, apply = group_of()
    apply(SetEvent("done", True))
    monkeypatch.setattr(names, "PRIMITIVES_PER_SESSION_MAX", 1)
    other = group.open(2)
    group.request(other, SetEvent("other"), "coordination")
    assert code(group.request(other, SetEvent("done"), "coordination")) is Code.NO_ROOM
    assert not group.request(other, ClearEvent("done"), "coordination").is_set
    assert not group.replica.machines["coordination"].store.durable_events


def test_locks_and_sessions_name_their_clients():
    group = ControlGroup()
    for client, name in enumerate(("web-1", "web-2", "cron"), 1):
        session = group.open(client, name=name)
        for number in range(client):
            group.request(session, Acquire(f"{name}/{number}"), "lock")
    assert group.replica.machines["lock"].largest_holder() == Largest("cron", 3)
    assert group.sessions.commonest_client() == Largest("web-", 2)


def test_the_largest_user_is_sought_from_three_quarters_and_shown_to_its_readers():
    assert FENCES.use(74, 100, pytest.fail).advice() == FENCES.step
    use = FENCES.use(75, 100, lambda: Largest("orders/", 70))
    assert "'orders/' holds 70" in use.shown_to("orders/".__eq__).advice()
    assert "orders" not in repr(use.shown_to("blog/".__eq__))
    assert LOCKS.use_by(Largest("cron", 1), 1, 1).shown_to(bool).largest is None
