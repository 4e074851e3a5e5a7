"""Version 2 of the tallies example, with a new field, a new query and a new snapshot format."""

import msgspec
import tallies_1
from tallies_1 import Counted, Look

from coterie.protocols.plugin import Migration, Query
from coterie.protocols.versions import since


@since(2, "times", plugin=True)
class Count(tallies_1.Count, frozen=True, tag=0):
    times: int = 1


@since(2, plugin=True)
class Calls(Query, frozen=True, tag=3):
    """How often a counter was updated since the upgrade."""

    name: str


class Totals(tallies_1.Totals):
    def apply(self, moment, count):
        total, calls = self.totals.get(count.name, (0, 0))
        total += count.amount * count.times
        self.totals[count.name] = (total, calls + 1)
        return Counted(total)

    def query(self, moment, query):
        total, calls = self.totals.get(query.name, (0, 0))
        return Counted(calls if isinstance(query, Calls) else total)

    def restore(self, chunk):
        self.totals.update(msgspec.msgpack.decode(chunk, type=list[tuple[str, tuple[int, int]]]))


def convert(old):
    new = Totals()
    new.totals = {name: (total, 0) for name, total in old.totals.items()}
    return new


class Tallies(tallies_1.Tallies):
    version = 2
    messages = (Count, Look, Counted, Calls)
    migrations = {1: Migration(lambda group: tallies_1.Totals(), convert)}  # noqa: RUF012

    def machine(self, group):
        return Totals()
