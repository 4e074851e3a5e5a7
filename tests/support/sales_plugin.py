"""A small plugin, edits of it, and calls to it in `plugin_engines.Engines`."""

from coterie.protocols.errors import Code
from coterie.protocols.plugin import Failure, Operation, Replicated, Result, StateMachine


class Sell(Operation, frozen=True, tag=0):
    count: int


class Sold(Result, frozen=True, tag=1):
    before: int


class Longer(Sold, frozen=True, tag=1):
    note: str = ""


class Book(StateMachine):
    total, padding, result = 0, 0, Sold

    def apply(self, moment, sell):
        self.total += sell.count
        return self.result(self.total - sell.count)

    def snapshot(self):
        return [bytes([self.total]) + bytes(self.padding)]

    def restore(self, chunk):
        self.total = chunk[0]

    def size(self):
        return 1


def code(source=b"old", group=1, version=1, **methods):
    kind = type("Edited", (Book,), methods)

    class Sales(Replicated):
        name, messages, __fingerprint__ = "sales", (Sell, kind.result), source
        placement = "partitioned" if group else "control"

        def machine(self, group):
            return kind()

    Sales.version = version
    return Sales


def limited(book, moment, sell):
    return Failure(Code.MALFORMED) if sell.count > 5 else Book.apply(book, moment, sell)


def capped(book, moment, sell):
    """The result stays the same."""
    return Book.apply(book, moment, Sell(min(sell.count, 5)))


def miscounted(book, moment, sell):
    """The state stays the same."""
    return Sold(Book.apply(book, moment, sell).before + 1)


def raising(book, *_):
    book.total = 99
    raise MemoryError


def sell(cluster, count, group=1, **options):
    return cluster.call("sales", group, Sell(count), **options)


def save(cluster, group=1):
    for engine in cluster.engines.values():
        engine.log.snapshots.schedule(engine.log.groups[group])
    cluster.run(20)


def stopped(cluster):
    assert not cluster.stops
    return [n for n, one in cluster.engines.items() if one.status()["raft"]["stopped_plugins"]]
