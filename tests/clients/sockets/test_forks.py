"""Forks that skip the client's hook, as those of a server written in C do, and children's exits."""

import subprocess
import sys

import pytest

from support.processes import DEADLINE_S, clean_environment, ended, user_program

PRELUDE = """
import asyncio, mmap, os, sys, threading, traceback
from concurrent.futures import ThreadPoolExecutor

def register_at_fork(register=os.register_at_fork, **hooks):
    if not sys._getframe(1).f_globals["__name__"].startswith("coterie"):
        register(**hooks)

os.register_at_fork = register_at_fork
if sys.argv[2] == "pid":
    mmap.PAGESIZE = 0  # mapping the flag fails
import coterie
name, c, other = sys.argv[1], coterie.Client(timeout=20), coterie.Client(timeout=20)

def in_child(check, meanwhile=lambda: None):
    '''`check` is the first use of a client in a new child.'''
    go, start = os.pipe()
    if not os.fork():
        try:
            os.read(go, 1)
            os._exit(0 if check() else 1)
        except BaseException:
            traceback.print_exc()
            os._exit(2)
    meanwhile()
    os.write(start, b"!")
    assert os.wait()[1] == 0

def raises(kind, function):
    try:
        function()
    except kind:
        return True
"""

READS = """
from django.conf import settings
settings.configure()
from coterie.clients.contrib.django import CoterieCache

def reads_the_new_value(read, write):
    write(b"old")
    assert read() == read() == b"old"
    in_child(lambda: read() == b"new", lambda: write(b"new"))

near, far = c.cache(name, near=10), other.cache(name)
for read in (
    lambda: near["k"],
    lambda: near.get_many(["k"])["k"],
    lambda: near.get_with_meta("k").value,
):
    reads_the_new_value(read, lambda value: far.set("k", value))

a = coterie.AsyncClient(timeout=20).cache(name, near=10)
reads_the_new_value(lambda: asyncio.run(a.get("k")), lambda value: far.set("k", value))

def source():
    return far["source"]

local, remote = near.memoize()(source), far.memoize()(source)
reads_the_new_value(local, lambda value: (far.set("source", value), remote.invalidate()))

options = {"OPTIONS": {"name": name + "/django", "timeout": 20}}
django = CoterieCache("", options)
reads_the_new_value(lambda: django.get("k"), lambda value: django.set("k", value))
"""

WRITES = """
owned, far = c.cache(name, near=10, write_back=True), other.cache(name)
for number, write in enumerate([
    lambda value: owned.set("k", value),
    lambda value: owned.set_many({"k": value}),
    lambda value: (owned.delete("k"), owned.add("k", value)),
]):
    owned["k"] = b"parent"
    in_child(lambda: (write(b"%d" % number), owned.flush()))
    assert far["k"] == b"%d" % number

def write_from_threads():
    sys.setswitchinterval(1e-6)
    ready, sessions = threading.Barrier(8), set()
    def write(key):
        ready.wait()
        with c.lock(name + key):
            owned[key] = b"thread"
            sessions.add(c.session_id)
    threads = [threading.Thread(target=write, args=(key,), daemon=True) for key in "abcdefgh"]
    [thread.start() for thread in threads], [thread.join(20) for thread in threads]
    return len(sessions) == 1 and len(far.get_many(list("abcdefgh"))) == 8

in_child(write_from_threads)
"""

HELD = """
lock, rlock, queue = c.lock(name), c.rlock(name + "/r"), c.queue(name)
grant, parent = lock.__enter__(), c.name
rlock.acquire(), rlock.acquire()
queue.put_many([b"parent", b"child"])
message = queue.get()
in_child(lambda: grant.lost)
in_child(lambda: raises(coterie.LockLost, grant.ensure_held))
in_child(lambda: raises(coterie.LockLost, lock.release))
in_child(lambda: not rlock.acquire(False))
in_child(lambda: not rlock._is_owned())
in_child(lambda: raises(RuntimeError, rlock.release))
in_child(lambda: c.session_id is None)
with c._driver.mutex:  # held by another thread than the child's
    in_child(lambda: ThreadPoolExecutor().submit(c.rlock, name).result(20))
in_child(lambda: c.name != parent)
in_child(lambda: raises(coterie.StaleLease, message.ack))
in_child(lambda: raises(ValueError, queue.task_done))

streamed = c.queue(name + "/streamed", visibility=600)
messages = iter(streamed)
streamed.put_many([b""] * 2_000)
for _ in range(20):
    next(messages).ack()
in_child(lambda: next(messages).ack() is None)  # a prefetched one would be stale
next(messages).ack()
message.ack(), lock.release(), rlock.release()
"""

FINALIZER = """
from coterie.clients.runtime import forks

class Collecting(list):
    def append(self, item):
        dropped.clear()  # as the garbage collector may, at any allocation
        super().append(item)

grant, dropped = c.lock(name).__enter__(), [coterie.Client()]
forks.inherited = Collecting()
forks._targets = [c._driver, *forks._targets]
in_child(lambda: grant.lost and c.session_id is None)
"""

RUNNING_LOOP = """
async def main():
    async with coterie.AsyncClient(timeout=20) as a:
        lock, semaphore = a.lock(name), a.semaphore(name)
        await lock.acquire(), await semaphore.acquire()
        run = lambda start: asyncio.run(asyncio.wait_for(start(), 20))
        in_child(lambda: run(lock.locked))
        in_child(lambda: raises(coterie.LockLost, lambda: run(semaphore.release)))
        in_child(lambda: run(a.close) is None)
        await lock.release(), await semaphore.release()

asyncio.run(main())
"""
SLOW = pytest.mark.slow


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "detection"),
    [
        pytest.param(READS, "page", id="reads", marks=SLOW),
        pytest.param(WRITES, "page", id="writes"),
        pytest.param(WRITES, "pid", id="writes-by-pid", marks=SLOW),
        pytest.param(HELD, "page", id="held", marks=SLOW),
        pytest.param(FINALIZER, "page", id="finalizer", marks=SLOW),
        pytest.param(RUNNING_LOOP, "page", id="running-loop", marks=SLOW),
    ],
)
def test_the_first_call_in_a_child_uses_nothing_of_the_parent(cluster, request, source, detection):
    ran = subprocess.run(
        [sys.executable, "-P", "-c", PRELUDE + source, request.node.name, detection],
        env=clean_environment(COTERIE_ENDPOINTS=",".join(cluster.endpoints)),
        capture_output=True,
        text=True,
        timeout=2 * DEADLINE_S,
    )
    assert ran.returncode == 0 and "Traceback" not in ran.stderr, ran.stderr


CHILD_WITH_THREADS = """
import multiprocessing
from concurrent.futures import ThreadPoolExecutor
fork, pool = multiprocessing.get_context("fork"), ThreadPoolExecutor(1)

def late(daemon):
    threading.main_thread().join()
    # Newer Pythons end daemon processes only after all threads, so this would wait for ever.
    if "_exit_function" in fork.Process._bootstrap.__code__.co_names:
        os.read(daemon.sentinel, 1)
    c.lock(name).acquire()
    c.cache(name).set("late", b"")

def child():
    signal.alarm(20)
    pool.submit(c.locks).result()
    daemon = fork.Process(target=time.sleep, args=(20,), daemon=True)
    daemon.start()
    threading.Thread(target=late, args=(daemon,)).start()

process = fork.Process(target=child)
process.start(), process.join()
assert process.exitcode == 0
assert "late" in c.cache(name) and c.lock(name).acquire(timeout=20)
"""


def test_a_multiprocessing_child_closes_its_client_after_its_threads_and_exits(cluster, request):
    source = f"name = {request.node.name!r}\n{CHILD_WITH_THREADS}"
    code, _, errors = ended(user_program(cluster.endpoints, source))
    assert code == 0 and "Traceback" not in errors, errors
