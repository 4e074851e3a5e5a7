"""A third-party plugin whose rows expire. Tests give it bugs."""

from msgspec.msgpack import decode, encode

from coterie.protocols.plugin import (
    Internal,
    Notification,
    Operation,
    Query,
    Replicated,
    Result,
    StateMachine,
)


class Put(Operation, frozen=True, tag=0):
    name: str
    ttl_us: int = 10**12


class Get(Query, frozen=True, tag=1):
    name: str


class Number(Result, frozen=True, tag=2):
    value: int
    scores: tuple[float, ...] = ()
    padding: bytes = b""


class Expire(Internal, frozen=True, tag=3):
    limit: int = 1_000


class Changed(Notification, frozen=True, tag=4):
    name: str


class Unlisted(Result, frozen=True, tag=5):
    pass


class Table(StateMachine):
    def __init__(self):
        self.rows = {}

    def apply(self, moment, operation):
        if type(operation) is Put:
            return self.put(moment, operation)
        self.rows = {name: at for name, at in self.rows.items() if not moment.is_overdue(at)}
        return Number(0)

    def put(self, moment, put):
        self.rows[put.name] = moment.real_time_us + put.ttl_us
        moment.notify(moment.client, Changed(put.name))
        return Number(len(self.rows))

    def query(self, moment, get):
        return Number(int(get.name in self.rows and not moment.is_overdue(self.rows[get.name])))

    def next_internal(self):
        return (min(self.rows.values()), Expire()) if self.rows else None

    def snapshot(self):
        return [encode(self.rows)]

    def restore(self, chunk):
        self.rows = decode(chunk)

    def size(self):
        return len(self.rows)

    def end_session(self, moment, session, limit):
        return 0


class Rows(Replicated):
    name = "rows"
    messages = (Put, Get, Number, Expire, Changed)
    placement = "partitioned"
    table = Table

    def machine(self, group):
        return self.table()
