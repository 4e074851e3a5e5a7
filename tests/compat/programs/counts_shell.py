"""Evaluates each line with the rate limiters of the installed release, and prints the result."""

import json
import sys
from types import SimpleNamespace

from dramatiq.rate_limits import Barrier
from limits import parse
from limits.strategies import STRATEGIES

from coterie.clients.contrib.dramatiq import CoterieRateLimiterBackend
from coterie.clients.contrib.dramatiq.cluster import this_thread
from coterie.clients.contrib.limits import CoterieStorage

storage, backend = CoterieStorage(sys.argv[1]), CoterieRateLimiterBackend(sys.argv[1])
barrier = Barrier(backend, "group")


def hits(strategy, limit, count, user="ada"):
    return sum(STRATEGIES[strategy](storage).hit(parse(limit), user) for _ in range(count))


def finish(member):
    options = {"group_completion_uuid": "group"}
    this_thread.finishing = SimpleNamespace(identity=str(member), options=options)
    return barrier.wait(block=False)


for line in sys.stdin:
    print(json.dumps(eval(line)), flush=True)  # noqa: S307
