"""HTTP callers are served at every step of an upgrade from the latest release."""

import contextlib

import pytest

from support.http_client import http_request, open_session, release, take
from support.mixed_nodes import Nodes
from support.processes import until
from support.releases import PREVIOUS, Installation

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("release", [PREVIOUS])]


def use_every_resource(url, name):
    def send(method, path, body=None, **headers):
        reply = http_request(url, method, path, body, headers=headers)
        assert reply.status in (200, 201), reply
        return reply.json

    session = open_session(url)
    taken = take(url, name, key=name, session=session).json
    assert take(url, name, key=name, session=session).json == taken
    assert release(url, name, session, taken["token"]).status == 200
    version = send("PUT", f"/cache/c/{name}?ttl=600", b"1")["version"]
    send("PUT", f"/cache/c/{name}", b"2", **{"If-Match": f'"{version}"'})
    send("POST", f"/api/queue/configure?name={name}", {"max_deliveries": 3})
    send("POST", f"/api/queue/put?name={name}", {"messages": [{"body": "job"}]})
    (message,) = send("POST", f"/queue/{name}/receive", {"timeout": 30})["messages"]
    send("POST", f"/queue/{name}/{message['id']}/ack", {"token": message["token"]})
    send("POST", f"/topic/{name}", b"news")


JOB_REQUESTS = [
    ("POST", "/api/queue/configure?name=before", {"reset": ["max_deliveries"]}),
    ("POST", "/api/queue/configure?name=before", {"max_rate": "20/s"}),
    ("POST", "/api/queue/configure?name=before", {"group_concurrency": 2}),
    ("POST", "/queue/before?key=k", b"job"),
    ("POST", "/api/queue/put?name=before", {"messages": [{"body": "job", "key": "k"}]}),
    ("POST", "/api/queue/settle?name=before", {"release": [{"id": "1", "token": 1, "delay": 1}]}),
    ("GET", "/api/queue/messages?name=before&id=1", None),
    ("GET", "/api/queue/messages?name=before&key=k", None),
    ("POST", "/api/queue/reschedule?name=before&key=k&delay=1", None),
    ("POST", "/api/queue/cancel?name=before&key=k", None),
    ("POST", "/api/queue/schedule?name=before&schedule=s", {"body": "job", "every": 600}),
    ("GET", "/api/queue/schedules?name=before", None),
    ("POST", "/api/queue/unschedule?name=before&schedule=s", None),
]


def test_callers_and_their_locks_outlast_the_upgrade(old_source, tmp_path):
    with contextlib.closing(Nodes(tmp_path, 1)) as nodes:
        url = f"http://127.0.0.1:{nodes.http_ports[0]}"
        nodes.start(0, Installation(tmp_path / "old", old_source))
        until(nodes.are_healthy, "the old node", 60)
        use_every_resource(url, "before")
        held = take(url, "held", ttl=600).json

        nodes.start(0, Installation(tmp_path / "new", plugins=old_source))
        until(nodes.are_healthy, "the new node", 60)
        use_every_resource(url, "during")
        for request in JOB_REQUESTS:
            assert http_request(url, *request).status == 200, request

        nodes.finish_upgrade()
        use_every_resource(url, "after")
        assert take(url, "held", session=held["session"], timeout=0).error == "Timeout"
        assert release(url, "held", held["session"], held["token"]).status == 200
