"""A refused write leaves the visible state unchanged, in every protocol.

The operations come from the plugins' message lists and their arguments from `FIELDS`, so a new one
is tested without being named here. Limits are tight, so that every refusal is reached.
"""

from __future__ import annotations

import functools
import random
import sys

import msgspec
import pytest
from msgspec.structs import replace

from coterie.protocols.errors import Code
from coterie.protocols.lock import messages as lock
from coterie.protocols.mesi import messages as mesi
from coterie.protocols.placement.messages import CreatePartitions
from coterie.protocols.plugin import CONTROL, Failure, Operation
from coterie.protocols.queue import messages as queue
from coterie.protocols.records import Member
from coterie.protocols.registry import builtin
from coterie.protocols.session.messages import OpenSession
from coterie.protocols.users.messages import User

from support.control_group import ControlGroup

SEEDS, STEPS = 12, 200
SECOND = 1_000_000
PLUGINS = {plugin.name: plugin for plugin in builtin()}

LIMITS = {
    "SESSIONS_MAX": 4, "LOCKS_MAX": 2, "WAITS_PER_LOCK_MAX": 3, "CLAIMS_PER_SESSION_MAX": 5,
    "CLAIMS_PER_OWNER_MAX": 2, "PRIMITIVES_MAX": 7, "PRIMITIVES_PER_SESSION_MAX": 4,
    "WAITS_PER_PRIMITIVE_MAX": 2, "ROWS_PER_SESSION_MAX": 3, "DURABLE_EVENTS_MAX": 1,
    "FENCES_MAX": 2, "QUEUES_MAX": 1, "BYTES_MAX": 500, "SETTINGS_MAX": 2, "USERS_MAX": 2,
    "RULES_MAX": 2, "NODES_MAX": 3, "SCHEDULES_MAX": 1,
}  # fmt: skip

NEVER_REFUSED = {
    "lock": {"Abort", "ForceRelease", "Withdraw"},
    "coordination": {"Leave", "NotifyCondition", "ClearEvent", "DeleteFence", "DeleteFences"},
    "_users": {"RemoveUser"},
    "queue": {"RecordLeases", "DeleteSchedule"},
    "mesi": {"DeleteSettings"},
}
"""These succeed whatever the state. `Withdraw` also reports a deadlock."""

NEVER_LOGGED = {mesi.WriteBack, queue.GiveUpBodies}
"""The leader logs a `Set`, a `Cas` or a `Compact` in their place."""


def one_of(*values):
    return lambda world: world.random.choice(values)


def recent(world):
    return world.random.randint(max(1, world.replica.number - 8), world.replica.number + 1)


def recent_or_none(world):
    return world.random.choice([0, recent(world)])


def several(draw, most=3):
    return lambda world: tuple(draw(world) for _ in range(world.random.randint(1, most)))


def any_row(world):
    pick = world.random.choice
    return queue.Row(
        pick([b"x", b"xx", b"xxxx"]), pick([0, 0, 0, SECOND]), pick([0, 0, 0, SECOND]),
        pick([0, 0, 1]), pick(["", "", "", "d"]), pick(["", "g", "g"]),
    )  # fmt: skip


def any_settlement(world):
    queues = world.replica.machines["queue"].queues.values()
    leased = [(r.id, r.token) for one in queues for r in one.store.leased.values()]
    world.leases = world.leases[-3:] + leased
    message, token = world.random.choice(world.leases or [(1, 1)])
    return queue.Settlement(message, token, world.random.randint(0, 5), SECOND)


def any_queue_settings(world):
    pick = world.random.choice
    on_full = pick([queue.DROP_OLDEST] * 4 + [queue.REJECT])
    return queue.QueueSettings(
        60 * SECOND, 2, pick([0, 4, 4]), pick([0, 9]), on_full, 3600 * SECOND
    )


def some_settings(world):
    pick = world.random.choice
    return queue.SomeSettings(max_deliveries=pick([None, 1, 2]), max_length=pick([None, 0, 4]))


def any_schedule(world):
    every_us = world.random.choice([SECOND, 2 * SECOND])
    return queue.ScheduleRow(any_name(world), queue.Row(b"x"), every_us=every_us)


def any_user(world):
    pick = world.random.choice
    return User(pick("abc"), any_rules(world), False, pick(["", "key"]), pick([b"", b"token"]))


any_rules = several(one_of("lock:a:read", "lock:b:write", "queue:*:write", "nonsense"), 2)
any_name = one_of(*"abc")

FIELDS = {
    "name": any_name, "cache": any_name, "key": any_name, "node": any_name,
    "names": lambda world: tuple(world.random.sample("abc", world.random.randint(1, 3))),
    "queue": one_of(*"a" * 9, "b"),
    "grant": recent, "transaction": recent, "leadership": recent, "version": recent,
    "owner": recent_or_none, "first": recent_or_none, "wait": recent_or_none,
    "token": recent_or_none, "session": one_of(*range(8)), "revision": one_of(0, 1_000),
    "ttl_us": one_of(0, SECOND, 60 * SECOND), "lock_delay_us": one_of(0),
    "enclosing": lambda world: world.random.choice([(), (recent(world),)]),
    "permits": lambda world: world.random.choice([None, (recent(world),)]),
    "settings": any_queue_settings, "paused": one_of(None, None, False, True),
    "before": lambda world: world.random.choice([None, any_queue_settings(world)]),
    "ids": one_of((), (1,)), "max_bytes": one_of(0, 0, 300), "added": one_of(-1, 0),
    "user": any_user, "rules": any_rules, "removals": one_of(0, 1),
    "id": lambda world: world.random.choice([0, *world.replica.machines["_users"].by_id]),
    "client_endpoint": any_name, "peer_endpoint": any_name, "publish_endpoint": any_name,
    (queue.Configure, "dead_retention_us"): one_of(None, 0, SECOND),
    (queue.ConfigureSettings, "settings"): some_settings, "reset": one_of((), ("max_length",)),
    "declaration": lambda world: queue.Declaration(some_settings(world), some_settings(world)),
    "keys": lambda world: tuple(world.random.sample("abc", 2)), "ttls_us": one_of((0, SECOND)),
    (mesi.SetMany, "values"): one_of((b"1", b"x"), (b"1", b"x" * 200)),
    (mesi.Count, "ttl_us"): one_of(SECOND), (mesi.Count, "id"): one_of(b"", b"x"),
    (mesi.Count, "after"): one_of(b"", b"", b"x"),
    (queue.Put, "expects"): one_of(0, 0, 0, 0, 2),
    (queue.Put, "key"): one_of("", "", "a"), "schedule": any_schedule,
    (queue.RecordLeases, "leases"): one_of((), ((1, 1),)),
    (queue.ResolveByCause, "causes"): one_of((), ("rejected",), ("refused", "lease expired")),
    (queue.Put, "rows"): several(any_row, 4),
    (queue.Settle, "rows"): several(any_settlement, 1),
    (queue.SettleNamed, "rows"): several(any_settlement, 1), "worker": any_name,
    (queue.SettleOwn, "rows"): several(any_settlement, 1),
}  # fmt: skip

BY_TYPE = {
    bool: one_of(False, True),
    int: one_of(0, 1, 1, 2),
    bytes: one_of(b"1", b"x", b"x" * 200),
}

WEIGHTS = {queue.Put: 16, queue.Declare: 4, lock.Acquire: 3}


class World(ControlGroup):
    def __init__(self, plugin, seed):
        super().__init__(group=CONTROL if plugin.placement == "control" else 1)
        self.plugin, self.random, self.leases = plugin, random.Random(seed), []

    def draw(self, kind):
        """Return an operation that the plugin would propose."""
        while True:
            operation = kind(*[self.argument(kind, field) for field in fields_of(kind)])
            if kind is queue.Put and operation.key:
                return replace(operation, rows=operation.rows[:1])
            check = getattr(self.plugin, "checks", {}).get(kind)
            if check is None or check(operation) is None:
                return operation

    def argument(self, kind, field):
        named = FIELDS.get((kind, field.name)) or FIELDS.get(field.name)
        return (BY_TYPE[bool] if field.type is bool else named or BY_TYPE[field.type])(self)

    def prepare(self):
        """Make the changes that come from the leader, or from other protocols."""
        name, pick = self.plugin.name, self.random.choice
        if self.plugin.placement == "control":
            for client in (1, 2, 3):
                if client not in self.sessions.by_client or self.random.random() < 0.01:
                    self.one("session", OpenSession(len(self.log), 60 * SECOND, ""), client=client)
        if name == "placement" and self.random.random() < 0.1:
            self.one(name, CreatePartitions(1, (Member("a", 1, True, "a", "a", "a"),), (("a",),)))
        if name == "queue" and self.random.random() < 0.2:
            self.one(name, queue.Lease("a", 0, 1, 1, pick([False, True])))
        self.time_us += pick([0, SECOND // 10])
        if name == "queue":
            # The index reports a deadline late, and a `Take` would drop the overdue message itself.
            soon_us = self.time_us + SECOND
            self.one(name, queue.Expire(self.replica.machines[name].passed(soon_us, 256)))
        self.tick()
        self.replica.take_notifications()

    def write(self, operation):
        name = self.plugin.name
        if name == "session":
            return self.one(name, operation, client=self.random.randint(1, 6))
        if self.plugin.placement == "control":
            return self.request(self.random.choice(list(self.sessions.sessions)), operation, name)
        return self.one(name, operation)

    def visible(self):
        machines = self.replica.machines
        return {name: VIEWS.get(name, snapshot)(machine) for name, machine in machines.items()}


@functools.cache
def fields_of(kind):
    return msgspec.structs.fields(kind)


def snapshot(machine):
    return list(machine.snapshot())


def locks(table):
    """`reentry` only keeps a transaction's lock until the transaction ends, as it is anyway."""
    index = table.index
    claims = {n: replace(c, reentry=0) for of in index.claims.values() for n, c in of.items()}
    transactions = {n: one for of in index.transactions.values() for n, one in of.items()}
    return claims, transactions, dict(table.deferrals.until), table.events.revision


def primitives(table):
    """Everything but the order of last use."""
    _, uses, *rest = map(list, table.store.parts())
    return dict(table.store.primitives), sorted(uses), rest


VIEWS = {"lock": locks, "coordination": primitives}


def is_refusal(operation, result):
    if isinstance(result, Failure):
        return result.code is not Code.DEADLOCK  # a victim loses its locks by design
    if type(result) is queue.Stored:
        return not result.ids
    if type(result) is queue.Settled:
        return queue.DONE not in result.outcomes
    if type(result) is queue.Taken:
        return not result.count
    if type(result) is queue.Counted:
        return not result.found
    if type(result) is mesi.Counted:  # A refusal may begin a window, or give a key its expiry.
        return result.outcome == mesi.FORGOTTEN
    if type(operation) is queue.Configure:
        return result.settings != operation.settings and operation.paused is None
    return type(result) is mesi.Written and not result.done


def is_first_use(plugin, before, after, result):
    """An unsuccessful try is a response, and makes its session a user of the primitive."""
    if plugin.name != "coordination" or result.code not in (Code.WOULD_BLOCK, Code.BROKEN_BARRIER):
        return False
    (old, _, old_rest), (new, _, new_rest) = before[plugin.name], after[plugin.name]
    return old_rest == new_rest and all(old[key] == new[key] for key in old.keys() & new.keys())


def has_operations(name):
    return any(issubclass(kind, Operation) for kind in PLUGINS[name].messages)


@pytest.fixture
def tight_limits(monkeypatch):
    modules = [module for name, module in sys.modules.items() if "coterie.protocols." in name]
    for limit, value in LIMITS.items():
        owners = [m for m in modules if hasattr(m, limit) and not m.__name__.endswith(".fresh")]
        assert owners, limit
        for module in owners:
            monkeypatch.setattr(module, limit, value)


@pytest.mark.slow
@pytest.mark.usefixtures("tight_limits")
@pytest.mark.parametrize("name", [name for name in PLUGINS if has_operations(name)])
def test_a_refusal_changes_nothing(name):
    plugin = PLUGINS[name]
    kinds = [k for k in plugin.messages if issubclass(k, Operation) and k not in NEVER_LOGGED]
    weights = [WEIGHTS.get(kind, 1) for kind in kinds]
    refused = set()
    for seed in range(SEEDS):
        world = World(plugin, seed)
        for _ in range(STEPS):
            world.prepare()
            operation = world.draw(world.random.choices(kinds, weights)[0])
            before = world.visible()
            result = world.write(operation)
            if is_refusal(operation, result):
                refused.add(type(operation).__name__)
                after = world.visible()
                unchanged = after == before or is_first_use(plugin, before, after, result)
                assert unchanged, (seed, operation, result)
                assert not world.replica.take_notifications(), (seed, operation, result)
    assert {kind.__name__ for kind in kinds} - refused == NEVER_REFUSED.get(name, set())
