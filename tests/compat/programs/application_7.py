"""A user's program, written against d047d2ed: `application_7.py write|check ENDPOINTS`.

It uses what came with release 0.6: deleted fences and settings, long reasons of dead letters, and
an adapter's value of over 1 MiB.
"""

import sys

import coterie
from coterie.clients.contrib.flask import CoterieCache

REASON = "Traceback (most recent call last):\n" + "  in import_row\n" * 40 + "KeyError: größe"
REPORT = b"report " * 160_000


def write(c, reports):
    for name in ("tenants/gone", "tenants/kept"):
        c.fence(name).check(9)
    assert c.fence("tenants/gone").delete() == 1

    drafts = c.cache("drafts", durable=False)
    drafts["volatile"] = b"deleted with the settings"
    assert drafts.delete_settings()

    rows = c.queue("rows")
    rows.put(b"row")
    rows.get().reject(REASON)
    rows.join()

    assert reports.set("yearly", REPORT, timeout=0)


def check(c, reports):
    assert c.fence("tenants/gone").delete() == 0
    for name in ("tenants/gone", "tenants/kept"):
        try:
            c.fence(name).check(1)
        except coterie.StaleToken:
            continue
        raise AssertionError(f"{name} has forgotten its token")

    assert c.cache("drafts", durable=True).get("volatile") is None
    (letter,) = c.queue("rows").dead_letters()
    assert (letter.body, letter.reason) == (b"row", REASON), letter.reason
    assert reports.get("yearly") == REPORT


if __name__ == "__main__":
    step, endpoints = sys.argv[1:]
    with coterie.Client(endpoints, name=step, timeout=30) as client:
        large_values = CoterieCache(endpoints.split(","), name="yearly-reports", durable=True)
        {"write": write, "check": check}[step](client, large_values)
