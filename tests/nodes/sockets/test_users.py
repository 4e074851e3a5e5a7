"""Users on real nodes with keys: the commands, the client library and HTTP."""

import re
from pathlib import Path

import pytest

from coterie.clients.config import key_files as keys
from coterie.nodes.config.configuration import ConfigurationError, NodeConfiguration
from coterie.nodes.gateway.http import permissions
from coterie.nodes.gateway.http.certificate import Certificate
from coterie.nodes.gateway.server import Gateway, GatewayOptions

from support.fixtures import certificate_files, secure_cluster  # noqa: F401
from support.http_client import http_request
from support.users import User, run

pytestmark = pytest.mark.slow
BODIES = {
    "/api/queue/put": {"messages": [{"body": "a"}]},
    "/api/queue/settle": {"ack": [{"id": "1", "token": 1}]},
    "/api/queue/retry": {"id": "1", "token": 1, "body": "a"},
    "/api/queue/schedule": {"body": "a", "every": 60},
    "/api/cache/get": {"keys": ["a"]},
    "/api/cache/set": {"entries": [{"key": "a", "value": "1"}]},
    "/api/cache/delete": {"keys": ["a"]},
    "/api/cache/incr": {"key": "a"},
}
QUERIES = {
    "/api/cache/watch": "&key=1",
    "/api/queue/discard": "&id=1",
    "/api/queue/cancel": "&id=1",
    "/api/queue/reschedule": "&id=1&delay=0",
    "/api/queue/schedule": "&schedule=1",
    "/api/queue/schedule/run": "&schedule=1",
    "/api/queue/unschedule": "&schedule=1",
}


def test_every_route_checks_the_token_the_origin_and_the_rules(cluster):
    user = User(cluster)
    session = user.http("POST", "/session").json["session"]
    for route in Gateway(GatewayOptions("n", cluster.endpoints), dict)._routes:
        needed, path = permissions.PERMISSIONS[route.path], re.sub(r"{\w+}", "1", route.path)
        if needed == permissions.PUBLIC:
            continue
        assert http_request(cluster.http[0], route.method, path).status == 401
        assert user.http(route.method, path, Authorization="Bearer wrong").status == 401
        assert user.http(route.method, path, Origin="http://other.example").status == 403
        assert user.http(route.method, path, Host="other.example").status == 403
        if needed == permissions.RULES and route.resource != "plugin":  # see test_http_plugins.py
            body = {"token": 1} if "{message}" in route.path else BODIES.get(route.path)
            body = {"token": 1, "seconds": 5} if path.endswith("extend") else body
            path += f"?session={session}&token=1" * ((route.method, path) == ("DELETE", "/lock/1"))
            path += "?name=1" * path.startswith("/api/") + "&key=1" * path.endswith("/line")
            path += QUERIES.get(route.path, "")
            reply = user.http(route.method, path, body)
            assert reply.status == 403 and b"needs the rule" in reply.body, (route.path, reply)


def test_user_commands_are_audited_without_secrets(cluster, tmp_path):
    user, out = User(cluster, "QUEUE:Cli*:Write", "cache:c:read"), tmp_path / "new.key"
    assert user.key.stat().st_mode & 0o777 == 0o600
    assert "queue:Cli*:write" in run(cluster, "user", "ls").output
    for arguments, text in [
        ((user.name, "--out", out), "exists"),
        (("admin", "--out", out), "reserved"),
        (("x", "--out", out, "--allow", "queues:a:read"), "use lock, queue, cache"),
        (("x", "--out", out, "--allow", "queue:a"), "KIND:PATTERN"),
        (("x", "--out", user.key), "exists"),
        (("x",), "--out"),
    ]:
        failed = run(cluster, "user", "add", *arguments)
        assert failed.exit_code and text in failed.output and not out.exists()
    assert "no user 'x'" in run(cluster, "user", "remove", "x").output
    for command in ("status", "queue ls", "member ls", "cache stats c"):
        assert run(cluster, *command.split(), key=user.key).exit_code == 0, command
    follower = f"node{(cluster.leader() + 1) % 3 + 1}"
    for command in (
        "user ls",
        "member remove node3",
        f"snapshot save {out}",
        f"leader transfer {follower}",
    ):
        assert run(cluster, *command.split(), key=user.key).exit_code == 77, command
    session = user.http("POST", "/session").json["session"]
    user.http("PUT", f"/session/{session}", Authorization=f"Bearer {user.token}x")
    logs = "".join(path.read_text() for path in cluster.data_dir.glob("*.log"))
    assert f"user=admin action=AddUser group=0 target={user.name}" in logs
    assert f"msg=denied user={user.name} action=ReadState" in logs
    assert run(cluster, "snapshot", "save", out).exit_code == 0
    stored = logs.encode() + out.read_bytes()
    assert not any(s.encode() in stored for s in (user.token, session, keys.load(user.key).secret))


def test_tls_settings_are_checked_before_the_node_starts(tls):
    cert, key = tls.values()
    Path(key).chmod(0o644)
    for flags, text in [
        ({"http_tls_cert": cert + "x"}, "cannot be read"),
        ({"http_tls_cert": cert}, "private key"),
        ({"http_tls_key": key}, "needs --http-tls-cert"),
        ({"http_tls_cert": cert, "http_tls_key": key}, "chmod 600"),
    ]:
        with pytest.raises(ConfigurationError, match=text):
            NodeConfiguration.from_options({}, name="n", peers="n=127.0.0.1:7001", **flags)


def test_a_certificate_is_reloaded_once_its_files_are_valid(tls):
    chain, key = map(Path, tls.values())
    certificate = Certificate(chain, key)
    first = certificate.context()
    content = chain.read_text()
    chain.unlink()
    assert certificate.context() is first
    chain.write_text(content[:100])
    assert certificate.context() is first
    chain.write_text(content + "\n")
    renewed = certificate.context()
    assert renewed is not first and certificate.context() is renewed
