"""A user's program, written against c851c739: `application_4.py write|check ENDPOINTS`.

It uses what came with cluster version 4: topics, the retention and purging of dead letters, and
workers that report their starts.
"""

import contextlib
import sys
import time

import coterie

RETENTION_S = 40_000
JOBS = [b"job %d" % n for n in range(60)]
HANDLED = 50


def letters(name):
    """Large enough for a node with little memory to keep them in body files."""
    return [f"<{name} {n}>".encode().ljust(4000, b".") for n in range(6)]


def reject_all(queue):
    queue.put_many(letters(queue.name))
    for _ in letters(queue.name):
        queue.get(timeout=30).reject("no good")


def wait_for_expiry(queue):
    deadline = time.monotonic() + 30
    while queue.dead_letters():
        assert time.monotonic() < deadline, "the dead letters outlived their retention"
        time.sleep(0.01)


def work(queue, expected):
    """Handle messages in a loop, which prefetches."""
    with contextlib.closing(queue.messages()) as messages:
        for body, message in zip(expected, messages, strict=False):
            assert message.body == body
            message.ack()


def broadcast(c):
    prices = c.topic("prices", codec="json")
    with prices.subscribe() as first, prices.subscribe() as second:
        assert prices.publish({"apple": 3}) == 1
        assert first.get(timeout=30).body == second.get(timeout=30).body == {"apple": 3}
    assert c.topic("unheard").publish(b"lost") == 0


def write(c):
    reject_all(c.queue("retained", dead_retention=RETENTION_S))
    expired = c.queue("expired")
    reject_all(expired)
    expired.configure(dead_retention=0.05)
    wait_for_expiry(expired)
    purged = c.queue("purged")
    reject_all(purged)
    purged.put(b"ready")
    assert purged.purge(dead=True) == len(letters("purged"))
    c.queue("worked").put_many(JOBS)
    work(c.queue("worked"), JOBS[:HANDLED])
    broadcast(c)


def check(c):
    retained = c.queue("retained")
    assert retained.stats()["settings"]["dead_retention"] == RETENTION_S
    found = [(letter.body, letter.reason) for letter in retained.dead_letters()]
    assert found == [(body, "no good") for body in letters("retained")]
    retained.configure(dead_retention=0.05)
    wait_for_expiry(retained)
    assert not c.queue("expired").dead_letters() and not c.queue("purged").dead_letters()
    assert c.queue("expired").stats()["expired"] == len(letters("expired"))
    assert [message.body for message in c.queue("purged").peek(10)] == [b"ready"]
    work(c.queue("worked"), JOBS[HANDLED:])
    assert not c.queue("worked").qsize()
    broadcast(c)


if __name__ == "__main__":
    with coterie.Client(sys.argv[2], timeout=30) as client:
        {"write": write, "check": check}[sys.argv[1]](client)
