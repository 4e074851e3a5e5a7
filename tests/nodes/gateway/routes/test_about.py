"""The routes about the node keep slow work off its loop."""

import asyncio
import threading
from types import SimpleNamespace

from coterie.nodes.gateway.routes.about import About
from coterie.nodes.monitoring import metrics
from coterie.protocols.users.rules import NODE


def test_the_openapi_document_is_built_once_on_another_thread():
    threads = []

    def build():
        threads.append(threading.current_thread())
        return {"paths": {}}

    async def request_twice():
        about = About(dict, None)
        about.document = build
        return await asyncio.gather(about.openapi(None), about.openapi(None))

    assert [response.content for response in asyncio.run(request_twice())] == [{"paths": {}}] * 2
    (thread,) = threads
    assert thread is not threading.current_thread()


def test_metrics_are_rendered_from_a_copy_on_another_thread(monkeypatch):
    counts = {"puts": 1}

    def render(status, plugins, http):
        assert threading.current_thread() is not threading.main_thread()
        counts["puts"] += 1
        return b"%d" % status["queue"]["puts"]

    monkeypatch.setattr(metrics, "prometheus", render)
    about = About(lambda: {"queue": counts}, None)
    assert asyncio.run(about._render_prometheus(SimpleNamespace(rights=NODE, query={}))) == b"1"


def test_health_fails_while_the_node_is_leaving():
    process = {"health": [], "disk_full": False, "durability": "sync", "insecure": False}
    status = {"node": "a", "cluster": 1, "process": process, "raft": {"groups": {}}}
    about = About(lambda: status, lambda: asyncio.sleep(0, 3))
    assert asyncio.run(about.health(None)).status == 200
    about.is_leaving = lambda: True
    response = asyncio.run(about.health(None))
    assert response.status == 503 and [one.code for one in response.content.reasons] == ["leaving"]
