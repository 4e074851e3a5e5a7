"""What a program that is no worker sees when nodes are down."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import Celery, chord, group
from kombu.exceptions import OperationalError

import coterie
from coterie.clients.contrib.celery.cluster import cluster_at

from support.breakers import wait_for_recovery
from support.clusters import new_cluster
from support.processes import until

pytestmark = pytest.mark.slow
socketio = pytest.importorskip("socketio")

TIMEOUT_S = 5


def emit(app):
    """Socket.IO logs a failure and returns."""
    if "manager" not in vars(app):
        app.manager = socketio.KombuManager(app.conf.broker_url, write_only=True)
    app.manager.emit("event", "data", namespace="/")


def connect(app):
    with app.connection() as connection:
        connection.connect()


CALLS = {
    "delay": lambda app: app.send_task("t"),
    "countdown": lambda app: app.send_task("t", countdown=60),
    "group": lambda app: group([app.signature("t")] * 3, app=app)(),
    "chord": lambda app: chord([app.signature("t")] * 3, app=app)(app.signature("t")),
    "get": lambda app: app.AsyncResult("done").get(60),
    "join": lambda app: app.GroupResult("g", [app.AsyncResult("done")] * 3).get(60),
    "state": lambda app: app.AsyncResult("a").state,
    "forget": lambda app: app.AsyncResult("a").forget(),
    "revoke": lambda app: app.AsyncResult("a").revoke(),
    "inspect": lambda app: app.control.inspect(timeout=0.1).active(),
    "purge": lambda app: app.control.purge(),
    "connect": connect,
    "emit": emit,
}


def open_app(nodes, namespace, separator=","):
    hosts = [endpoint.removeprefix("tcp://") for endpoint in nodes.endpoints]
    url = f"coterie://{separator.join(hosts)}/{namespace}"
    app = Celery(broker=url, backend=url, set_as_current=False)
    app.conf.task_send_sent_event = True
    # A message that has no listener needs no request. Bind in a way that leaves the client unused.
    with nodes.client() as client:
        topology = client.cache(f"{namespace}.celery.topology", codec="json")
        for exchange in ("celery.pidbox", "socketio"):
            topology[f"bindings/{exchange}"] = {"listener": [""]}
    return app


@pytest.mark.parametrize("used", [False, True], ids=["new", "used"])
@pytest.mark.parametrize("separator", [",", ";coterie://"], ids=["hosts", "urls"])
def test_each_call_fails_after_one_timeout_and_works_after_the_outage(used, separator, caplog):
    def seconds_to_fail(name):
        began = time.monotonic()
        if name == "emit":
            emit(apps[name])
        else:
            with pytest.raises((OperationalError, coterie.Unavailable, coterie.Indeterminate)):
                CALLS[name](apps[name])
        return time.monotonic() - began

    def use(name):
        apps[name].backend.mark_as_done("done", 1)
        CALLS[name](apps[name])

    with new_cluster(2) as nodes, ThreadPoolExecutor(len(CALLS)) as pool:
        apps = {name: open_app(nodes, name, separator) for name in CALLS}
        list(pool.map(use, CALLS if used else ()))
        for index in (0, 1):
            nodes.kill(index)
        futures = {name: pool.submit(seconds_to_fail, name) for name in CALLS}
        try:
            seconds = {name: future.result(60) for name, future in futures.items()}
        finally:
            for index in (0, 1):
                nodes.restart(index)
        print({name: round(value, 1) for name, value in seconds.items()})
        assert max(seconds.values()) < 2 * TIMEOUT_S, seconds
        assert "giving up" in caplog.text
        for app in apps.values():
            wait_for_recovery(cluster_at(app.conf.broker_url))
        list(pool.map(use, CALLS))
        for app in apps.values():
            app.close()
            cluster_at(app.conf.broker_url).client.close()


def test_delay_works_a_second_after_an_outage(monkeypatch):
    # Only a probe can close the breaker.
    monkeypatch.setattr("coterie.clients.contrib.celery.cluster.BREAKER_OPEN_S", 3600)
    with new_cluster(1) as nodes, open_app(nodes, "back") as app:
        cluster = cluster_at(app.conf.broker_url)
        app.send_task("t")
        nodes.kill(0)
        with pytest.raises(OperationalError):
            app.send_task("t")
        assert cluster.breaker.is_open
        nodes.restart(0)
        with nodes.client() as client:
            client.cache("back.celery.topology").get("exchanges")
        until(lambda: not cluster.breaker.is_open, "the breaker closes", 1)  # the promised time
        app.send_task("t")
    cluster.client.close()


@pytest.mark.parametrize("victim", range(3))
def test_losing_one_node_raises_nothing(whole, victim, caplog):
    apps = {name: open_app(whole, f"{name}{victim}") for name in CALLS}

    def use(name):
        apps[name].backend.mark_as_done("done", 1)
        for _ in range(3):
            CALLS[name](apps[name])

    with ThreadPoolExecutor(len(CALLS)) as pool:
        list(pool.map(use, CALLS))
        running = pool.map(use, CALLS)
        whole.kill(victim)
        list(running)
        list(pool.map(use, CALLS))
    assert "Cannot publish" not in caplog.text
    for app in apps.values():
        app.close()
        cluster_at(app.conf.broker_url).client.close()
