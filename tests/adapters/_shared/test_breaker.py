"""The circuit breaker opens only at a timeout, and survives a fork and gevent's patches."""

import pytest

import coterie
from coterie.clients.contrib._shared import connection

from support.processes import ended, user_program


def raising(error):
    def call():
        raise error

    return call


def test_an_early_error_leaves_the_breaker_closed():
    guarded = connection.open_cache("tcp://127.0.0.1:1", {"name": "early", "timeout": 600})
    with pytest.raises(coterie.Indeterminate):
        guarded.breaker.call(raising(coterie.Indeterminate("the home changed")))
    assert guarded.breaker.cause is None


FORK = """
from coterie.clients.contrib._shared import connection
guarded = connection.open_cache("tcp://127.0.0.1:1", {"name": "fork", "timeout": 0.1})
for _ in range(2):
    try:
        guarded.breaker.call(guarded.cache.get, "k")
    except coterie.Unavailable as error:
        print("not sent" in str(error), flush=True)
if os.fork() == 0:
    print(guarded.breaker.call(str, "called"), flush=True)
    os._exit(0)
os.wait()
"""


def test_a_child_does_not_inherit_an_open_breaker_without_its_probe():
    code, output, _ = ended(user_program(["tcp://127.0.0.1:1"], FORK))
    assert (code, output.split()) == (0, ["False", "True", "called"])


PRELOAD = """
from coterie.clients.contrib._shared import connection
import gevent.monkey
gevent.monkey.patch_all()

def read(name):
    guarded = connection.open_cache("tcp://127.0.0.1:1", {"name": name, "timeout": 0.1})
    try:
        guarded.breaker.call(guarded.cache.get, "k")
    except coterie.Unavailable as error:
        return "not sent" in str(error)

read("first")
print(*(one.get() for one in [gevent.spawn(read, name) for name in ("second", "third")]))
"""


def test_greenlets_open_caches_in_an_outage_if_gevent_patched_late():
    code, output, _ = ended(user_program(["tcp://127.0.0.1:1"], PRELOAD))
    assert (code, output.split()) == (0, ["True", "True"])
