"""A user's program, written against ba45b306: `application_10.py write|check ENDPOINTS`.

It uses what came with release 0.9: bounded counts, bulk writes, kept events and expiries, the
sources of a queue's settings, jobs with keys, schedules, groups that take turns, and waiting puts.
"""

import sys
from concurrent.futures import ThreadPoolExecutor

import coterie

DAY_S = 86_400
STOCK = {f"item{n}": b"%d left" % n for n in range(400)}
SOLD_OUT = list(STOCK)[::2]


def write_caches(c):
    seats = c.cache("seats")
    assert seats.count("concert", 2, maximum=3, id=b"order-17")
    assert seats.count_recent("moving", maximum=1, window=DAY_S)
    assert seats.count_recent("sliding", 2, maximum=2, window=DAY_S, sliding=True)

    baskets = c.cache("baskets")
    version = baskets.cas("ada", b"1 item", 0, ttl=DAY_S)
    assert baskets.cas("ada", b"2 items", version)

    stock = c.cache("stock")
    stock.set_many(STOCK)
    assert stock.delete_many(SOLD_OUT) == len(SOLD_OUT)


def check_caches(c):
    seats = c.cache("seats")
    repeated = seats.count("concert", 2, maximum=3, id=b"order-17")
    assert (repeated.counted, repeated.total) == (True, 2), repeated
    assert not seats.count("concert", 2, maximum=3)
    assert not seats.count_recent("moving", maximum=1, window=DAY_S)
    assert seats.count_recent("sliding", 0, maximum=2, window=DAY_S, sliding=True).total == 2

    baskets = c.cache("baskets")
    assert baskets["ada"] == b"2 items"
    assert 0 < baskets.ttl("ada") <= DAY_S

    assert dict(c.cache("stock").items()) == {k: STOCK[k] for k in STOCK if k not in SOLD_OUT}


def write_settings(c):
    defaults = {"max_deliveries": 9, "visibility": 9}
    tuned = c.queue("tuned", visibility=7, max_length=5, max_rate="20/s", defaults=defaults)
    tuned.configure(max_length=50, visibility=70)
    tuned.configure(reset=["visibility"])


def check_settings(c):
    tuned = c.queue("tuned", max_length=6, defaults={"visibility": 8})
    tuned.put(b"declares")
    stats = tuned.stats()
    expected = {"visibility": 7, "max_deliveries": 9, "max_length": 50, "max_rate": "20/s"}
    assert expected.items() <= stats["settings"].items(), stats
    assert stats["configured"] == ["max_length"], stats


def write_jobs(c):
    reminders = c.queue("reminders")
    reminders.put(b"snoozed")
    reminders.get(timeout=30).release(delay="3d")
    for key in ("kept", "replaced", "cancelled", "moved"):
        reminders.put(key.encode(), key=key, delay="2d")
    reminders.put(b"replacement", key="replaced", delay="1d", if_exists="replace")
    assert reminders.cancel(key="cancelled") == 1
    assert reminders.reschedule(key="moved", delay=0) == 1

    tenants = c.queue("tenants", group_concurrency=2)
    tenants.put_many([b"a1", b"a2", b"a3"], group="a")
    tenants.put_many([b"b1", b"b2"], group="b")
    tenants.get(timeout=30).ack()

    narrow = c.queue("narrow", max_length=1, on_full="block")
    narrow.put(b"first")
    with ThreadPoolExecutor() as pool:
        puts = [pool.submit(narrow.put, b"waited", timeout=60) for _ in range(2)]
        for _ in puts:
            narrow.get(timeout=30).ack()
        assert all(put.result() for put in puts)


def check_jobs(c):
    reminders = c.queue("reminders")
    assert [job.body for job in reminders.delayed()] == [b"replacement", b"kept", b"snoozed"]
    assert reminders.put(b"again", key="kept") == reminders.find(key="kept").id
    assert reminders.find(key="kept").body == b"kept"
    assert reminders.find(key="cancelled") is None
    assert reminders.find(key="moved").state == "ready"

    jobs = c.queue("tenants").get_many(5, timeout=30)
    assert [job.body for job in jobs] == [b"b1", b"a2", b"b2", b"a3"], jobs
    assert [job.body for job in c.queue("narrow").peek()] == [b"waited"]


def write_schedules(c):
    periodic = c.queue("periodic")
    periodic.schedule("leap day", b"leap", cron="30 2 29 2 *", timezone="Europe/Berlin", group="g")
    periodic.schedule("removed", b"never", every="7d")
    assert periodic.unschedule("removed")

    ticks = c.queue("ticks")
    ticks.schedule("tick", b"ran", every=1)
    ticks.get(timeout=30).release()
    ticks.schedule("tick", b"later", every="300d")


def check_schedules(c):
    (leap,) = c.queue("periodic").schedules()
    assert (leap.name, leap.body, leap.group) == ("leap day", b"leap", "g"), leap
    assert (leap.cron, leap.timezone) == ("30 2 29 2 *", "Europe/Berlin"), leap

    ticks = c.queue("ticks")
    (tick,) = ticks.schedules()
    assert (tick.body, tick.every) == (b"later", 300 * DAY_S), tick
    run = ticks.get(timeout=30)
    assert (run.body, run.headers["coterie-schedule"]) == (b"ran", "tick")


def write(c):
    c.event("imported").set()
    for part in (write_caches, write_settings, write_jobs, write_schedules):
        part(c)


def check(c):
    assert c.event("imported").is_set()
    for part in (check_caches, check_settings, check_jobs, check_schedules):
        part(c)


if __name__ == "__main__":
    step, endpoints = sys.argv[1:]
    with coterie.Client(endpoints, name=step, timeout=30) as client:
        {"write": write, "check": check}[step](client)
