"""A child process that exits in good order ends its session, so nobody waits for its leases."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import closing, suppress
from http.client import HTTPConnection

import pytest

from support.processes import DEADLINE_S, clean_environment, until

pytestmark = pytest.mark.slow

APPLICATION = """
import importlib, os, sys, time, coterie
client = coterie.Client(session_ttl=600)
held = []

def work(*_):
    held.append(client.lock(os.environ["NAME"]).__enter__())
    client.cache(os.environ["NAME"]).set("locked", b"")

def application(environ, respond):
    work()
    respond("200 OK", [])
    return [b""]

if __name__ == "__main__":
    library, method, kind = sys.argv[1:]
    context = importlib.import_module(library).get_context(method)
    if kind == "pool":
        pool = context.Pool(1, maxtasksperchild=1)
        pool.apply(work)
    else:
        context.Process(target=work).start()
    time.sleep(600)
"""
UWSGI = shutil.which("uwsgi", path=os.path.dirname(sys.executable))
GUNICORN = [sys.executable, "-m", "gunicorn", "app", "--bind=fd://{}", "--max-requests=1"]
UWSGI_FLAGS = "--master --module app --http-socket fd://{} --max-requests 1 --min-worker-lifetime 0"
COMMANDS = {
    f"{library}-{method}-{kind}": [sys.executable, "app.py", library, method, kind]
    for library in ("multiprocessing", "billiard")
    for method in ("fork", "spawn")
    for kind in ("process", "pool")
} | {
    "gunicorn": GUNICORN,
    "gunicorn-gevent": [*GUNICORN, "--worker-class=gevent"],
    "uwsgi": [UWSGI, "--virtualenv", sys.prefix, *UWSGI_FLAGS.split()],
    "uwsgi-threads": [UWSGI, "--virtualenv", sys.prefix, "--threads=2", *UWSGI_FLAGS.split()],
}


@pytest.mark.parametrize("kind", COMMANDS)
def test_a_recycled_child_frees_its_lock_at_once(cluster, client, name, tmp_path, kind):
    if COMMANDS[kind][0] is None:
        pytest.skip("needs uWSGI: pip install uwsgi")
    (tmp_path / "app.py").write_text(APPLICATION)
    settings = {"COTERIE_ENDPOINTS": ",".join(cluster.endpoints), "NAME": name}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        process = subprocess.Popen(
            [part.format(listener.fileno()) for part in COMMANDS[kind]],
            cwd=tmp_path,
            env=clean_environment(HOME=str(tmp_path), **settings),
            pass_fds=[listener.fileno()],
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )
    try:
        if "app.py" not in COMMANDS[kind]:
            with closing(HTTPConnection(*address, timeout=DEADLINE_S)) as connection:
                connection.request("GET", "/")
                connection.getresponse().read()
        until(lambda: "locked" in client.cache(name), "the child has the lock")
        until(lambda: not client.lock(name).locked(), "the child's session ends")
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
