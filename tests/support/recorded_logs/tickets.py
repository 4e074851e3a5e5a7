"""Two third-party plugins that run on every release. Recorded logs depend on all that they do."""

import msgspec

from coterie.protocols.errors import Code
from coterie.protocols.plugin import Failure, Operation, Replicated, Result


class Issue(Operation, frozen=True, tag=0):
    """Give the session `count` tickets. A session's end or a `Cancel` takes them back."""

    count: int


class Issued(Result, frozen=True, tag=1):
    count: int


class Misbehave(Operation, frozen=True, tag=2):
    how: str


class Stamp(Issue, frozen=True, tag=0):
    pass


class Stamped(Issued, frozen=True, tag=1):
    pass


class Counts:
    def __init__(self, result):
        self.result = result
        self.held = {}

    def apply(self, moment, operation):
        if isinstance(operation, Misbehave):
            if operation.how == "raise":
                raise ValueError("a bug")
            return {"mistype": Issued("many"), "forget": None}[operation.how]
        if operation.count <= 0:
            return Failure(Code.MALFORMED, "ask for at least one")
        owner = moment.session or moment.client
        self.held[owner] = self.held.get(owner, 0) + operation.count
        return self.result(operation.count)

    def cancel(self, moment, result):
        self.held[moment.session or moment.client] -= result.count

    def end_session(self, moment, session, limit):
        count = min(limit, self.held.get(session, 0))
        if count:
            self.held[session] -= count
        return count

    def wait_state(self, moment, session, number):
        return None

    def snapshot(self):
        return [msgspec.msgpack.encode(row) for row in self.held.items()]

    def restore(self, chunk):
        self.held.update([msgspec.msgpack.decode(chunk)])

    def restored(self):
        pass

    def size(self):
        return len(self.held)

    def check(self):
        assert all(count >= 0 for count in self.held.values())


class Tickets(Replicated):
    name = "tickets"
    version = 1
    messages = (Issue, Issued, Misbehave)
    placement = "control"
    __fingerprint__ = b"tickets"

    def machine(self, group):
        return Counts(Issued)


class Stamps(Replicated):
    name = "stamps"
    version = 1
    messages = (Stamp, Stamped)
    placement = "partitioned"
    __fingerprint__ = b"stamps"

    def machine(self, group):
        return Counts(Stamped)
