"""Writes until it is killed, and prints each round that was acknowledged. It needs only 0.1.

`acknowledged.py NAME ENDPOINTS` prints a round's number and fencing token on each line.
"""

import itertools
import sys

import coterie

name, endpoints = sys.argv[1:]
with coterie.Client(endpoints, timeout=60) as c:
    for number in itertools.count():
        with c.lock(name) as grant:
            c.cache(name).set_many({f"{number} {n}": b"%d" % number for n in range(12)})
            c.queue(f"{name} {number % 6}").put(b"%d" % number)
        print(number, grant.token, flush=True)
