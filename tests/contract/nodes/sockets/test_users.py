"""Users on real nodes with keys: the commands, the client library and HTTP."""

import asyncio
import json
import re
import ssl
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPException, HTTPSConnection
from itertools import islice
from urllib.request import Request, urlopen

import pytest

from coterie import PermissionDenied

from support.clusters import new_cluster
from support.fixtures import certificate_files, secure_cluster  # noqa: F401
from support.http_client import http_request
from support.ports import free_base
from support.processes import until
from support.users import User, run

pytestmark = pytest.mark.slow
KINDS = ("lock", "queue", "cache", "topic")


def increment(number):
    return number + 1


def test_everyday_calls_need_only_the_obvious_rule(cluster):
    user = User(cluster, "queue:jobs*:write", "cache:pages:write", "cache:ro:read", "lock:l:write")
    with user.client() as client, cluster.client() as admin:
        client.queue("jobs").put(b"a")
        for message in client.queue("jobs"):
            message.ack()
            break
        client.queue("jobs").join()
        assert client.cache("pages").memoize()(increment)(1) == 2
        near = client.cache("ro", near=10)
        for value in (b"1", b"2"):
            admin.cache("ro").set("k", value)
            assert near.get("k") == near.get("k") == value
        admin.cache("ro").clear()
        assert near.get("k") is None and "pages" not in repr(near.stats())
        with client.lock("l"), client.semaphore("l"):
            assert [lock.name for lock in client.locks()] == ["l"]
        for call in (
            lambda: near.set("k", b""),
            lambda: client.cache("no").get("k"),
            lambda: client.cache("ro", near=10, write_back=True).set("k", b""),
            lambda: client.cache("no").get_many(["a", "b"]),
            lambda: client.cache("no").memoize()(increment)(1),
            lambda: client.queue("no").put(b""),
            lambda: next(iter(client.queue("no"))),
            lambda: client.force_release("l"),
            client.queue("no").get,
            client.queue("no").get_nowait,
            client.queue("no").join,
            client.lock("no").acquire,
            client.event("no").wait,
        ):
            with pytest.raises(PermissionDenied, match="needs the"):
                call()
        assert run(cluster, "user", "grant", user.name, "--allow", "queue:no:write").exit_code == 0
        admin.queue("no").put(b"b")
        assert client.queue("no").get(timeout=30).body == b"b"


def test_a_reader_finds_and_lists_jobs_but_changes_none(cluster):
    reader, writer = (User(cluster, f"queue:reminders:{right}") for right in ("read", "write"))
    changes = [
        ("/queue/reminders?key=k&if_exists=replace&delay=600", b"job"),
        ("/api/queue/schedule?name=reminders&schedule=s", {"body": "job", "every": 600}),
        ("/api/queue/configure?name=reminders", {"max_rate": "1/s"}),
        ("/api/queue/reschedule?name=reminders&key=k&delay=900", None),
        ("/api/queue/cancel?name=reminders&key=k", None),
        ("/api/queue/unschedule?name=reminders&schedule=s", None),
    ]
    assert [writer.http("POST", *change).status for change in changes[:2]] == [200, 200]
    assert {reader.http("POST", *change).status for change in changes} == {403}
    assert run(cluster, "queue", "cancel", "reminders", "--key=k", key=reader.key).exit_code == 77
    for listing in ("messages?key=k&", "messages?delayed=true&", "schedules?"):
        (found,) = reader.http("GET", f"/api/queue/{listing}name=reminders").json["items"]
        assert found["body"] == "job"
    assert {writer.http("POST", *change).status for change in changes} == {200}


def test_a_token_for_metrics_reads_no_message_value_or_lock(cluster):
    prometheus, narrow = User(cluster, "metrics:*:read"), User(cluster, "metrics:shop.*:read")

    def metrics(user):
        paths = ("/metrics", "/metrics?format=prometheus")
        return b"".join(user.http("GET", p, node=n).body for p in paths for n in range(3))

    with cluster.client() as admin, admin.lock("s3cret"), admin.topic("shop.news").subscribe():
        admin.queue("measured").put(b"s3cret")
        admin.cache("measured").set("k", b"s3cret")
        shown = metrics(prometheus)
        assert b'queue="measured"' in shown and b'topic="shop.news"' in shown
        assert b"shop.news" in metrics(narrow) and b"measured" not in metrics(narrow)
        for path in ("/lock", "/api/locks", "/api/waits", "/api/cluster", "/api/queues"):
            shown += prometheus.http("GET", path).body
        assert b"s3cret" not in shown
        for path in (
            "/api/queue/messages?name=measured",
            "/api/queue/messages?name=measured&key=k",
            "/api/queue/messages?name=measured&delayed=true",
            "/api/queue/groups?name=measured",
            "/api/queue/schedules?name=measured",
            "/api/queue/why?name=measured",
            "/api/cache/line?name=measured&key=k&value=true",
            "/cache/measured/k",
            "/lock/s3cret",
            "/topic/shop.news",
        ):
            assert prometheus.http("GET", path).status == 403, path
    viewer = User(cluster, "queue:*:read")
    assert b"s3cret" in viewer.http("GET", "/api/queue/messages?name=measured").body


def test_topics_need_their_rules_and_end_with_their_user(cluster):
    user = User(cluster, "topic:news:read", "topic:chat:write")
    stream = Request(f"{cluster.http[0]}/topic/news", headers=user.headers)
    with user.client() as client, cluster.client() as admin, urlopen(stream, timeout=30) as events:
        news = client.topic("news").subscribe()
        for call in (lambda: client.topic("news").publish(b""), client.topic("no").subscribe):
            with pytest.raises(PermissionDenied, match="needs the rule 'topic:"):
                call()
        assert user.http("GET", "/topic/no").status == 403
        assert user.http("POST", "/topic/news", b"").status == 403
        assert user.http("POST", "/topic/chat", b"").json == {"subscribers": 0}
        with admin.topic("hidden").subscribe():
            metrics = b"".join(user.http("GET", "/metrics", node=n).body for n in range(3))
            assert b"news" in metrics and b"hidden" not in metrics
        assert admin.topic("news").publish(b"public") == 2
        assert news.get(timeout=5).body == b"public"
        assert run(cluster, "user", "remove", user.name).exit_code == 0
        admin.topic("news").publish(b"secret")
        with pytest.raises(PermissionDenied):
            news.get(timeout=30)
        sent = events.read()
        assert b"public" in sent and b"secret" not in sent and b"event: error" in sent


def test_every_listing_shows_exactly_the_readable_names(cluster):
    shown, hidden = ["shown-a", "shown-b"], "hidden-a"
    rules = [f"{kind}:shown-{n}" for kind in KINDS for n in ("a:read", "b:write")]
    user, everything = User(cluster, *rules), [hidden, *shown]

    def named(text):
        return sorted(set(re.findall(r"(?:shown|hidden)-[ab]", str(text))))

    def at_all_nodes(path):
        return [user.http("GET", path, node=n).body for n in range(3)]

    with ThreadPoolExecutor(3) as pool, cluster.client(timeout=30) as admin, user.client() as c:
        for name in everything:
            admin.cache(name)["k"] = b"v"
            admin.queue(name).put(b"")
            admin.lock(name).acquire()
            pool.submit(admin.lock(name).acquire)
        until(lambda: named(admin.wait_graph()) == everything, "a waiter for each lock")
        for listing in (c.caches, c.queues, c.locks, c.wait_graph):
            assert named(listing()) == shown, listing
        assert [c.caches(after=name, limit=1)[0].name for name in ("", shown[0])] == shown
        assert named(list(islice(c.watch_locks(), 2))) == shown
        for command in ("status", "status --json", "queue ls", "locks ls", "locks graph"):
            assert named(run(cluster, *command.split(), key=user.key).output) == shown, command
        for path in ("/lock", "/api/locks", "/api/queues", "/api/caches", "/api/waits"):
            until(lambda path=path: named(user.http("GET", path).body) == shown, path)
        for path in ("/metrics", "/metrics?format=prometheus"):  # only a queue's leader lists it
            until(lambda path=path: named(at_all_nodes(path)) == shown, path)


def test_a_denied_call_does_not_fail_those_batched_with_it(cluster):
    async def main(key):
        async with cluster.async_client(keys=key, timeout=30) as client:
            caches = [client.cache(name, near=99) for name in ("yes", "no")]
            reads = (cache.get(str(n)) for cache in caches for n in range(30))
            return await asyncio.gather(*reads, return_exceptions=True)

    results = asyncio.run(main(User(cluster, "cache:yes:read").key))
    assert list(map(type, results)) == [type(None)] * 30 + [PermissionDenied] * 30


def test_removal_reaches_every_open_connection(cluster):
    user = User(cluster, "lock:gone*:write", "queue:gone*:write", "cache:gone:read")
    with ThreadPoolExecutor(12) as pool, user.client() as client, cluster.client() as admin:
        admin.lock("gone").acquire()
        admin.queue("gone-full", max_length=1, on_full="block").put(b"")
        admin.cache("gone").set("k", b"v")
        client.lock("gone-held").acquire()
        near = client.cache("gone", near=10)
        assert near.get("k") == b"v"
        calls = [
            pool.submit(client.lock("gone").acquire),
            pool.submit(client.event("gone").wait),
            pool.submit(client.queue("gone").get),
            pool.submit(list, client.queue("gone")),
            pool.submit(client.queue("gone-full").join),
            pool.submit(client.queue("gone-full").put, b""),
            pool.submit(list, client.watch_locks("gone-quiet")),
            pool.submit(until, lambda: not near.get("k"), "the near cache is refused"),
        ]
        paths = ("/lock/gone", "/queue/gone/receive")
        polls = [pool.submit(user.http, "POST", path, {"timeout": 25}) for path in paths]
        until(lambda: len(admin.locks("gone")[0].waiters) == 2, "both wait for the lock")
        until(lambda: admin.queue("gone").stats()["consumers"] == 3, "all wait for a message")
        assert run(cluster, "user", "remove", user.name).exit_code == 0
        assert [type(call.exception(20)) for call in calls] == [PermissionDenied] * len(calls)
        assert [poll.result().status for poll in polls] == [403, 403]
        assert user.http("GET", "/metrics").status == 401
        assert admin.lock("gone-held").acquire(timeout=20)


def test_a_revoked_rule_ends_its_own_uses_and_no_others(cluster):
    gone = [f"{kind}:revoked*:write" for kind in KINDS]
    user = User(cluster, *gone, *(f"{kind}:kept*:write" for kind in KINDS))
    with (
        ThreadPoolExecutor(20) as pool,
        user.client() as client,
        user.client() as other,
        cluster.client() as admin,
    ):
        client.lock("revoked").acquire()
        # More queues and topics than partitions, so that both kinds share some.
        kept = [f"kept{n}" for n in range(16)]
        receivers = [pool.submit(client.queue(name).get, timeout=60) for name in kept]
        refused = pool.submit(client.queue("revoked").get)
        secret, *public = (client.topic(name).subscribe() for name in ("revoked", *kept))
        until(lambda: admin.queue("revoked").stats()["consumers"], "it waits for a message")
        with other.lock("kept"):
            assert run(cluster, "user", "revoke", user.name, *gone).exit_code == 0
            assert admin.lock("revoked").acquire(timeout=5)
        admin.queue("revoked").put(b"secret")
        admin.topic("revoked").publish(b"secret")
        assert type(refused.exception(30)) is PermissionDenied
        with pytest.raises(PermissionDenied, match="topic:revoked:read"):
            secret.get(timeout=30)
        for name, receiver, subscription in zip(kept, receivers, public, strict=True):
            admin.queue(name).put(b"public")
            admin.topic(name).publish(b"public")
            message = subscription.get(timeout=30)
            assert (receiver.result().body, message.body) == (b"public", b"public")
        assert client.lock("kept").acquire(timeout=30)
    assert user.http("PUT", "/cache/revoked/k", b"").status == 403
    again = run(cluster, "user", "revoke", user.name, gone[0])
    assert again.exit_code == 1 and "it has lock:kept*:write" in again.output
    assert run(cluster, "user", "grant", user.name, "--allow", gone[0]).exit_code == 0
    with user.client() as client:
        assert client.lock("revoked-again").acquire()


def test_a_replaced_credential_stops_working_and_the_other_stays(cluster, tmp_path):
    user = User(cluster, "cache:rotated:write", "topic:rotated:read", "queue:rotated:write")
    stream = Request(f"{cluster.http[0]}/topic/rotated", headers=user.headers)
    with ThreadPoolExecutor() as pool, user.client() as client, cluster.client() as admin:
        with urlopen(stream, timeout=30) as events:
            poll = pool.submit(user.http, "POST", "/queue/rotated/receive", {"timeout": 25})
            until(lambda: admin.queue("rotated").stats()["consumers"], "the poll waits")
            token = run(cluster, "user", "rotate", user.name, "--token").stdout.strip()
            admin.topic("rotated").publish(b"secret")
            admin.queue("rotated").put(b"secret")
            assert b"secret" not in events.read() and poll.result().status == 403
        assert admin.queue("rotated").get(timeout=30).body == b"secret"
        assert user.http("GET", "/whoami").status == 401
        client.cache("rotated").set("k", b"v")
        assert run(cluster, "user", "rotate", user.name, "--out", user.key).exit_code  # it exists
        assert run(cluster, "user", "rotate", user.name, "--out", tmp_path / "key").exit_code == 0
        with pytest.raises(PermissionDenied):
            client.cache("rotated").get("k")
    with cluster.client(keys=tmp_path / "key") as client:
        assert client.cache("rotated").get("k") == b"v"
    assert user.http("GET", "/cache/rotated/k", Authorization=f"Bearer {token}").body == b"v"


def test_a_backup_needs_no_admin_and_the_log_names_users_and_addresses(cluster, tmp_path):
    user, admin = User(cluster, "backup:*:read"), User(cluster, admin=True)
    assert run(cluster, "snapshot", "save", tmp_path / "backup", key=user.key).exit_code == 0
    assert run(cluster, "user", "ls", key=user.key).exit_code == 77
    admin.http("POST", "/api/lock/release?name=stuck")

    def is_logged(pattern):
        logs = "".join(path.read_text() for path in cluster.data_dir.glob("*.log"))
        return re.search(pattern.replace("HERE", r"address=127\.0\.0\.1"), logs)

    for pattern in (
        f"msg=connected user={user.name} HERE credential=key",
        f"msg=connected user={admin.name} HERE credential=token",
        f"msg=admin user={user.name} action=ReadState group=0 outcome=ok HERE",
        f"msg=denied user={user.name} action=ListUsers .* HERE",
        f'msg=admin user={admin.name} action="POST /api/lock/release" target=stuck HERE',
    ):
        until(partial(is_logged, pattern), pattern)


def test_http_users_share_no_sessions_leases_or_responses(cluster):
    rules = ["lock:web/*:write", "queue:web:write"]
    ann, bob, root = User(cluster, *rules), User(cluster, *rules), User(cluster, admin=True)
    assert ann.http("GET", "/whoami").json == {"user": ann.name, "admin": False, "rules": rules}
    release = "/lock/web/a?session={session}&token={token}".format(
        **ann.http("POST", "/lock/web/a").json
    )
    assert bob.http("DELETE", release).status == 404
    assert ann.http("DELETE", release, node=1).status == 200
    same = {"Idempotency-Key": "same"}
    ids = [user.http("POST", "/queue/web", b"x", **same).json["ids"] for user in (ann, ann, bob)]
    assert ids[0] == ids[1] != ids[2]
    (first,), (second,) = (
        user.http("POST", "/queue/web/receive", {"timeout": 20}, **same).json["messages"]
        for user in (ann, bob)
    )
    assert first["id"] != second["id"]
    ack = ("POST", f"/queue/web/{first['id']}/ack", {"token": first["token"]})
    assert (bob.http(*ack).status, ann.http(*ack, node=1).status) == (409, 200)
    for path in ("/lock/secret", "/queue/secret"):
        assert root.http("POST", path).status == 200
    for path in ("/lock", "/metrics", "/metrics?format=prometheus"):
        until(
            lambda path=path: any(
                b"secret" in root.http("GET", path, node=n).body for n in range(3)
            ),
            f"{path} shows the name to the admin",
        )
        replies = [ann.http("GET", path, node=n) for n in range(3)]
        assert all(reply.status == 200 and b"secret" not in reply.body for reply in replies)
    for path in ("/lock/web/../secret", "/lock/web%2F..%2Fsecret"):
        assert ann.http("GET", path).json.get("holders", []) == []


def test_a_restored_cluster_knows_the_token_and_serves_https(cluster, tmp_path, tls):
    user, backup, data = User(cluster), tmp_path / "backup", tmp_path / "data"
    assert run(cluster, "snapshot", "save", backup).exit_code == 0
    options = ("--data", data, "--nodes", 1, "--port", free_base(1))
    assert run(cluster, "snapshot", "restore", backup, *options).exit_code == 0
    with new_cluster(1, data_dir=data, keys=True, env=tls) as restored:
        address = restored.http[0].partition("//")[2]
        with pytest.raises((OSError, HTTPException)):
            http_request(f"http://{address}", "GET", "/live")
        context = ssl.create_default_context(cafile=tls["COTERIE_HTTP_TLS_CERT"])
        connection = HTTPSConnection(address, context=context, timeout=30)
        connection.request("GET", "/whoami", headers=user.headers)
        assert json.load(connection.getresponse())["user"] == user.name
        connection.close()


def test_a_cause_needs_the_rule_of_its_queue(cluster):
    rules = ("queue:failing:write", "queue:failing:read", "queue:other:write")
    users = [User(cluster, rule) for rule in rules]
    with users[0].client() as a, users[1].client() as b, users[2].client() as c:
        writer, reader, stranger = (one.queue("failing", max_deliveries=1) for one in (a, b, c))
        ids = [writer.put(b"job")]
        writer.get().nack(reason="KeyError: x")
        assert reader.dead_letters()[0].failure[:2] == ("KeyError", "x")
        assert (reader.retrying(), reader.dead_causes()) == ([], {"KeyError": 1})
        for call in (stranger.retrying, stranger.dead_causes, lambda: reader.discard(ids)):
            with pytest.raises(PermissionDenied):
                call()
        assert writer.discard(ids) == 1
