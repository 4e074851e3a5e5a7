"""What happens in the recorded logs. Each scenario gets a `Composer`.

A change here has no effect on a log that is already recorded, so add a scenario for a new case.
"""

from typing import NamedTuple

import msgspec

from coterie.protocols.coordination import messages as coordination
from coterie.protocols.lock import messages as lock
from coterie.protocols.mesi import messages as cache
from coterie.protocols.placement import messages as placement
from coterie.protocols.plugin import CONTROL
from coterie.protocols.plugin_hosting.checksums import CHECKSUMS, Checksums
from coterie.protocols.queue import messages as queue
from coterie.protocols.queue.migration.operations import EndDelays
from coterie.protocols.records import Member
from coterie.protocols.session import messages as session
from coterie.protocols.users import messages as users

from .composer import SECOND
from .player import SMALL
from .tickets import Issue, Misbehave, Stamp

PARTITION = 1
PLUGINS = {"stamps": 1, "tickets": 1}
ROUNDS = 120


class Scenario(NamedTuple):
    """`options` are fields of its `Log`. `enabled` are the third-party plugins in force."""

    compose: object
    group: int
    options: dict
    enabled: dict
    since: int
    seeds: int


SCENARIOS = {}


def scenario(group, *, enabled=(), since=1, seeds=1, **options):
    """Releases before `since` do not record it. A random one has several `seeds`."""

    def add(compose):
        SCENARIOS[compose.__name__] = Scenario(compose, group, options, dict(enabled), since, seeds)
        return compose

    return add


def rounds(log):
    """For a random scenario. The version rises midway."""
    for number in range(1, ROUNDS):
        if number == ROUNDS // 2:
            log.rise()
        if number % 25 == 0:
            log.compare()
            log.restart()
        yield number


def one_in(log, count, value, otherwise=0):
    return value if log.draw.randrange(count) == 0 else otherwise


# --- three logs that lose acknowledged data under today's rules ---


@scenario(CONTROL)
def cancelled_failure(log):
    """If the cancel took a number, the later session would have another id."""
    holder, other = log.open_session(), log.open_session()
    log.send(lock.Acquire("a"), client=holder)
    log.send(lock.Acquire("a", wait=False), client=other)
    log.cancel_last("lock", other)
    later = log.open_session()
    log.send(coordination.CheckFence("fence", token=7), client=later)
    log.send(coordination.SetEvent("done", durable=True), client=later)
    log.rise()


@scenario(PARTITION, since=2)
def add_after_eviction(log):
    log.send(cache.Configure("c", durable=True, max_bytes=2_000, partitions=1))
    for key in "abcde":
        log.send(cache.Set("c", key, b"old", ttl_us=60 * SECOND))
    log.send(cache.Add("c", "a", b"new"))
    log.rise()


@scenario(PARTITION)
def ack_at_third_delivery(log):
    log.send(queue.Declare("q", queue.QueueSettings(visibility_us=SECOND)))
    (message,) = log.send(queue.Put("q", (queue.Row(b"job"),))).ids
    for _ in range(3):
        log.wait(1)
        expire_messages(log)
        leased = log.send(queue.Lease("q", client=1, consumer=1, count=1, begun=True))
    log.send(queue.Settle("q", (queue.Settlement(message, leased.first, queue.ACK),)))
    log.rise()


# --- queues ---


def expire_messages(log):
    table, outage_us = log.replica.machines["queue"], log.replica.moment.outage_us
    if rows := table.passed(log.time_us, 256, outage_us):
        log.send(queue.Expire(rows))


def random_settings(log):
    if log.draw.randrange(4) == 0:
        return queue.QueueSettings()
    return queue.QueueSettings(
        visibility_us=log.draw.choice([1, 2, 30]) * SECOND,
        max_deliveries=log.draw.choice([1, 2, 3, 20]),
        max_length=one_in(log, 2, 5),
        max_bytes=one_in(log, 4, 20),
        on_full=log.draw.choice([queue.REJECT, queue.DROP_OLDEST, queue.BLOCK]),
    )


def random_row(log):
    return queue.Row(
        log.draw.choice([b"a", b"body"]),
        delay_us=one_in(log, 5, 2 * SECOND),
        ttl_us=one_in(log, 5, log.draw.choice([1, 5]) * SECOND),
        priority=one_in(log, 6, 1),
        dedup_id=one_in(log, 6, log.draw.choice("xy"), ""),
        group=one_in(log, 6, "g", ""),
    )


def random_settlement(log, record):
    verbs = [queue.ACK, queue.NACK, queue.NACK, queue.RELEASE, queue.EXTEND, queue.BEGIN]
    verb = log.draw.choice([*verbs, queue.REJECTED, queue.REJECTED])
    reason = log.draw.choice(["", "KeyError: x", "ValueError: " + "a long trace " * 20])
    is_failure = verb == queue.REJECTED or (verb == queue.NACK and log.version >= 6)
    argument_us = SECOND if verb == queue.EXTEND else one_in(log, 3, SECOND)
    return queue.Settlement(record.id, record.token, verb, argument_us, reason * is_failure)


def administer_queue(log, name, found):
    draw = log.draw
    retention_us = one_in(log, 3, 3 * SECOND)
    operations = [
        queue.Declare(name, random_settings(log)),
        queue.Declare(name, random_settings(log), dead_retention_us=retention_us),
        queue.Configure(name, random_settings(log)),
        queue.Configure(name, random_settings(log), before=found.settings),
        queue.Configure(name, random_settings(log), before=random_settings(log)),
        queue.Configure(name, dead_retention_us=retention_us),
        queue.Configure(name, paused=one_in(log, 3, True, False)),
        queue.DropDeadLetters(name, count=2, kept=draw.randrange(2)),
        queue.Redrive(name),
        queue.Discard(name, tuple(found.store.dead)[:1]),
        EndDelays(name, tuple(found.store.delayed)[:1]),
        queue.ResolveByCause(name, ("KeyError",), inverted=draw.random() < 0.5),
        queue.Purge(name, dead=draw.random() < 0.5),
        queue.Recall(name, client=1, consumer=1, up_to=1 << 60),
        queue.DeleteQueue(name),
    ]
    log.send(draw.choice(operations))


@scenario(PARTITION, seeds=6)
def queue_traffic(log):
    draw, leases = log.draw, []
    for _ in rounds(log):
        name = draw.choice("aab")
        if name not in log.replica.machines["queue"].queues:
            log.send(queue.Declare(name, random_settings(log)))
        found = log.replica.machines["queue"].queues[name]
        leases = [*leases[-2:], *found.store.leased.values()]
        match draw.choice(["put", "lease", "settle"] * 2 + ["wait", "administer", "administer"]):
            case "put":
                rows = tuple(random_row(log) for _ in range(draw.randint(1, 3)))
                log.send(queue.Put(name, rows, draw.random() < 0.5), key=one_in(log, 4, b"key"))
            case "lease":
                lease = queue.Lease(name, 1, 1, draw.randint(1, 3), begun=draw.random() < 0.7)
                log.send(one_in(log, 5, queue.Take(name, consumer=2, count=1), lease))
            case "settle" if leases:
                chosen = draw.sample(leases, min(2, len(leases)))
                log.send(queue.Settle(name, tuple(random_settlement(log, one) for one in chosen)))
            case "wait":
                log.wait(draw.choice([1, 2]))
                log.outage(one_in(log, 4, 1))
                if draw.random() < 0.8:
                    expire_messages(log)
            case "administer":
                administer_queue(log, name, found)


@scenario(PARTITION)
def queue_settings(log):
    """The first use stores the settings, and only `Configure` replaces them."""
    strict, default = queue.QueueSettings(max_deliveries=1), queue.QueueSettings()
    for name, first, second in (("a", default, strict), ("b", strict, default)):
        log.send(queue.Declare(name, first))
        log.send(queue.Declare(name, second))
        log.send(queue.Declare(name, second, dead_retention_us=SECOND))
        log.restart()
        log.send(queue.Configure(name, second, before=second))
        log.send(queue.Configure(name, second, before=first))
        log.send(queue.Declare(name, first))
        log.send(queue.Configure(name, dead_retention_us=SECOND))
        log.rise()
        log.restart()
        log.send(queue.Put(name, (queue.Row(b"job"),)))
        log.send(queue.Lease(name, client=1, consumer=1, count=1, begun=True))
        log.send(queue.DeleteQueue(name))
        log.send(queue.Put(name, (queue.Row(b"late"),)), queue.DeleteQueue(name))
        log.send(queue.Declare(name, first))


@scenario(PARTITION)
def dead_letters(log):
    """More than a queue kept in any case, in a queue with limits."""
    log.send(queue.Declare("q", queue.QueueSettings(max_length=2, max_bytes=10)))
    for number in range(8):
        (message,) = log.send(queue.Put("q", (queue.Row(b"job"),))).ids
        token = log.send(queue.Lease("q", client=1, consumer=1, count=1, begun=True)).first
        rejection = queue.Settlement(message, token, queue.REJECTED, reason="a long trace " * 20)
        log.send(queue.Settle("q", (rejection,)))
        if number == 5:
            log.rise()
    log.restart()
    log.send(queue.DropDeadLetters("q", count=100, kept=3))
    log.send(queue.Redrive("q"))


@scenario(PARTITION)
def queue_corners(log):
    lease = queue.Lease("q", client=1, consumer=1, count=1, begun=True)
    settings = queue.QueueSettings(visibility_us=SECOND, max_length=3, on_full=queue.DROP_OLDEST)
    log.send(queue.Declare("q", settings))
    # A put that cannot fit, because the rest of a leased group may not be dropped.
    log.send(queue.Put("q", (queue.Row(b"first", group="g"),)))
    log.send(lease)
    log.send(queue.Put("q", (queue.Row(b"behind", group="g"), queue.Row(b"plain"))))
    log.send(queue.Put("q", (queue.Row(b"new"),) * 3, atomic=True))
    # One key for puts with different options.
    for priority in (0, 1):
        log.send(queue.Put("q", (queue.Row(b"job", priority=priority),), atomic=True), key=b"key")
    log.rise()


@scenario(PARTITION)
def lowered_limit(log):
    """A lease expires on a message that is over its queue's new limit of deliveries."""
    lease = queue.Lease("q", client=1, consumer=1, count=1, begun=True)
    log.send(queue.Declare("q", queue.QueueSettings()))
    (message,) = log.send(queue.Put("q", (queue.Row(b"job"),))).ids
    log.send(queue.Settle("q", (queue.Settlement(message, log.send(lease).first, queue.NACK),)))
    log.wait(60)
    expire_messages(log)
    log.send(lease)
    log.send(queue.Configure("q", queue.QueueSettings(max_deliveries=1)))
    log.wait(60)
    expire_messages(log)
    log.rise()


@scenario(PARTITION)
def mass_expiry(log):
    log.send(queue.Declare("q", queue.QueueSettings()))
    log.send(queue.Put("q", (queue.Row(b"", ttl_us=SECOND),) * 1_020 + (queue.Row(b"live"),)))
    log.wait(2)
    log.send(*[queue.Lease("q", client=1, consumer=1, count=1, begun=True)] * 2)


@scenario(PARTITION, since=10)
def turns(log):
    """A group's place after a lease, a release and a delay, beside other groups and messages."""
    for name in "ab":
        lease = queue.Lease(name, client=1, consumer=1, count=1, begun=True)
        log.send(queue.Declare(name, queue.QueueSettings()))
        log.send(queue.Put(name, (queue.Row(b"late", delay_us=SECOND),)))
        log.send(queue.Put(name, tuple(queue.Row(b"job", group=group) for group in "gggh")))
        log.send(queue.Put(name, (queue.Row(b"plain"),)))
        log.wait(2)
        expire_messages(log)
        for verb, delay_us in ((queue.RELEASE, 0), (queue.ACK, 0), (queue.RELEASE, SECOND)) * 2:
            log.send(lease)
            for record in list(log.replica.machines["queue"].queues[name].store.leased.values()):
                settlement = queue.Settlement(record.id, record.token, verb, delay_us)
                log.send(queue.Settle(name, (settlement,)))
        log.restart()
        log.rise()


# --- caches ---


def expire_values(log):
    now_us = log.time_us + log.replica.moment.outage_us
    if rows := log.replica.machines["mesi"].due(now_us, 256):
        log.send(cache.Expire(tuple(rows)))


@scenario(PARTITION, seeds=4)
def cache_traffic(log):
    draw = log.draw
    log.send(cache.Configure("small", durable=True, max_bytes=1_200, partitions=1))
    for _ in rounds(log):
        name = draw.choice(["plain", "plain", "small"]), draw.choice("abc")
        value = draw.choice([b"1", b"text", cache.HEAD_MARK + b"2"])
        ttl_us = one_in(log, 2, draw.choice([1, 60]) * SECOND)
        row = log.replica.machines["mesi"].lookup(name)
        version = one_in(log, 5, 1, row.version if row else 0)
        operations = [
            *[cache.Set(*name, value, ttl_us), cache.Cas(*name, value, version, ttl_us)] * 3,
            cache.Cas(*name, value, 0, ttl_us, any_version=True),
            cache.Add(*name, value, ttl_us, return_value=draw.random() < 0.5),
            cache.Increment(*name, ttl_us=ttl_us, must_exist=one_in(log, 4, True, False)),
            cache.Touch(*name, ttl_us),
            cache.Delete(*name),
            one_in(log, 4, cache.Clear(name[0]), cache.Take(*name)),
        ]
        log.send(draw.choice(operations), key=one_in(log, 8, draw.randbytes(1)))
        if draw.random() < 0.15:
            log.wait(1)
            log.outage(one_in(log, 4, 1))
            if draw.random() < 0.5:
                expire_values(log)


@scenario(PARTITION)
def rewritten_ttls(log):
    """A write without a TTL removes the key's, also if it names a version."""
    for any_version in (False, True):
        version = log.send(cache.Set("c", "k", b"1", ttl_us=SECOND)).version
        log.send(cache.Cas("c", "k", b"2", version, any_version=any_version))
        log.wait(2)
        log.send(cache.Add("c", "k", b"3"))
        log.rise()


@scenario(PARTITION, since=2)
def volatile_without_a_decision(log):
    """At first, a client stored a cache's settings in one partition after another."""
    log.send(cache.Configure("c", durable=False, max_bytes=0, partitions=3))


@scenario(PARTITION, since=2)
def limit_without_a_decision(log):
    log.send(cache.Configure("c", durable=True, max_bytes=6_000, partitions=3))
    log.send(cache.Set("c", "first", b"v"))


@scenario(PARTITION, is_external=True)
def external_cache(log):
    for _ in range(2):
        for ttl_us, left_us in ((SECOND, 0), (0, 0), (-1, SECOND)):
            for kind in (cache.WRITTEN, cache.INCREMENTED, cache.MISMATCHED):
                keep = kind != cache.MISMATCHED
                log.send(cache.Resolve("c", "k", keep, b"1", ttl_us, kind, keep, left_us=left_us))
        log.restart()
        log.send(cache.Saved((("c", "k", log.replica.number - 1),)))
        log.rise()


@scenario(PARTITION, is_external=True, since=10)
def external_count(log):
    counted = msgspec.msgpack.encode(cache.Counted(cache.COUNTED, total=3))
    for _ in range(2):
        log.send(cache.Resolve("c", "k", True, b"3", 0, cache.TALLIED, True, returned=counted))
        log.rise()


# --- sessions, locks and coordination ---


@scenario(CONTROL, since=10)
def forced_release(log):
    for name in "ab":
        holder = log.open_session()
        token = log.send(lock.Acquire(name), client=holder).token
        log.send(lock.ForceRelease(name, token + 1), client=holder)
        log.send(lock.ForceRelease(name), client=holder)
        log.rise()


@scenario(CONTROL)
def deadlock(log):
    for round_ in "12":
        clients = {name + round_: log.open_session() for name in "ab"}
        owners = {name: log.send(lock.Acquire(name), client=clients[name]) for name in clients}
        for held, wanted in zip(clients, reversed(clients), strict=True):
            log.send(lock.Acquire(wanted, owner=owners[held].grant), client=clients[held])
        log.rise()


@scenario(CONTROL, seeds=3)
def lock_claims(log):
    """Requests with `once` share a claim, until the last of them is cancelled."""
    draw, numbers = log.draw, [0]
    clients = [log.open_session() for _ in range(2)]
    for _ in rounds(log):
        name, client = draw.choice("ab"), draw.choice(clients)
        shared, wait, once = (draw.random() < chance for chance in (0.3, 0.7, 0.8))
        if draw.random() < 0.4:
            log.send(lock.Release(name, draw.choice([0, *numbers[-4:]])), client=client)
            continue
        log.send(lock.Acquire(name, shared, wait, once=once), client=client)
        numbers.append(log.replica.number)
        if draw.random() < 0.3:
            log.cancel_last("lock", client)


@scenario(CONTROL, seeds=3)
def events(log):
    draw = log.draw
    clients = [log.open_session() for _ in range(3)]
    for _ in rounds(log):
        name, client = draw.choice("abc"), draw.choice(clients)
        operations = [
            coordination.SetEvent(name),
            coordination.SetEvent(name, durable=draw.random() < 0.5),
            coordination.ClearEvent(name),
            coordination.WaitEvent(name),
            coordination.WaitEvent(name, wait=False),
            coordination.AcquirePermit(name, wait=draw.random() < 0.5),
            coordination.ReleasePermits(name),
            coordination.WaitBarrier(name, parties=2),
            coordination.Campaign(name),
        ]
        log.send(draw.choice(operations), client=client)
        if draw.random() < 0.1:
            log.cancel_last("coordination", client)
        if draw.random() < 0.1:
            log.send(session.EndSession(log.sessions[client]), client=client, has_session=False)
            clients[clients.index(client)] = log.open_session()
            log.wait(10)


# --- full tables ---

NAMES = [f"large.{number}" for number in range(SMALL + 1)]
NEWCOMER = "small"


@scenario(CONTROL)
def full_events(log):
    first, second, third = (log.open_session() for _ in range(3))
    log.send(*map(coordination.SetEvent, NAMES[:26]), client=first)
    log.send(*map(coordination.SetEvent, NAMES[24:]), client=second)
    log.send(coordination.ClearEvent(NAMES[25]), client=first)
    log.send(coordination.SetEvent(NEWCOMER), client=third)
    log.restart()
    log.rise()
    log.send(*map(coordination.ClearEvent, NAMES[:3]), client=first)
    log.send(coordination.SetEvent("another"), client=first)
    log.send(session.EndSession(log.sessions[first]), client=first, has_session=False)
    log.send(coordination.WaitEvent(NAMES[5], wait=False), client=third)


@scenario(CONTROL)
def full_events_in_use(log):
    """None is idle, so only the reserve has a place for the newcomer."""
    for names in (NAMES[:20], NAMES[20:], [NEWCOMER]):
        log.send(*map(coordination.SetEvent, names), client=log.open_session())


@scenario(CONTROL, since=2)
def full_durable_events(log):
    for names in (NAMES[:20], NAMES[20:], [NEWCOMER]):
        client = log.open_session()
        log.send(*[coordination.SetEvent(name, durable=True) for name in names], client=client)
        log.send(session.EndSession(log.sessions[client]), client=client, has_session=False)
    log.restart()
    log.rise()
    client = log.open_session()
    log.send(coordination.ClearEvent(NAMES[0]), client=client)
    log.send(coordination.SetEvent("another", durable=True), client=client)


@scenario(CONTROL)
def full_control_tables(log):
    large, small = log.open_session(), log.open_session()
    for client, names in ((large, NAMES), (small, [NEWCOMER])):
        log.send(*[coordination.CheckFence(name, token=1) for name in names], client=client)
        log.send(*map(lock.Acquire, names), client=client)
        added = [users.User(name, token_hash=name.encode().ljust(32)) for name in names]
        log.send(*[users.AddUser(user, revision=0) for user in added], client=client)
    for name in (*NAMES, NEWCOMER):
        log.open_session(name)


@scenario(PARTITION)
def full_partition_tables(log):
    for names in (NAMES, [NEWCOMER]):
        log.send(*[queue.Declare(name, queue.QueueSettings()) for name in names])
        log.send(*[cache.Configure(name, True, max_bytes=0, partitions=1) for name in names])
    wanted = cache.Settings(stored=True, durable=False)
    log.send(cache.PrepareSettings("volatile", attempt=(1, 1), wanted=wanted))
    for size in (10_000, 1_000, 100, 1):
        log.send(*[cache.Set("large", f"{size}.{n}", bytes(size)) for n in range(10)])
    log.send(cache.Set("other", "k", b"value"))


# --- placement ---


@scenario(CONTROL, seeds=3)
def members(log):
    """Nodes join, leave and die, and moves begin and are given up."""
    draw, names = log.draw, "abcdef"
    founders = tuple(Member(name, 1, True, name, name, name) for name in names[:4])
    log.send(placement.CreatePartitions(3, founders, (("a", "b", "c"), ("b", "c", "d"))))
    log.send(placement.RemoveMember("d"))
    log.send(placement.Place(2, ("a", "b", "c")), placement.Place(2, ("b", "c", "d")))
    for index in rounds(log):
        table, name = log.replica.machines["placement"], draw.choice(names)
        row = draw.choice(list(table.groups.values()))
        staying = [(one.node, 1, True) for one in table.nodes.values() if one.state != "leaving"]
        dead = tuple(draw.sample(names, draw.randint(0, 2)))
        operations = [
            *[placement.AddMember(name, name, name, name)] * 2,
            placement.RecordMembers(CONTROL, index, tuple(staying)),
            placement.RecordMembers(
                row.group, index, tuple((n, 1, True) for n in sorted(row.nodes))
            ),
            placement.Place(row.group, tuple(draw.sample(names, 3))),
            placement.Place(row.group, tuple(row.voters)),
            placement.RecordDead(dead),
            placement.RecordDead(dead, unreplaced=dead, replacements=draw.randrange(2)),
            placement.RecordDead(table.dead, unreplaced=table.dead[:1]),
            placement.RecordLabels(name, one_in(log, 4, name, ""), draw.random() < 0.2),
            one_in(log, 2, placement.RemoveMember(name), placement.RecordDead(dead, dead)),
        ]
        log.send(draw.choice(operations))


# --- third-party plugins ---


def log_checksums(log):
    """First as a leader with other code would, so that the replica compares them with its own."""
    for name, guest in log.replica.hosting.guests.items():
        if guest.instance is not None and guest.instance.history.unchecked:
            entries = dict(guest.instance.history.unchecked)
            for code in (b"previous", guest.code.fingerprint):
                log.send(Checksums(name, code, entries), plugin=CHECKSUMS)


@scenario(CONTROL, enabled=PLUGINS, has_plugins=True)
def plugin_in_sessions(log):
    for _ in range(2):
        owner, waiter = log.open_session(), log.open_session()
        log.send(Issue(1_500), Issue(0), Issue(1), client=owner)
        log.cancel_last("tickets", owner)
        log_checksums(log)
        log.compare()
        log.send(session.OpenSession(attempt=1, ttl_us=100 * SECOND), client=waiter)
        log.restart()
        log.send(session.EndSession(log.sessions[owner]), client=owner, has_session=False)
        log.send(session.CleanUpSession(log.sessions[owner]))
        log_checksums(log)
        log.rise()
    log.compare()


@scenario(PARTITION, enabled=PLUGINS, has_plugins=True)
def plugin_in_partition(log):
    for _ in range(2):
        for client in (1, 2, 3):
            log.send(Stamp(0), Stamp(client), client=client, key=b"key")
        log_checksums(log)
        log.compare()
        log.restart()
        log.send(Stamp(5), key=b"other key")
        log.rise()
    log.compare()


@scenario(CONTROL, enabled=PLUGINS, has_plugins=True, since=9)
def plugin_in_the_wrong_group(log):
    log.send(Stamp(1), client=log.open_session())


@scenario(PARTITION, enabled=PLUGINS, has_plugins=True, since=7)
def plugin_keys_expire(log):
    """More keys than one entry expires."""
    for number in range(SMALL + 2):
        log.send(Stamp(1), key=b"%d" % number)
    log.wait(3_600)
    log.send(Stamp(1), key=b"%d" % number)


@scenario(CONTROL, enabled=PLUGINS, has_plugins=True)
def plugin_with_invalid_results(log):
    client = log.open_session()
    log.send(Misbehave("mistype"), client=client)
    log.rise()
    log.send(Misbehave("mistype"), client=client)


@scenario(CONTROL, enabled=PLUGINS, has_plugins=True, since=9)
def plugin_raises(log):
    client = log.open_session()
    log.send(Issue(1), Misbehave("raise"), client=client)
    log.rise()


@scenario(CONTROL, enabled=PLUGINS, since=9)
def plugin_is_missing(log):
    client = log.open_session()
    log.send(Issue(1), client=client)
    log.cancel_last("tickets", client)
    log.rise()


@scenario(
    CONTROL, enabled=PLUGINS, has_plugins=True, removed=(("removals of tickets", 1),), since=9
)
def plugin_is_removed(log):
    client = log.open_session()
    log.send(Issue(1), client=client)
    log.rise()
    if log.version >= 6:
        log.plugins = {"stamps": 1, "removals of tickets": 1}
        log.configure()
        log.send(Issue(1), client=client)
        log.compare()


@scenario(CONTROL, enabled=PLUGINS, has_plugins=True, since=9)
def plugin_is_enabled_later(log):
    """Only the rise itself calls for a snapshot."""
    log.rise()
    if log.version >= 6:
        for plugins in ({"stamps": 1}, PLUGINS):
            log.plugins = plugins | {"removals of tickets": 1}
            log.configure()
