"""A module-level client under real gunicorn, gevent, uvicorn and uWSGI."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection

import pytest

from support.processes import DEADLINE_S, clean_environment, until

pytestmark = pytest.mark.slow

APPLICATION = """
import asyncio, os, threading, time, coterie
name = os.environ["NAME"]
client, async_client = coterie.Client(), coterie.AsyncClient()
cache, lock = client.cache(name, near=10), client.lock(name)
with lock:
    cache.add("n", b"0")

def wsgi(environ, respond):
    with lock:
        count = b"%d" % (int(cache["n"]) + 1)
        time.sleep(0.002)
        cache["n"] = count
    respond("200 OK", [])
    return [count]

async def asgi(scope, receive, send):
    async with async_client.lock(name):
        count = b"%d" % (int(await asyncio.to_thread(cache.get, "n")) + 1)
        await async_client.cache(name).set("n", count)
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": count})
"""
GUNICORN = "gunicorn app:wsgi --bind fd://{} --workers 2 "
SERVERS = {
    "sync": GUNICORN + "--preload",
    "gthread": GUNICORN + "--preload --threads 4",
    "gevent-preload": GUNICORN + "--preload --worker-class gevent",
    "gevent": GUNICORN + "--worker-class gevent",
    "uvicorn": "uvicorn app:asgi --fd {} --lifespan off",
}


@pytest.mark.parametrize("server", SERVERS)
def test_requests_take_turns_and_sigterm_ends_the_server(cluster, tmp_path, server):
    (tmp_path / "app.py").write_text(APPLICATION)
    settings = {"COTERIE_ENDPOINTS": ",".join(cluster.endpoints), "NAME": f"servers/{server}"}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        process = subprocess.Popen(
            [sys.executable, "-m", *SERVERS[server].format(listener.fileno()).split()],
            cwd=tmp_path,
            env=clean_environment(HOME=str(tmp_path), **settings),
            pass_fds=[listener.fileno()],
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def request(_):
        with closing(HTTPConnection(*address, timeout=DEADLINE_S)) as connection:
            connection.request("GET", "/")
            return int(connection.getresponse().read())

    try:
        with ThreadPoolExecutor(6) as pool:
            assert sorted(pool.map(request, range(30))) == list(range(1, 31))
        process.terminate()
        log = process.communicate(timeout=DEADLINE_S)[1]
        assert "Traceback" not in log and "SIGKILL" not in log, log
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


PRELOADED = """
import threading, time, coterie
client = coterie.Client(session_ttl=600, timeout=20)
cache, grant = client.cache(NAME, near=10, write_back=True), client.lock(NAME).__enter__()
cache["k"] = b"master"
cache["k"]
if not HOOKS:  # uWSGI's worker would hang if another thread had the GIL during the fork
    parked = threading.Event()
    client._thread._loop.call_soon_threadsafe(lambda: (parked.set(), time.sleep(600)))
    parked.wait(), time.sleep(0.05)

def application(environ, respond):
    respond("200 OK", [])
    return [repr(eval(FIRST_USE)).encode()]
"""
UWSGI = shutil.which("uwsgi", path=os.path.dirname(sys.executable))


@pytest.mark.skipif(not UWSGI, reason="needs uWSGI: pip install uwsgi")
@pytest.mark.parametrize(
    ("first_use", "hooks", "result", "stored"),
    [
        ("cache['k']", False, b"b'new'", b"new"),
        ("cache.set('k', b'worker') and cache.flush()", False, b"None", b"worker"),
        ("grant.lost", False, b"True", b"new"),
        ("cache['k'], grant.lost", True, b"(b'new', True)", b"new"),
    ],
    ids=["read", "write", "lock", "hooks"],
)
def test_a_uwsgi_worker_uses_nothing_of_its_master(
    cluster, tmp_path, request, first_use, hooks, result, stored
):
    name = request.node.name
    settings = f"NAME, FIRST_USE, HOOKS = {name, first_use, hooks}"
    (tmp_path / "app.py").write_text(settings + PRELOADED)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        flags = f"--master --need-app --module app --http-socket fd://{listener.fileno()}"
        flags += " --py-call-uwsgi-fork-hooks" * hooks
        process = subprocess.Popen(
            [UWSGI, "--virtualenv", sys.prefix, *flags.split()],
            cwd=tmp_path,
            env=clean_environment(COTERIE_ENDPOINTS=",".join(cluster.endpoints)),
            pass_fds=[listener.fileno()],
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )
    try:
        with cluster.client(timeout=20) as client:
            cache = client.cache(name)
            until(lambda: cache.get("k"), "the master has loaded the application")
            cache["k"] = b"new"
            with closing(HTTPConnection(*address, timeout=DEADLINE_S)) as connection:
                connection.request("GET", "/")
                assert (connection.getresponse().read(), cache["k"]) == (result, stored)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


GREENLETS = """
from gevent import monkey
monkey.patch_all()
import asyncio, os, signal, sys, time, gevent, gevent.event, coterie
first, second = coterie.Client(sys.argv[1]), coterie.Client(sys.argv[1])
grant, lost = first.lock("greenlets").__enter__(), gevent.event.Event()
assert asyncio._get_running_loop() is None
with gevent.Timeout(0.05, False):
    second.lock("greenlets").acquire()
while first.locks("greenlets")[0].waiters:
    pass
renewed = grant._session.lost_at
while grant._session.lost_at == renewed:  # keepalives continue while the hub is blocked
    monkey.get_original("time", "sleep")(0.01)
grant.on_lost(lost.set)
second.force_release("greenlets")
assert lost.wait(20)
if not os.fork():
    first.queue("greenlets").put(b"")
    os._exit(0)
with second, second.queue("greenlets").consume(lambda _: consumer.stop()) as consumer:
    consumer.join()
os.kill(os.getpid(), signal.SIGTERM)
time.sleep(20)
"""


def test_a_program_patched_by_gevent_runs_until_sigterm(cluster):
    command = [sys.executable, "-P", "-c", GREENLETS, ",".join(cluster.endpoints)]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)
    assert ran.returncode == -signal.SIGTERM and "Traceback" not in ran.stderr, ran.stderr
