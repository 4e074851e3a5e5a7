"""A user's program, written against 95bde2d: `application_2.py write|check ENDPOINTS`.

It uses what came with cluster version 2: every cache mode, durable events and queue codecs.
"""

import sys
from datetime import timedelta

import coterie

VALUES = {f"key{n}": b"value %d" % n for n in range(40)}


def write(c):
    c.cache("declared", durable=True).set_many(VALUES)
    c.cache("volatile", durable=False).set_many(VALUES)
    c.cache("small volatile", durable=False, max_bytes=24_000).set_many(VALUES)
    progress = c.cache("write-back", near=100, write_back=True)
    for value in VALUES.values():
        progress["last"] = value
    progress.flush()
    c.cache("counters").incr("hits", 3, ttl=timedelta(hours=11))
    c.event("finished", durable=True).set()
    c.queue("documents", codec="json", max_length=2, on_full="drop_oldest").put_many([[1], [2]])
    c.queue("documents", codec="json").put({"n": 3})
    if is_embedded(c):  # a durable cache in a Redis store cannot evict
        evicting = c.cache("evicting", max_bytes=24_000)
        for n in range(200):
            evicting[str(n)] = b"x" * 100
        c.cache("counters").incr("not evicted", len(evicting))


def is_embedded(c):
    return any(info.keys for info in c.caches() if info.name == "declared")


def refuses(c, name, **settings):
    try:
        c.cache(name, **settings).get("key0")
    except coterie.SettingsDiffer:
        return True
    return False


def check(c):
    assert dict(c.cache("declared").items()) == VALUES
    assert refuses(c, "declared", durable=False) and refuses(c, "volatile", durable=True)
    assert refuses(c, "small volatile", max_bytes=48_000)
    volatile = c.cache("volatile", durable=False, near=10)
    assert dict(volatile.items()).items() <= VALUES.items()
    volatile["key0"] = VALUES["key0"]
    assert volatile.get("key0") in (VALUES["key0"], None)
    assert c.cache("write-back")["last"] == VALUES["key39"]
    assert c.cache("counters").incr("hits", create=False) == 4
    assert c.event("finished", durable=True).is_set()
    documents = c.queue("documents", codec="json")
    assert [documents.get(timeout=30).body for _ in range(2)] == [[2], {"n": 3}]
    if is_embedded(c):
        evicting = c.cache("evicting", max_bytes=24_000)
        assert 0 < len(evicting) == int(c.cache("counters")["not evicted"]) < 200
        assert "199" in evicting and "0" not in evicting


if __name__ == "__main__":
    with coterie.Client(sys.argv[2], timeout=30) as client:
        {"write": write, "check": check}[sys.argv[1]](client)
