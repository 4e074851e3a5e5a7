"""A user's program, written against cee929fc: `application_6.py write|check ENDPOINTS`.

It uses what came with release 0.5: the causes of failures, deleting single dead letters, a worker's
`retry_delay`, and a query to all partitions of a plugin.
"""

import sys
import threading

from coterie_tallies import Count, Look

import coterie


def write(c):
    imports = c.queue("imports", max_deliveries=1)
    *_, discarded = imports.put_many([b"nacked", b"rejected", b"expired", b"discarded"])
    imports.get().nack(reason="KeyError: größe")
    imports.get().reject("no such customer")
    imports.get().extend(0.01)
    imports.get().reject()
    imports.join()
    assert imports.discard([discarded]) == 1

    called = threading.Event()

    def export(message):
        called.set()
        raise ConnectionError("the bank is down")

    exports = c.queue("exports")
    exports.put(b"retried")
    with exports.consume(export, time_limit="1m", retry_delay=["30d"]):
        assert called.wait(60)
    c.call("tallies", Count("imprint"), key="imprint")


def check(c):
    imports = c.queue("imports", max_deliveries=1)
    causes = imports.dead_causes()
    assert causes == {"KeyError": 1, "rejected: no such customer": 1, "lease expired": 1}, causes
    letters = {letter.body: letter for letter in imports.dead_letters()}
    assert letters.keys() == {b"nacked", b"rejected", b"expired"}
    failure = letters[b"nacked"].failure
    assert (failure.type, failure.text, failure.worker) == ("KeyError", "größe", "write"), failure
    assert imports.stats()["failed"] == 4
    assert imports.discard([letters[b"expired"].id]) == 1

    exports = c.queue("exports")
    (retried,) = exports.retrying()
    assert (retried.failure.type, retried.failure.state) == ("ConnectionError", "delayed")
    assert exports.stats()["retrying"] == 1
    assert sum(tally.total for tally in c.call_all("tallies", Look("imprint"))) == 1


if __name__ == "__main__":
    step, endpoints = sys.argv[1:]
    with coterie.Client(endpoints, name=step, timeout=30) as client:
        {"write": write, "check": check}[step](client)
