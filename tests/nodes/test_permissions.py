"""Permissions on one engine. A request's route stands for its authenticated key."""

import asyncio
import json
import sys
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from coterie.bench.verification.simulation import counter
from coterie.nodes.access.audit import LINES_PER_S, RECONNECT_S
from coterie.nodes.access.control import CATCH_UP_S, OUT_OF_DATE, AccessControl
from coterie.nodes.access.redaction import REDACTIONS
from coterie.nodes.engine.assembly import assemble, replicas_of
from coterie.nodes.gateway import server
from coterie.nodes.gateway import users as http_users
from coterie.nodes.gateway.http import permissions as http
from coterie.nodes.gateway.http import routing
from coterie.nodes.gateway.http.errors import HttpError
from coterie.nodes.gateway.server import Gateway, GatewayOptions
from coterie.nodes.server import permissions
from coterie.nodes.server.fair_queue import REFUSED
from coterie.protocols.access import AccessPolicy, listing
from coterie.protocols.common import scopes
from coterie.protocols.coordination import messages as coordination
from coterie.protocols.errors import Code
from coterie.protocols.lock import inspection
from coterie.protocols.lock import messages as lock
from coterie.protocols.mesi import messages as mesi
from coterie.protocols.placement import messages as placement
from coterie.protocols.placement.messages import SAVE_BACKUP
from coterie.protocols.plugin import (
    Cancel,
    Failure,
    Notification,
    Operation,
    Query,
    Replicated,
    Request,
    Result,
)
from coterie.protocols.queue import messages as queue
from coterie.protocols.queue.state import table as queue_table
from coterie.protocols.raft.consensus.membership import encode
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import Identity, Member
from coterie.protocols.registry import builtin
from coterie.protocols.replica.restoring import restore
from coterie.protocols.session import messages as session
from coterie.protocols.topic import messages as topic
from coterie.protocols.traits import (
    ADMIN,
    ANY_USER,
    CURRENT_USER,
    PERMISSIONS,
    declare,
    reads,
    writes,
)
from coterie.protocols.users import messages as users
from coterie.protocols.users.rules import INITIAL_ADMIN, NODE, Rights, node_rights, parse_rule

REQUESTS = [m for p in builtin() for m in p.messages if issubclass(m, Operation | Query)]
OPEN = ("lock:open*:write", "queue:open*:write", "cache:open*:write")


class Node:
    """Every user has the client id 7 unless a test gives another."""

    def __init__(self, extra=None):
        self.plugins = plugins = [*builtin(), extra or counter.Counter()]
        self.owner = {m: p.name for p in plugins for m in p.messages} | {Cancel: "lock"}
        members = [Member("n", 0, True)]
        self.engine = assemble(Identity(0, "n", 1), plugins, Settings(partitions=1), members, {}, 1)
        self.log, self.results, self.notifications, self.sessions = [], {}, {}, {}
        self.addresses = {"admin": "10.0.0.1", "ann": "10.0.0.2"}
        self.trusted = {"admin": INITIAL_ADMIN, "node": NODE}
        self.trusted |= {name: node_rights(name, leaving=False) for name in ("n1", "n2")}
        self.engine.access = self.access = AccessControl(
            self.engine,
            plugins,
            str,
            self.trusted.get,
            lambda *line: self.log.append(line),
            self.addresses.get,
        )
        self.sequence, self.effects = 0, self.engine.start(0.0)
        self.run(3)
        for name in ("ann", "bob"):
            self.add(name, *OPEN)
        self.open("admin")

    def turn(self, request=None, step_s=0.001):
        self.engine.begin(self.engine.now + step_s)
        if self.effects.records:
            self.engine.durable(self.effects.write_number)
        if request is not None:
            self.engine.on_request(request)
        self.effects = self.engine.end()
        for requested, results in self.effects.responses:
            self.results.update(zip(requested.sequences, results, strict=True))
        for (route, _), notifications in self.effects.notifications.items():
            self.notifications.setdefault(route, []).extend(notifications)

    def run(self, seconds):
        for _ in range(round(seconds * 50)):
            self.turn(step_s=0.02)

    def call(self, user, *operations, client=7, session=None, principals=()):
        plugin = self.owner[type(operations[0])]
        group = int(plugin in ("queue", "mesi", topic.PLUGIN))
        sequences = [self.sequence + 1 + n for n in range(len(operations))]
        self.sequence = sequences[-1]
        number = self.sessions.get(user, 0) if session is None else session
        head = (plugin, client, number, group, 0, 10**8)
        self.turn(Request(*head, sequences, list(operations), user, principals))
        for _ in range(6):
            self.turn()
        results = [self.results.pop(sequence, None) for sequence in sequences]
        return results if len(results) > 1 else results[0]

    def open(self, user):
        self.sessions[user] = self.call(
            user, session.OpenSession(1, 10**9, user), session=0
        ).session

    def add(self, name, *rules):
        user = users.User(name, rules, key=name)
        assert self.call("admin", users.AddUser(user, self.access.users.revision)).revision
        self.open(name)

    def id(self, name):
        return self.access.users.by_key[name].user.id

    def remove(self, name):
        assert self.call("admin", users.RemoveUser(name, self.id(name))).revision

    def update(self, name, **changes):
        table = self.access.users
        update = users.UpdateUser(replace(table.by_key[name].user, **changes), table.revision)
        assert self.call("admin", update) == users.Revision(table.revision)
        return update

    def put(self, name):
        self.call("admin", queue.Declare(name, queue.QueueSettings(visibility_us=500_000)))
        assert self.call("admin", queue.Put(name, (queue.Row(b"body"),))).ids


@pytest.fixture
def node():
    return Node()


def denied(result):
    return getattr(result, "code", None) is Code.PERMISSION_DENIED


def receive(*names):
    return queue.UpdateCredit(tuple(queue.ConsumerCredit(name, 1, 0, 5, 5, True) for name in names))


def fetch(*caches):
    return mesi.NearRequest(
        mesi.LineRequests(1, 10, fetches=tuple((c, "k", mesi.LINEARIZABLE) for c in caches))
    )


def about(kind, name):
    """A request of this type that touches `name`, valid only as far as permissions go."""
    special = {
        lock.AcquireAll: lock.AcquireAll(("open", name)),
        queue.UpdateCredit: receive("open", name),
        queue.ParkConsumers: queue.ParkConsumers(receive("open", name).rows),
        queue.WatchQueues: queue.WatchQueues(1, (("open", 0), (name, 0))),
        queue.GetStats: queue.GetStats(name, exact=True),
        mesi.NearRequest: fetch("open", name),
        mesi.CheckCount: mesi.CheckCount(mesi.Count(name, "open", 1)),
        topic.Publish: topic.Publish(((1, "open", b""), (2, name, b""))),
        topic.UpdateFeed: topic.UpdateFeed(0, 1, add=("open", name)),
    }
    fields = kind.__struct_fields__
    return special.get(kind) or kind(*(name if f == fields[0] else "open" for f in fields))


def test_every_request_has_a_permission():
    assert not set(REQUESTS) - set(PERMISSIONS), "add @declare(permission=...)"


def test_every_route_has_a_permission():
    routes = Gateway(GatewayOptions("n", ["tcp://127.0.0.1:1"]), dict)._routes
    assert {r.path for r in routes} == set(http.PERMISSIONS), (
        "see nodes/gateway/http/permissions.py"
    )
    assert {r.path for r in routes if r.open} == {"/", "/static/{name}", "/health", "/live"}


def test_every_request_is_denied_without_its_rule(node):
    node.add("reader", "lock:*:read", "queue:*:read", "cache:*:read")
    node.add("writer", "lock:*:write", "queue:*:write", "cache:*:write", "topic:*:write")
    for kind in REQUESTS:
        needed, request = PERMISSIONS[kind], about(kind, "secret")
        assert denied(node.call("stranger", request)) == (kind is not session.Locate)
        if needed in (ANY_USER, CURRENT_USER):
            named = {"name", "queue", "cache"} & set(kind.__struct_fields__)
            assert not named or kind is session.OpenSession
            continue
        assert denied(node.call("ann", request)), kind
        if issubclass(kind, Operation) and kind is not coordination.WaitEvent:
            assert denied(node.call("reader", request)), kind
        frame = Request(node.owner[kind], 7, 0, 0, 0, 0, [0], [request], "writer")
        assert bool(node.access.admit(frame).operations) == (needed not in (ADMIN, SAVE_BACKUP))
    assert denied(node.call("reader", receive("open")))
    for kind in (lock.ForceRelease, placement.ReadState, placement.AddMember, users.UpdateUser):
        assert denied(node.call("writer", about(kind, "open")))


def test_a_reader_cannot_hold_a_queues_room(node):
    node.add("reader", "queue:*:read")
    node.put("open")
    assert denied(node.call("reader", queue.WatchCondition("open", queue.ROOM)))
    assert not denied(node.call("reader", queue.WatchCondition("open", queue.DRAINED)))


def test_a_node_that_may_have_missed_a_removal_renews_no_cache_lease(node):
    frame = Request("mesi", 7, 0, 0, 0, 0, [0], [mesi.RenewLeases(1, (1,))], "ann")
    node.access._freshness.until = 0.0
    assert node.access.admit(frame) is None


@pytest.mark.parametrize("kind", [queue.Purge, queue.DeleteQueue])
def test_a_node_that_may_have_missed_a_removal_refuses_a_purge(node, kind):
    node.access._freshness.until = 0.0
    assert node.access.admit(Request("queue", 7, 0, 1, 0, 0, [1], [kind("open")], "ann")) is None


def test_a_node_that_may_have_missed_a_removal_relays_nothing_to_users(node):
    node.update("ann", rules=("topic:open:read",))
    relayed = topic.Relayed(1, 1, 0, 1, b"", ((1, "open", b""),))
    client = scopes.scoped(node.id("ann"), 7)
    assert node.access.notification(client, "ann", relayed) is relayed
    node.access._freshness.until = 0.0
    assert node.access.notification(client, "ann", relayed) is None


def test_an_undeclared_request_needs_a_rule_for_all_names(monkeypatch):
    monkeypatch.delitem(PERMISSIONS, lock.Inspect)
    assert "'lock:*:read'" in Node().call("ann", lock.Inspect("open")).text


def test_a_denial_leaves_the_rest_of_its_frame_alone(node):
    results = node.call("ann", *map(lock.Acquire, ("open1", "secret", "open2")))
    assert list(map(denied, results)) == [False, True, False]
    assert "'lock:secret:write'" in results[1].text
    assert [one.name for one in node.call("admin", lock.ListLocks()).locks] == ["open1", "open2"]


@pytest.mark.parametrize(
    ("pattern", "matching", "other"),
    [
        ("jobs", "jobs", "jobs2"),
        ("jobs", "jobs", "jobs\n"),
        ("jobs*", "jobs", "Jobs"),
        ("a:*:b", "a:x/y:b", "xa:x:b"),
        ("[ab]?.", "[ab]?.", "axy"),
        ("*a" * 30 + "b", "a" * 30 + "b", "a" * 255),
    ],
)
def test_only_the_star_is_special(pattern, matching, other):
    rights = Rights(users.User("u", (f"Queue:{pattern}:WRITE", "queue:*x*z:read")))
    assert rights.allows("queue", "read", matching) and rights.allows("queue", "write", matching)
    assert not rights.allows("queue", "read", other) and not rights.allows("lock", "read", matching)


@pytest.mark.parametrize("rule", ["", "queue", "queue:read", "queue::read", "queue:a:all"])
def test_a_malformed_rule_is_refused(node, rule):
    with pytest.raises(ValueError, match="KIND:PATTERN"):
        parse_rule(rule)
    assert node.call("admin", users.AddUser(users.User("x", (rule,)), 9)).code is Code.MALFORMED


def test_a_memoize_lock_follows_its_cache(node):
    node.add("locker", "lock:*:write")
    assert node.call("ann", lock.Acquire("coterie.memoize/0a/open/x")).token
    assert denied(node.call("ann", lock.Acquire("coterie.memoize/0a/secret/open")))
    assert node.call("locker", lock.ListLocks()).locks == ()


@pytest.mark.parametrize("names_resources", [False, True])
def test_a_third_party_plugin_is_denied_by_default(names_resources):
    plugin = counter.Counter()
    plugin.status = lambda: {"top": "secret"}
    if names_resources:
        plugin.resources = lambda request: ["total"]
    node = Node(plugin)
    node.add("reader", "counter:*:read")
    node.add("narrow", "counter:to*:write")
    assert denied(node.call("ann", counter.Get())) and denied(node.call("reader", counter.Add(1)))
    assert denied(node.call("narrow", counter.Add(1))) != names_resources
    assert node.call("reader", counter.Get()).total == names_resources
    assert b"secret" not in node.call("narrow", session.Describe()).status
    assert b"secret" in node.call("reader", session.Describe()).status


def test_a_user_cannot_use_another_users_session_or_locks(node):
    held, ann = node.call("ann", lock.Acquire("open")), node.sessions["ann"]
    release = lock.Release("open", held.grant)
    permit = node.call("ann", coordination.AcquirePermit("open")).permit
    for client in (7, scopes.scoped(node.id("ann"), 7), scopes.delegated(node.id("ann"), 7)):
        assert denied(node.call("bob", release, client=client, session=ann))
        assert denied(node.call("bob", session.EndSession(ann), client=client, session=0))
        assert node.call("bob", release, principals=[client]).code
        poll = session.KeepAliveRequest(False, (("lock", held.grant),), (client,))
        assert node.call("bob", poll).wait_states == ((session.GONE, 0),)
    for kind in (lock.Abort, lock.Commit, lock.Withdraw):
        node.call("bob", kind(held.grant))
    node.call("bob", lock.Abort(node.call("bob", lock.BeginTransaction(held.grant)).transaction))
    node.call("bob", coordination.Leave(permit))
    assert node.call("ann", coordination.InspectSemaphore("open")).held == 1
    assert node.call("ann", release) == lock.Released()


def test_stored_responses_and_notifications_stay_with_their_user(node):
    node.call("admin", mesi.Set("secret", "k", b"value"))
    assert node.call("admin", mesi.Take("secret", "k")).value == b"value"
    node.sequence -= 1
    assert not node.call("bob", mesi.Take("open", "k")).found
    held = node.call("bob", lock.Acquire("open"))
    node.call("ann", lock.Acquire("open"))
    node.call("bob", lock.Release("open", held.grant))
    assert list(node.notifications) == ["ann"]


@pytest.mark.parametrize("wait_s", [0, 1])
def test_a_lease_belongs_to_its_user_even_after_it_expired(node, wait_s):
    node.put("open")
    node.call("ann", queue.UpdateCredit((queue.ConsumerCredit("open", 1, 0, 1, 1, True),)))
    (message,) = node.notifications["ann"][0].deliveries
    node.run(wait_s)
    ack = queue.Settle("open", (queue.Settlement(message.id, message.token, queue.ACK),))
    assert node.call("bob", ack).outcomes == (queue.STALE,)
    assert node.call("ann", ack, client=8).outcomes == (queue.DONE,)


def test_listings_skip_whole_pages_of_unreadable_names(node, monkeypatch):
    monkeypatch.setattr(inspection, "LOCKS_MAX", 1)
    monkeypatch.setattr(queue_table, "STATS_MAX", 1)
    for name in ("a-secret", "open", "secret"):
        node.put(name)
        node.call("admin", lock.Acquire(name), lock.Acquire(name))
    for query in (
        lock.ListLocks(),
        lock.Graph(),
        lock.Watch("", 0),
        queue.GetStats(),
        session.Describe(),
    ):
        seen = repr(node.call("ann", query))
        assert "open" in seen and "secret" not in seen, query
        assert "secret" in repr(node.call("admin", query))
    assert not node.call("ann", lock.ListLocks()).more
    assert [row[1] for row in node.call("ann", session.ListSessions()).sessions] == ["ann"]


@pytest.mark.parametrize("victim_waits_first", [False, True])
def test_a_deadlock_cycle_hides_unreadable_locks(node, victim_waits_first):
    ring = [("admin", "open1", "secret"), ("admin", "secret", "open2"), ("ann", "open2", "open1")]
    waits = []
    for user, held, wanted in ring:  # transactions, whose failure a poll and a cancel report too
        owner = node.call(user, lock.BeginTransaction()).transaction
        node.call(user, lock.Acquire(held, owner=owner))
        waits.append((user, lock.Acquire(wanted, owner=owner)))
    if victim_waits_first:
        queued, *_ = [node.call(*wait) for wait in reversed(waits)]
        cancel, poll = (
            Cancel(node.sequence - 2),
            session.KeepAliveRequest(False, (("lock", queued.wait),)),
        )
        seen = [node.notifications["ann"], node.call("ann", poll), node.call("ann", cancel)]
    else:
        seen = [node.call(*wait) for wait in waits][2:]
    for text in map(repr, [*seen, json.loads(node.call("ann", session.Describe()).status)]):
        assert "<hidden>" in text and "open1" in text and "secret" not in text


def test_a_user_is_shown_only_its_own_clients():
    rows = tuple(session.ConnectedClient(1, "web", user, 0.0) for user in ("ann", "bob", ""))
    shown = REDACTIONS[session.ClientList](Rights(users.User("ann")), session.ClientList(rows))
    assert shown.clients == rows[:1]


def test_invalidations_go_directly_and_only_to_readers_of_the_cache(node):
    for client in range(1, 11):
        assert node.call("ann", fetch("open"), client=client).grants.fills
    node.call("admin", mesi.Clear("secret"))
    node.call("admin", mesi.Set("open", "k", b""))
    owed = [
        row[:2] for notification in node.notifications["ann"] for row in notification.grants.owed
    ]
    assert owed == [("open", "k")] * 10


def test_removal_ends_watches_deliveries_and_locks(node):
    node.call("ann", queue.Declare("open", queue.QueueSettings()))
    node.call("ann", receive("open"))
    node.call("ann", fetch("open"))
    node.call("ann", lock.Acquire("open"))
    node.call("ann", lock.Watch("", node.call("ann", lock.ListLocks()).revision, 2_000_000))
    watch = node.sequence
    node.remove("ann")
    node.put("open")
    node.call("admin", mesi.Set("open", "k", b""))
    assert node.call("admin", queue.GetStats()).queues[0].ready == 1
    assert type(node.call("bob", lock.Acquire("open"))) is lock.Queued
    node.run(1.1)
    assert denied(node.results[watch]) and list(node.notifications) == ["bob"]
    node.engine.check()


def test_delayed_duplicates_undo_nothing(node):
    add = users.AddUser(users.User("ann", OPEN, key="ann"), 0)
    remove = users.RemoveUser("ann", node.id("ann"))
    assert node.call("admin", add) == users.Revision(2)
    node.call("admin", remove)
    assert node.call("admin", add).code is Code.STALE_REQUEST
    node.add("ann")
    grant = users.UpdateUser(users.User("ann", OPEN, key="ann", id=remove.id), 2)
    node.call("admin", remove, grant)
    assert node.access.users.by_key["ann"].user.rules == ()


def test_a_backup_needs_its_rule_and_allows_nothing_else(node):
    node.add("backup", "backup:*:read")
    node.log.clear()
    assert type(node.call("backup", placement.ReadState(1, 0))) is placement.StatePiece
    assert [(event, fields["user"]) for event, fields in node.log] == [("admin", "backup")]
    for _ in range(2):
        assert type(node.call("backup", placement.ReadLog(1))) is placement.LogPiece
    assert type(node.call("backup", placement.TakeCut())) is placement.Cut
    assert [fields["action"] for _, fields in node.log] == ["ReadState", "ReadLog", "TakeCut"]
    for kind in REQUESTS:
        if PERMISSIONS[kind] not in (ANY_USER, CURRENT_USER, SAVE_BACKUP):
            assert denied(node.call("backup", about(kind, "open"))), kind


def test_the_rules_of_a_plugin_named_backup_allow_no_backup():
    plugin = counter.Counter()
    plugin.name = "backup"
    node = Node(plugin)
    node.add("user", "backup:*:write")
    for request in (placement.ReadState(1, 0), placement.ReadLog(1), placement.TakeCut()):
        assert denied(node.call("user", request))


@pytest.mark.parametrize(
    "claim",
    [lock.Acquire("open"), coordination.AcquirePermit("open"), coordination.Campaign("open")],
)
def test_a_revocation_ends_only_the_sessions_that_use_the_rule(node, claim):
    node.update("ann", rules=(*OPEN, "lock:kept:write"))
    other = node.call("ann", session.OpenSession(1, 10**9), client=8, session=0).session
    assert type(node.call("ann", lock.Acquire("kept"), client=8, session=other)) is lock.Granted
    assert not isinstance(node.call("ann", claim), Failure)
    node.update("ann", rules=("lock:kept:write",))
    assert denied(node.call("ann", session.RenewSession()))
    table = node.engine.replicas[0].machines["session"]
    assert node.sessions["ann"] in table.sessions, "its client has a second to notice"
    node.engine.check()
    node.run(1.1)
    assert node.sessions["ann"] not in table.sessions and other in table.sessions
    node.open("ann")
    assert denied(node.call("ann", claim))
    node.engine.check()


def test_a_repeated_revocation_ends_a_lock_that_raced_with_it_and_tells_its_client(node):
    node.call("ann", session.WatchLeaders())
    update = users.UpdateUser(replace(node.access.users.by_key["ann"].user, rules=()), 2)
    node.turn(Request(users.PLUGIN, 7, 0, 0, 0, 0, [98], [update], "admin"))
    node.engine.on_request(
        Request("lock", 7, node.sessions["ann"], 0, 0, 10**8, [99], [lock.Acquire("open")], "ann")
    )
    node.run(0.1)
    assert type(node.results[99]) is lock.Granted and "ann" not in node.notifications
    node.call("admin", update)
    node.run(1.1)
    assert node.notifications["ann"][-1].poll
    assert type(node.call("bob", lock.Acquire("open"))) is lock.Granted


def test_a_revocation_stops_deliveries_and_messages_of_that_rule_only(node):
    node.update("ann", rules=("queue:a:write", "queue:b:write", "topic:a:read", "topic:b:read"))
    node.call("ann", *(queue.Declare(name, queue.QueueSettings()) for name in "ab"))
    node.call("ann", receive("a", "b"))
    feed = node.call("ann", topic.UpdateFeed(0, 1, add=("a", "b")))
    node.update("ann", rules=("queue:b:write", "topic:b:read"))
    for name in "ab":
        node.put(name)
    assert [one.ready for one in node.call("admin", queue.GetStats()).queues] == [1, 0]
    node.call("admin", topic.Publish(((1, "a", b"secret"), (2, "b", b"public"))))
    assert node.notifications["ann"][-1].rows == ((2, "b", b"public"),)
    assert node.call("ann", topic.UpdateFeed(feed.epoch, 2)).detail == ("a",)
    assert node.call("ann", topic.UpdateFeed(feed.epoch, 3, remove=("a",))).epoch == feed.epoch


def test_a_replaced_key_gets_no_more_responses_or_notifications(node):
    held = node.call("bob", lock.Acquire("open"))
    node.call("ann", lock.Acquire("open"))
    node.call("ann", lock.Watch("", node.call("ann", lock.ListLocks()).revision, 2_000_000))
    watch, number = node.sequence, node.id("ann")
    node.update("ann", key="new")
    assert node.call("bob", lock.Release("open", held.grant)) == lock.Released()
    node.run(0.5)
    assert denied(node.results[watch]) and "ann" not in node.notifications
    assert denied(node.call("ann", lock.Inspect("open")))
    assert not denied(node.call("new", lock.Inspect("open"))) and node.id("new") == number
    node.engine.check()


def test_an_update_undoes_no_later_change_and_takes_no_other_users_key(node):
    first = node.update("ann", rules=OPEN[:2])
    assert node.call("admin", first) == users.Revision(3)
    node.update("ann", rules=())
    assert node.call("admin", first).code is Code.STALE_REQUEST
    stolen = users.UpdateUser(replace(first.user, key="bob"), 4)
    assert node.call("admin", stolen).code is Code.SETTINGS_DIFFER
    node.remove("ann")
    node.add("ann")
    assert node.call("admin", replace(first, revision=6)).code is Code.STALE_REQUEST
    assert node.access.users.by_key["ann"].user.rules == ()


@pytest.mark.parametrize("count", [0, 30])
def test_users_survive_a_snapshot(node, count):
    for number in range(count):
        node.add(f"u{number}", *OPEN)
    node.remove("ann")
    node.remove("bob")
    copy = replicas_of([*builtin(), counter.Counter()]).make(0)
    restore(copy, node.engine.replicas[0].snapshot(1, 1, encode(node.engine.log.configuration())))
    table = copy.machines[users.PLUGIN]
    assert list(table.snapshot()) == list(node.access.users.snapshot())
    assert (len(table.by_key), table.removed_at) == (count, count + 4)


def test_a_cancellation_for_the_users_plugin_stays_out_of_the_log(node):
    node.owner[Cancel] = users.PLUGIN
    assert node.call("ann", Cancel(1)).code is Code.MALFORMED


def test_a_full_gateway_replaces_only_idle_clients(node, monkeypatch):
    monkeypatch.setattr(http_users, "CLIENTS_MAX", 1)
    cluster = AsyncMock()

    def call(name):
        rights = node.access.users.by_key[name]
        return clients.handle(route, routing.Request("GET", None, {}, b"", rights=rights))

    async def handler(request):
        if request.rights.user.name == "ann":
            with pytest.raises(HttpError, match="in progress"):
                await call("bob")
        return routing.Response(b"")

    async def main():
        await call("ann")
        await call("bob")
        await clients.close()

    route = routing.Route("GET", "/", handler, "", {})
    clients = http_users.UserClients(node.access, lambda user: (cluster, [route]))
    asyncio.run(main())
    assert cluster.close.await_count == 2


def test_a_full_gateway_keeps_a_client_until_its_stream_ends(node, monkeypatch):
    monkeypatch.setattr(http_users, "CLIENTS_MAX", 1)

    def call(name):
        rights = node.access.users.by_key[name]
        return clients.handle(route, routing.Request("GET", None, {}, b"", rights=rights))

    async def parts():
        yield b""

    async def handler(request):
        return routing.Response(b"", rest=parts())

    async def main():
        response = await call("ann")
        with pytest.raises(HttpError, match="in progress"):
            await call("bob")
        response.on_end()
        await call("bob")
        await clients.close()

    route = routing.Route("GET", "/", handler, "", {})
    clients = http_users.UserClients(node.access, lambda user: (AsyncMock(), [route]))
    asyncio.run(main())


def test_the_audit_log_is_rate_limited_per_user(node):
    node.log.clear()
    node.call("admin", lock.ForceRelease("open"))
    node.call("ann", *[mesi.Set("closed", "k", b"payload")] * 100)
    node.call("bob", lock.ForceRelease("open"))
    node.run(1.1)
    forced, *_, bob, summary = (fields for _, fields in node.log)
    assert (forced["user"], forced["target"], forced["outcome"]) == ("admin", "open", "ok")
    assert (bob["user"], summary["not_logged"]) == ("bob", 100 - LINES_PER_S)
    assert len(node.log) == LINES_PER_S + 3 and "payload" not in repr(node.log)


def test_an_admin_action_keeps_its_user_after_the_user_is_gone(node):
    node.update("ann", admin=True)
    node.log.clear()
    removal = users.RemoveUser("ann", node.id("ann"))
    node.turn(Request(users.PLUGIN, 7, 0, 0, 0, 0, [99], [removal], "ann"))
    node.run(0.1)
    ((_, fields),) = node.log
    assert (fields["user"], fields["address"], fields["outcome"]) == ("ann", "10.0.0.2", "ok")


def test_connections_are_logged_once_per_address_and_at_a_bounded_rate(node):
    node.log.clear()
    for route in ["ann"] * 50 + ["stranger"]:
        node.access.on_connection(route)
    assert node.log == [("connected", {"user": "ann", "address": "10.0.0.2", "credential": "key"})]
    for number in range(100):
        node.addresses["bob"] = f"10.0.1.{number}"
        node.access.on_connection("bob")
    node.turn(step_s=RECONNECT_S)
    assert node.log[1 + LINES_PER_S :] == [
        ("connected", {"user": "bob", "not_logged": 100 - LINES_PER_S})
    ]
    node.access.on_connection("ann")
    assert node.log[-1] == node.log[0]


@pytest.mark.parametrize("user", ["ann", "stranger"])
def test_a_denial_is_logged_under_the_released_label(node, user):
    node.log.clear()
    node.call(user, receive("secret"))
    node.call(user, queue.GetStats("secret", exact=True))
    assert [fields["action"] for _, fields in node.log] == ["Attend", "Look"]


def test_a_query_refused_for_overload_is_not_taken_for_a_removed_users():
    node = Node()
    random_id = 0x1234_5678_9ABC_DEF0
    request = Request("mesi", random_id, 0, 1, 0, 10**8, [1], [mesi.Size("open")], "ann")
    node.engine.begin(node.engine.now)
    node.engine.refuse(request, REFUSED)
    assert node.engine.end().responses == [(request, [REFUSED])]


@pytest.mark.parametrize("behind_s", [0.1, CATCH_UP_S + 0.1])
def test_a_listing_waits_for_a_node_that_is_only_briefly_behind(behind_s):
    node = Node()
    gateway = Gateway(GatewayOptions("n", ["tcp://127.0.0.1:1"]), dict, node.access)
    node.access._freshness.until = node.engine.now - behind_s
    current = []

    def authorize(request, route):
        current.append(node.access.is_current())
        raise HttpError(418, "Done", "the rest is not under test")

    async def request():
        asyncio.get_running_loop().call_soon(node.run, 0.2)
        await gateway._dispatch(Mock(raw_path="/api/locks", method="GET"))

    gateway._authorize = authorize
    with pytest.raises(HttpError):
        asyncio.run(request())
    assert current == [behind_s < CATCH_UP_S]


def test_a_single_node_serves_users_at_once_after_a_pause(node):
    node.turn(step_s=5.0)
    assert node.access.is_current()


def test_a_node_loses_its_role_when_its_removal_commits(node):
    sockets = Mock(key_of=str, **{"access.node_of": {"admin": "", "key": "m"}.get})
    permissions.enforce(node.engine, node.plugins, sockets, Mock(), lambda route: "")
    node.run(1)
    where = ["tcp://127.0.0.1:1"] * 3
    assert node.call("admin", placement.AddMember("m", *where), session=0) == placement.Changed()
    assert isinstance(node.call("key", users.ListUsers("")), users.UserList)
    plugin = next(one for one in node.plugins if one.name == "placement")
    plugin._reconcile = lambda groups: False  # the removal has to wait
    assert node.call("admin", placement.RemoveMember("m"), session=0) == placement.Changed()
    assert node.call("key", users.ListUsers("")).code is Code.PERMISSION_DENIED


@pytest.mark.parametrize(
    ("path", "refused"),
    [
        ("/api/queues", {"ann", "node"}),
        ("/queue/{name}", {"node"}),
        ("/lock", {"node"}),
        ("/session/{id}", set()),
        ("/metrics", set()),
    ],
)
def test_a_leaving_node_sends_http_callers_elsewhere_if_they_need_its_role(
    node, monkeypatch, path, refused
):
    callers = {"ann": node.access.rights_of(node.id("ann")), "node": NODE}
    sockets = Mock(key_of=str, **{"access.node_of": {"key": "m"}.get})
    keys = Mock(**{"current.own_public": "key"})
    access = permissions.enforce(node.engine, node.plugins, sockets, keys, lambda route: "")
    node.run(1)
    gateway = Gateway(GatewayOptions("m", ["tcp://127.0.0.1:1"]), dict, access)
    route = next(one for one in gateway._routes if one.path == path)
    request = Mock(remote="", **{"headers.getall.return_value": ()})
    monkeypatch.setattr(server, "check_origin", Mock())
    for leaving in (False, True):
        monkeypatch.setattr(permissions, "_is_leaving", Mock(return_value=leaving))
        assert gateway.about.is_leaving() == leaving
        for name, rights in callers.items():
            monkeypatch.setattr(server, "authenticate", Mock(return_value=rights))
            if leaving and name in refused:
                with pytest.raises(HttpError, match="being removed") as raised:
                    gateway._authorize(request, route)
                assert raised.value.status == 503
            else:
                assert gateway._authorize(request, route) is rights


def test_a_leaving_node_serves_only_users_without_the_admin_role(node):
    node.update("bob", admin=True)
    node.call("admin", lock.Acquire("secret"))
    ann, bob = (scopes.delegated(node.id(name), 7) for name in ("ann", "bob"))
    assert isinstance(node.call("n1", users.ListUsers(""), client=bob), users.UserList)
    assert "secret" in repr(node.call("n1", lock.ListLocks()))
    node.trusted["n1"] = node_rights("n1", leaving=True)
    assert node.call("n1", users.ListUsers(""), client=bob).code is Code.PERMISSION_DENIED
    assert "is being removed" in node.call("n1", mesi.Size("open")).text
    assert not isinstance(node.call("n1", mesi.Size("open"), client=ann), Failure)
    assert "secret" not in repr(node.call("n1", lock.ListLocks()))
    assert node.call("n1", session.ListSessions()).sessions == ()


def test_a_node_that_is_behind_gives_no_role_to_a_key_that_may_be_revoked(node):
    node.access._freshness = Mock(until=0.0)
    assert node.call("n1", mesi.Size("open")) == OUT_OF_DATE
    for key in ("admin", "node"):
        assert not isinstance(node.call(key, mesi.Size("open")), Failure)


def test_the_audit_log_tells_nodes_and_tokens_apart(node):
    node.log.clear()
    for key in ("n1", "n2"):
        node.call(key, lock.ForceRelease("open"))
    assert [fields["user"] for _, fields in node.log] == ["node:n1", "node:n2"]
    node.log.clear()
    for token in (b"a", b"b"):
        node.update("ann", token_hash=token * 32)
    assert [fields["token_id"] for _, fields in node.log] == ["61616161", "62626262"]


def test_backups_are_logged_at_a_bounded_rate(node):
    node.log.clear()
    for request in [placement.ReadState(1, 0), placement.ReportBackup(1)] * 50:
        node.access.audit.admin_action("backup", "", 0, request, placement.Changed())
    node.run(1.1)
    assert node.log[LINES_PER_S:] == [("admin", {"user": "backup", "not_logged": 80})]


@declare(permission=writes("room"))
class Shout(Query, frozen=True, tag=0):
    room: str
    echo: str = ""


@declare(permission=ADMIN)
class Evict(Operation, frozen=True, tag=1):
    name: tuple[int, ...]


@declare(permission=reads(lambda _: {}["typo"]))
class Mumble(Query, frozen=True, tag=2):
    pass


class Heard(Result, frozen=True, tag=3):
    pass


@declare(permission=reads("room"))
class Echo(Notification, frozen=True, tag=4):
    room: str


class Rooms(Replicated):
    name = "rooms"
    messages = (Shout, Evict, Mumble, Heard, Echo)

    def machine(self, group):
        return None

    def on_request(self, request):
        if echo := getattr(request.operations[0], "echo", ""):
            self.port.notify(request.client, Echo(echo))
        self.port.reply(request, [Heard()] * len(request.operations))

    def status(self):
        return {"rooms": {"hall": 1, "secret": 2}}


def with_rooms(**policy):
    plugin = Rooms()
    plugin.access_policy = AccessPolicy(**policy)
    node = Node(plugin)
    node.add("eve", "rooms:hall:write", "rooms:loft:read")
    return node


def test_a_third_party_declares_its_permissions():
    node = with_rooms(status=listing("rooms"))
    assert node.call("eve", Shout("hall", "loft")) == node.call("eve", Shout("hall", "secret"))
    assert node.notifications["eve"] == [Echo("loft")]
    assert "'rooms:loft:write'" in node.call("eve", Shout("loft")).text
    assert "admin role" in node.call("eve", Evict((1,))).text
    assert node.call("admin", Evict((1,))) == Heard()
    assert (node.log[-1][0], node.log[-1][1]["action"]) == ("admin", "Evict")
    assert b'"rooms":{"rooms":{"hall":1}}' in node.call("eve", session.Describe()).status


@pytest.mark.parametrize("bug", [lambda *_: {}["typo"], lambda *_: object(), lambda *_: sys.exit()])
def test_a_bug_in_a_plugins_permissions_allows_nothing_and_stops_nothing(bug):
    node = with_rooms(status=bug, trim=bug, on_revoked=bug)
    failure, heard = node.call("eve", Mumble(), Shout("hall", "secret"))
    assert "'rooms'" in failure.text and "KeyError" in failure.text
    assert heard == Heard() and "eve" not in node.notifications
    assert b"secret" not in node.call("eve", session.Describe()).status
    node.remove("eve")
    assert node.call("ann", lock.Acquire("open")).token


def test_the_rules_for_caches_do_not_cover_a_plugin_named_cache():
    plugin = counter.Counter()
    plugin.name = "cache"
    node = Node(plugin)
    node.add("eve", "cache:*:write")
    assert "admin role" in node.call("eve", counter.Add(1)).text


def test_a_listing_beside_a_denied_request_is_still_filtered(node):
    node.call("admin", lock.Acquire("secret"))
    refused, listed = node.call("ann", lock.Inspect("secret"), lock.ListLocks())
    assert denied(refused) and listed.locks == ()


@pytest.mark.parametrize("count", [1, 2])
def test_a_full_partition_names_no_cache_of_another_user(monkeypatch, count):
    for module in ("state.machine", "quotas"):
        monkeypatch.setattr(f"coterie.protocols.mesi.{module}.BYTES_MAX", 100_000)
    node = Node()
    node.call("admin", mesi.Set("secret", "k", bytes(90_000)))
    refusals = repr(node.call("ann", *[mesi.Set("open", "k", bytes(50_000))] * count))
    assert "at their limit" in refusals and "secret" not in refusals
