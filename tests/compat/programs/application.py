"""A user's program, written against 0.1.0: `application.py write|check ENDPOINTS`."""

import sys

from coterie_ratelimit import Take
from coterie_tallies import Count, Look

import coterie

VALUES = {f"key{n}": b"value %d" % n for n in range(40)}


def write(c):
    c.fence("fence").check(41)
    assert c.call("ratelimit", Take("once", 1, 0.0001, 1)).allowed
    jobs = c.queue("jobs", max_length=500)
    jobs.put(b"poison")
    jobs.get().reject("unreadable")
    jobs.put(b"later", delay=40_000)
    jobs.put(b"urgent", priority=5, headers={"trace": "1"}, dedup_id="u", group="g")
    for key, value in VALUES.items():
        with c.lock("orders") as grant:
            c.cache("users")[key] = value
            jobs.put(value)
            c.call("tallies", Count("home"), key="home")
    other = c.cache("other")
    other.set("token", b"%d" % grant.token)
    other.set("expiring", b"x", ttl=40_000)
    other.set("deleted", b"x")
    other.delete("deleted")
    other.incr("counter", 7)


def check(c):
    other = c.cache("other", near=10)
    assert dict(c.cache("users")) == VALUES
    assert (other["expiring"], other.get("deleted"), other.incr("counter")) == (b"x", None, 8)
    with c.transaction() as transaction:
        assert transaction.lock("orders").token > int(other["token"])
    c.event("ready").set()
    assert c.event("ready").is_set()
    try:
        c.fence("fence").check(40)
    except coterie.StaleToken:
        pass
    else:
        raise AssertionError("the fence forgot its token")
    with c.semaphore("pool", 2), c.election("leader"):
        assert c.election("leader").leader().name == c.name
    jobs = c.queue("jobs", max_length=500)
    messages = [jobs.get(timeout=30) for _ in range(1 + len(VALUES))]
    assert [message.body for message in messages] == [b"urgent", *VALUES.values()]
    assert messages[0].headers == {"trace": "1"}
    jobs.ack_many(messages)
    assert [message.body for message in jobs.dead_letters()] == [b"poison"]
    assert (jobs.qsize(), jobs.stats()["delayed"]) == (0, 1)
    assert c.call("tallies", Look("home"), key="home").total == len(VALUES)
    assert not c.call("ratelimit", Take("once", 1, 0.0001, 1)).allowed
    assert c.status()


if __name__ == "__main__":
    with coterie.Client(sys.argv[2], timeout=30) as client:
        {"write": write, "check": check}[sys.argv[1]](client)
