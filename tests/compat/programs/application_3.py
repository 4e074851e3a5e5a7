"""A user's program, written against 9fbc5f7: `application_3.py write|check ENDPOINTS`.

It uses what came with cluster version 3: backlogs, which a node with little memory keeps in body
files, and the newer cache calls.
"""

import sys

import coterie

COUNTS = {"plain": 20, "grouped": 8, "delayed": 8, "dead": 8, "sparse": 20}
CONSUMED = 18
"""Messages that leave the sparse queue, so that its file is compacted."""


def bodies(kind):
    return [f"<{kind} {n}>".encode().ljust(4000, b".") for n in range(COUNTS[kind])]


def consume(queue, expected):
    for body in expected:
        with queue.get(timeout=30) as message:
            assert message.body == body


def write(c):
    for kind in ("sparse", "plain", "dead"):
        c.queue(kind).put_many(bodies(kind))
    c.queue("grouped").put_many(bodies("grouped"), group="one")
    c.queue("delayed").put_many(bodies("delayed"), delay=0.5)
    for _ in bodies("dead"):
        c.queue("dead").get(timeout=30).reject("no good")
    consume(c.queue("sparse"), bodies("sparse")[:CONSUMED])
    pages = c.cache("pages")
    pages.set_many(dict.fromkeys(("a/1", "a/2", "b/1", "b/2"), b"old"))
    assert pages.replace("b/1", b"new", ttl=40_000)
    assert not pages.replace("absent", b"new")
    assert pages.delete_prefix("a/") == 2


def check(c):
    for kind in ("plain", "grouped", "delayed"):
        consume(c.queue(kind), bodies(kind))
    consume(c.queue("sparse"), bodies("sparse")[CONSUMED:])
    letters = [(letter.body, letter.reason) for letter in c.queue("dead").dead_letters()]
    assert letters == [(body, "no good") for body in bodies("dead")]
    assert not any(c.queue(kind).qsize() for kind in COUNTS)
    pages = c.cache("pages")
    assert dict(pages) == {"b/1": b"new", "b/2": b"old"}
    assert 30_000 < pages.ttl("b/1") <= 40_000
    assert pages.ttl("b/2") is None


if __name__ == "__main__":
    with coterie.Client(sys.argv[2], timeout=30) as client:
        {"write": write, "check": check}[sys.argv[1]](client)
