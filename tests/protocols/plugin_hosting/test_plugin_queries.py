"""What a plugin's `query` sees of the moment."""

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.plugin import Failure, Query, Replicated
from coterie.protocols.waiting import WaitingPlugin

from support.plugin_engines import Engines
from support.sales_plugin import Book, Sell, Sold, sell

WRITER, READER = 7, 8


class Look(Query, frozen=True, tag=2):
    linger_us: int = 1_000_000


class OwnReads(Replicated):
    def on_read(self, group, token):
        super().on_read(group, token)


@pytest.mark.parametrize("base", [Replicated, OwnReads, WaitingPlugin])
def test_a_query_does_not_see_the_last_writer(base):
    callers, numbers = set(), []

    class Watched(Book):
        def apply(self, moment, sell):
            self.number = moment.number
            return super().apply(moment, sell)

        def query(self, moment, look):
            callers.add((moment.client, moment.session, moment.sequence, moment.principal))
            numbers.append((moment.number, self.number))
            return Sold(self.total) if self.total > 1 else Failure(Code.WOULD_BLOCK)

    class Sales(base):
        name, messages, placement = "sales", (Sell, Sold, Look), "partitioned"

        def machine(self, group):
            return Watched()

    cluster = Engines(Sales)
    sell(cluster, 1, client=WRITER)
    cluster.call("sales", 1, Look(), client=READER)
    sell(cluster, 1, client=WRITER)  # A `WaitingPlugin` repeats the query that it holds.
    assert callers == {(0, 0, 0, 0)}
    assert all(seen >= applied > 0 for seen, applied in numbers)
