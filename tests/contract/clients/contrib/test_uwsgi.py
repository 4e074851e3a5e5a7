"""An application that uses coterie while uWSGI loads it, and until a worker exits."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection

import pytest

from support.processes import DEADLINE_S, clean_environment, until

UWSGI = shutil.which("uwsgi", path=os.path.dirname(sys.executable))
HOOKS = "--py-call-uwsgi-fork-hooks"

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not UWSGI, reason="needs uWSGI: pip install uwsgi"),
]

PLAIN = """
import asyncio, os, threading, coterie, uwsgi
name, client = os.environ["NAME"], coterie.Client()
cache, lock = client.cache(name, near=10, write_back=True), client.lock(name)
{load}

def application(environ, respond):
    respond("200 OK", [])
    return [repr(({request})).encode()]
"""
DJANGO = """
import os, uwsgi
from django.conf import settings
from django.core.cache import cache

backend = "coterie.clients.contrib.django.CoterieCache"
settings.configure(CACHES={"default": {"BACKEND": backend, "KEY_PREFIX": os.environ["NAME"]}})
cache.get_or_set("k", "loaded")

def application(environ, respond):
    respond("200 OK", [])
    return [f"{uwsgi.worker_id()} {cache.get('k')}".encode()]
"""
CELERY = """
import celery, kombu, coterie.clients.contrib.celery
url = "coterie://" + os.environ["COTERIE_ENDPOINTS"].split(",")[0].removeprefix("tcp://")
app = celery.Celery(broker=url)
app.conf.broker_transport_options = {"confirm_publish": False}
"""


@pytest.fixture
def serve(cluster, tmp_path, name):
    """Start uWSGI, and yield its process and a function that makes a request."""

    @contextmanager
    def serve(source, flags, host="127.0.0.1"):
        (tmp_path / "app.py").write_text(source)
        endpoints = ",".join(cluster.endpoints).replace("127.0.0.1", host)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            address = listener.getsockname()
            flags += f" --http-socket fd://{listener.fileno()} --logto uwsgi.log"
            flags += " --module app" * ("--wsgi-file" not in flags)
            process = subprocess.Popen(
                [UWSGI, "--virtualenv", sys.prefix, *flags.split()],
                cwd=tmp_path,
                env=clean_environment(COTERIE_ENDPOINTS=endpoints, NAME=name),
                pass_fds=[listener.fileno()],
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )

        def request():
            with closing(HTTPConnection(*address, timeout=DEADLINE_S)) as connection:
                connection.request("GET", "/")
                return connection.getresponse().read().decode()

        try:
            yield process, request
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    return serve


def threads_of(process):
    return len(os.listdir(f"/proc/{process.pid}/task"))


def wait_for_workers(request, expected):
    responses = set()
    until(lambda: responses.add(request()) or responses == expected, "each worker responds")


def test_django_starts_fifty_times(serve):
    for _ in range(50):
        with serve(DJANGO, "--master --processes 2") as (master, request):
            wait_for_workers(request, {"1 loaded", "2 loaded"})
            assert threads_of(master) == 1


LOADS = {
    "lock": "with lock:\n    cache['k'] = b'1'",
    "write-back": "for value in b'0', b'0', b'1':\n    cache['k'] = value\n    cache['k']",
    "closed": "with coterie.Client() as other:\n    other.cache(name)['k'] = b'1'",
    "async": """
async def load():
    async with coterie.AsyncClient() as other:
        await other.cache(name).set("k", b"1")
asyncio.run(load())
""",
    "thread": """
cache.get("k")
thread = threading.Thread(target=cache.set, args=("k", b"1"))
thread.start(), thread.join()
""",
    "stopped consumer": "with client.queue(name).consume(print):\n    cache['k'] = b'1'",
}


@pytest.mark.parametrize("load", LOADS)
def test_the_master_keeps_no_thread(serve, load):
    source = PLAIN.format(load=LOADS[load], request="cache['k'], lock.locked()")
    with serve(source, "--master", host="127.1") as (master, request):  # a name, so it is resolved
        assert request() == "(b'1', False)"
        assert threads_of(master) == 1


def test_the_master_keeps_no_thread_after_an_outage(serve):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        load = f"""
try:
    coterie.Client("127.0.0.1:{silent.getsockname()[1]}", timeout=0.5).cache(name).get("k")
except coterie.Unavailable:
    pass
"""
        with serve(PLAIN.format(load=load, request="lock.locked()"), "--master") as served:
            master, request = served
            assert (request(), threads_of(master)) == ("False", 1)


def test_the_master_keeps_no_thread_under_gevent(serve):
    source = PLAIN.format(load=LOADS["lock"], request="cache['k']")
    source = "from gevent import monkey\nmonkey.patch_all()" + source
    with serve(source, "--master --gevent 10") as (master, request):
        assert (request(), threads_of(master)) == ("b'1'", 1)


@pytest.mark.parametrize("flags", ["--processes 2", "--master --processes 2 --wsgi-file app.py"])
def test_each_worker_connects_for_itself(serve, flags):
    load = LOADS["lock"] + "\nloaded = client._thread._thread"
    check = "uwsgi.worker_id(), cache['k'], loaded in loaded.running"
    with serve(PLAIN.format(load=load, request=check), flags) as (_, request):
        wait_for_workers(request, {"(1, b'1', False)", "(2, b'1', False)"})


@pytest.mark.parametrize(
    "load",
    [
        "lock.acquire()",
        "consumer = client.queue(name).consume(print)",
        CELERY + "app.connection().Consumer([kombu.Queue(name)]).consume()",
        "from concurrent.futures import ThreadPoolExecutor as Pool\n"
        "with Pool() as pool:\n    pool.submit(cache.get, 'k').result()",
        "cache.get('k')\nimport sys\nsys.setprofile(lambda *_: None)",
    ],
    ids=["lock", "consumer", "kombu", "thread", "profiler"],
)
def test_a_master_that_needs_a_thread_is_refused(serve, tmp_path, client, name, load):
    with serve(PLAIN.format(load=load, request=""), "--master --need-app") as (master, _):
        assert master.wait(DEADLINE_S)
    assert HOOKS in (tmp_path / "uwsgi.log").read_text()
    assert not client.lock(name).locked()


@pytest.mark.parametrize(
    ("flags", "lost"), [(f"--master {HOOKS}", True), ("--master --lazy-apps", False), ("", False)]
)
def test_a_lock_stays_held_where_no_fork_is_unsafe(serve, client, name, flags, lost):
    source = PLAIN.format(load="grant = lock.__enter__()", request="grant.lost")
    with serve(source, flags) as (_, request):
        assert request() == repr(lost)
        assert client.lock(name).locked()


@pytest.mark.parametrize(
    "call",
    ["app.control.ping(timeout=0.1)", "app.send_task('t', queue=kombu.Queue(name, expires=60))"],
    ids=["ping", "temporary queue"],
)
def test_a_finished_celery_call_leaves_no_thread_and_a_worker_can_repeat_it(serve, call):
    renews = "'coterie-topology' in [thread.name for thread in threading.enumerate()]"
    source = PLAIN.format(load=CELERY + call, request=f"({call}, {renews})[1]")
    with serve(source, "--master") as (master, request):
        assert (request(), threads_of(master)) == ("True", 1)


def test_a_worker_does_not_share_the_wakeups_of_a_pooled_connection(serve):
    load = """
def ping():
    with app.pool.acquire() as connection:
        app.control.ping(timeout=0.1, connection=connection)
        return os.fstat(connection.transport.wakeup.socket.fileno()).st_ino
in_master = ping()
"""
    source = PLAIN.format(load=CELERY + load, request="ping() == in_master")
    with serve(source, "--master") as (_, request):
        assert request() == "False"


LAST_REQUEST = """
def work():
    lock.acquire()
    cache["k"] = b"begun"
    for _ in range(10):
        app.send_task("mail", queue=name)
    cache["k"] = b"done"
"""
GOODBYE = """
import atexit, uwsgi
def goodbye():
    cache["hook"] = b"done"
"""
SET_HOOK = "uwsgi.atexit = goodbye\n"
CHAIN_HOOK = "uwsgi.atexit = lambda first=uwsgi.atexit: (first(), goodbye())\n"
GEVENT = "--gevent 10 --gevent-early-monkey-patch"
EXITS = {
    "recycled": (f"--master {GEVENT} --max-requests 1 --min-worker-lifetime 0", None, SET_HOOK, ""),
    "reloaded": (f"--master {GEVENT} --lazy-apps", signal.SIGHUP, "", SET_HOOK),
    "stopped": ("--master --gevent 10 --gevent-monkey-patch", signal.SIGINT, "", CHAIN_HOOK),
    "hub": (f"--master {GEVENT} --gevent-wait-for-hub", signal.SIGHUP, "", SET_HOOK),
    "no master": ("--loop gevent --async 10", signal.SIGINT, "", SET_HOOK),
    "no teardown": ("--master --skip-atexit-teardown", signal.SIGHUP, "", SET_HOOK),
    "threads": ("--master --threads 2", signal.SIGHUP, "", "atexit.register(goodbye)\n"),
}
"""Flags, the signal for uWSGI, and the code before and after the import of coterie."""


@pytest.mark.parametrize("case", EXITS)
def test_an_orderly_exit_stores_everything_and_frees_locks(serve, client, name, case):
    flags, number, before, after = EXITS[case]
    source = PLAIN.format(load=CELERY + LAST_REQUEST + after, request="work()")
    source = source.replace("Client()", "Client(session_ttl=600)")  # only a close frees the lock
    with serve(GOODBYE + before + source, flags) as (master, request):
        assert request() == "None"
        if number:
            master.send_signal(number)
        until(lambda: not client.lock(name).locked(), "the end of the session")
        until(lambda: client.queue(name).qsize() == 10, "all tasks")
        done = {"k": b"done", "hook": b"done"}
        until(lambda: client.cache(name).get_many(done) == done, "the last values")
