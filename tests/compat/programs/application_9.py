"""A user's program, written against 7f05062f: `application_9.py write|check ENDPOINTS`.

It uses what came with release 0.8: dead letters that are selected by cause, and a `cas` with a TTL.
"""

import sys

import coterie

DAY_S = 86_400


def write(c):
    invoices = c.queue("invoices")
    for body, reason in ((b"redriven", "late"), (b"discarded", "void"), (b"kept", "odd")):
        invoices.put(body)
        invoices.get().reject(reason)
    invoices.join()
    assert invoices.discard(cause="rejected: void") == 1
    assert invoices.redrive(cause="rejected: late") == 1

    assert c.cache("carts").cas("ada", b"3 items", 0, ttl=DAY_S)


def check(c):
    invoices = c.queue("invoices")
    assert [message.body for message in invoices.peek()] == [b"redriven"]
    (letter,) = invoices.dead_letters()
    assert letter.body == b"kept"
    assert invoices.dead_letters(after=letter.id) == []

    carts = c.cache("carts")
    assert carts["ada"] == b"3 items"
    assert 0 < carts.ttl("ada") <= DAY_S


if __name__ == "__main__":
    step, endpoints = sys.argv[1:]
    with coterie.Client(endpoints, name=step, timeout=30) as client:
        {"write": write, "check": check}[step](client)
