"""Whatever arrives on a port by mistake costs only that connection."""

import contextlib
import random
import socket
from urllib.parse import urlsplit

import pytest

import coterie
from coterie.bench.verification.fuzz.stray import OTHER_PROTOCOLS, send_stray
from coterie.nodes.admin.administration import Administration
from coterie.nodes.admin.status import collect

from support.clusters import new_cluster
from support.processes import DEADLINE_S

CONNECTIONS = 10
"""For each seed and port."""


@pytest.fixture(scope="module", params=[False, True], ids=["no keys", "keys"])
def node(request):
    with new_cluster(1, partitions=1, keys=request.param) as node:
        yield node


@pytest.fixture
def admin(node):
    with Administration(node.endpoints, keys=node.keys) as admin:
        yield admin


def zeromq_ports(admin):
    (row,) = admin.members()
    return [row.client_endpoint, row.peer_endpoint, row.publish_endpoint]


def connect(url):
    return socket.create_connection(("127.0.0.1", urlsplit(url).port), DEADLINE_S)


@pytest.mark.slow
def test_other_protocols_are_disconnected(admin):
    for port in zeromq_ports(admin):
        for name, data in OTHER_PROTOCOLS.items():
            with connect(port) as connection, contextlib.suppress(ConnectionResetError):
                connection.sendall(data)
                with connection.makefile("rb") as responses:
                    assert len(responses.read()) <= 12, f"{name} got more than a greeting's start"


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [3, pytest.param(150, marks=pytest.mark.slow)])
def test_fuzzed_connections_disturb_no_client(node, admin, seeds):
    ports = [*zeromq_ports(admin), node.http[0]]
    with node.client() as client, client.lock("held") as grant:
        link = client._driver.core.links._links[client._driver.leader]
        connected_at = link.reconnected_at
        for seed in range(seeds):
            source = random.Random(seed)
            with contextlib.ExitStack() as connections:
                for port in ports * CONNECTIONS:
                    send_stray(connections.enter_context(connect(port)), source)
                client.cache("seeds")["last"] = b"%d" % seed
        assert not grant.lost and link.reconnected_at == connected_at
    dropped = admin.described()["node1"]["process"]["dropped"]
    assert not [cause for cause in dropped if cause.startswith("socket_")]
    assert "Traceback" not in (node.data_dir / "node1.log").read_text()


@pytest.mark.slow
def test_a_client_that_is_given_the_http_port_says_so(node):
    endpoint = node.http[0].replace("http:", "tcp:")
    with coterie.Client(endpoint, keys=node.keys) as client:
        for call in (client.lock("a").acquire, lambda: client.queue("q").put(b"")):
            with pytest.raises(coterie.Unavailable, match=f"{endpoint} is an HTTP port"):
                call()
    with coterie.Client([endpoint, *node.endpoints], keys=node.keys) as client:
        assert client.lock("a").acquire()


@pytest.mark.slow
def test_a_command_that_is_given_the_http_port_says_so(node):
    endpoints = [node.http[0].replace("http:", "tcp:")]
    assert "is an HTTP port" in str(collect(endpoints, node.keys).diagnosis.problems[0])
    with (
        Administration(endpoints, keys=node.keys) as admin,
        pytest.raises(coterie.Unavailable, match="is an HTTP port"),
    ):
        admin.members()
