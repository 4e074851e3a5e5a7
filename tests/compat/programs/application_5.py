"""A user's program, written against cb93b509: `application_5.py write|check ENDPOINTS`.

It uses what came with release 0.4: memoized models and dataclasses, memoized plain functions in
asyncio, and a client that is reopened.
"""

import asyncio
import dataclasses
import sys
from datetime import date
from decimal import Decimal

import pydantic

import coterie

COMPUTED = []


class Order(pydantic.BaseModel):
    customer: str
    due: date
    prices: list[Decimal]


@dataclasses.dataclass
class Invoice:
    order: Order
    total: Decimal


ORDERS = [
    Order(customer=name, due=date(2027, 1, 4), prices=[Decimal("1.10"), Decimal(2)])
    for name in ("alice", "bob")
]
INVOICES = [Invoice(order, Decimal("3.10")) for order in ORDERS]


def bill(order: Order) -> Invoice:
    COMPUTED.append(order)
    return Invoice(order, sum(order.prices))


def order_of(invoice: Invoice) -> Order:
    COMPUTED.append(invoice)
    return invoice.order


async def call_from_asyncio(endpoints):
    async with coterie.AsyncClient(endpoints, timeout=30) as c:
        memoized = c.cache("orders of invoices").memoize()(order_of)
        assert [await memoized(invoice) for invoice in INVOICES] == ORDERS


def main(step, endpoints):
    client = coterie.Client(endpoints, timeout=30)
    lock = client.lock("billing")
    for codec in (None, "json"):
        with client, lock:  # the second round reopens the client
            memoized = client.cache(f"invoices as {codec}", codec=codec).memoize()(bill)
            assert [memoized(order) for order in ORDERS] == INVOICES
            assert client.status()["relayed"] in (False, True)
    asyncio.run(call_from_asyncio(endpoints))
    everything = [*ORDERS, *ORDERS, *INVOICES]
    # Before 0.9, a key did not say which script it belongs to. So 0.9 computes those results again.
    assert everything == COMPUTED or (step == "check" and not COMPUTED), COMPUTED


if __name__ == "__main__":
    main(*sys.argv[1:])
