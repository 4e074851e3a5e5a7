"""The largest backlogs in the manual follow from the nodes' own accounting."""

import random
import re

import pytest

from coterie.protocols.limits.catalog import reserve_of
from coterie.protocols.queue.messages import REJECTED, Settlement
from coterie.protocols.queue.quotas import MEMORY_BYTES, RESIDENT_DIVISOR

from support.queue_partition import SECOND, Partition
from support.releases import ROOT

INDEX_BYTES = MEMORY_BYTES - MEMORY_BYTES // RESIDENT_DIVISOR - reserve_of(MEMORY_BYTES)
MANUAL = (ROOT / "docs" / "sizing.md").read_text()


def largest_backlog(size, batch, count, row=lambda number: {}, reason=None):
    partition = Partition()
    partition.declare()
    for number in range(count // batch):
        partition.pass_time(0.001)
        partition.put(*[bytes(size)] * batch, **row(number))
        if reason:
            leased = partition.lease(batch)
            partition.settle_all(
                [Settlement(r.id, r.token, REJECTED, 0, reason(r.id)) for r in leased]
            )
    while partition.table.shared.resident:
        partition.apply(partition.sealing())
    return INDEX_BYTES * count / partition.table.shared.memory


def traceback(message):
    frames = '  File "/app/orders.py", line 12, in charge\n    return bank.pay(order)\n' * 8
    order = random.Random(message).randbytes(32).hex()
    return f"Traceback (most recent call last):\n{frames}KeyError: {order}"


def stated(messages):
    return re.search(rf"^\| {re.escape(messages)} \| (.+) \|$", MANUAL, re.M)[1]


@pytest.mark.parametrize(
    ("messages", "size", "batch", "count"),
    [
        ("100 bytes, put in batches", 100, 1_000, 20_000),
        ("1 kB, put in batches", 1_000, 500, 4_000),
        ("1 kB, put singly", 1_000, 1, 2_000),
        ("10 kB", 10_000, 1, 400),
    ],
)
def test_plain_messages(messages, size, batch, count):
    millions = float(stated(messages).split()[0])
    assert largest_backlog(size, batch, count) == pytest.approx(millions * 1e6, rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("messages", "kind"),
    [
        ("Delayed", {"row": lambda number: {"delay_us": (number**3 % 86_400 + 60) * SECOND}}),
        ("With a TTL", {"row": lambda number: {"ttl_us": 3_600 * SECOND}}),
        ("Dead letters with a short reason", {"reason": lambda _: "no"}),
        ("Dead letters with a traceback", {"reason": traceback}),
        ("In groups of 20", {"row": lambda number: {"group": f"group {number % 50}"}}),
        ("Each in its own group", {"row": lambda number: {"group": f"group {number}"}}),
    ],
)
def test_messages_that_each_need_a_record(messages, kind):
    millions = float(stated(messages).split()[0])
    assert largest_backlog(1_000, 1, 1_000, **kind) == pytest.approx(millions * 1e6, rel=0.05)
