"""Lock, queue and cache load until standard input closes: `load.py NAME ENDPOINTS`.

Any failed call or lost write ends the program with a traceback.
"""

import select
import sys

from coterie_tallies import Count

import coterie

name, endpoints = sys.argv[1:]
with coterie.Client(endpoints, timeout=30, session_ttl=60) as c, c.lock(f"held/{name}"):
    cache, queue = c.cache(name, near=100), c.queue(name)
    rounds = token = 0
    received = []
    while not select.select([sys.stdin], [], [], 0)[0]:
        with c.lock("contended") as grant:
            assert grant.token > token
            token = grant.token
        assert not c.lock(f"held/{name}").acquire(blocking=False)
        cache[str(rounds)] = b"%d" % rounds
        cache.set_many({f"all partitions {rounds % 9} {n}": b"" for n in range(12)})
        queue.put_many([b"%d" % (2 * rounds), b"%d" % (2 * rounds + 1)])
        with queue.get(timeout=60) as message:
            received.append(int(message.body))
        rounds += 1
        assert cache.incr("rounds") == rounds
        assert c.call("tallies", Count(name), key=name).total == rounds
    written = {str(n): b"%d" % n for n in range(rounds)}
    assert c.cache(name).get_many(written) == written
    while len(received) < 2 * rounds:
        received += [int(message.body) for message in queue.get_many(1000, timeout=60)]
    assert received == list(range(2 * rounds))
print(rounds)
