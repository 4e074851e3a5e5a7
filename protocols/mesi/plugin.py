"""The coherent cache on one node: its cacher, and the homes of the groups it leads.

The law: reads go to the cacher of any node, writes to the home. A home lives as long as this node
leads its group in one term. What this node's cacher and its own homes have to say to each other
goes without a socket, in the same turn.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

import msgspec

from ..errors import Code
from ..placement.ring import partition_of
from ..plugin import (
    ANSWERS_BYTES,
    CONTROL,
    Failure,
    GroupId,
    Message,
    NodeId,
    Port,
    Request,
    Result,
    answers,
)
from .busy import Proposal, Replies, part
from .cacher import Cacher
from .directory import Route
from .eviction import Eviction
from .external import ExternalHome
from .home import Expiring, Home
from .machine import CacheMachine
from .messages import (
    MESSAGES,
    Attend,
    Give,
    Given,
    Grants,
    Inspect,
    Inspected,
    Invalidate,
    ListKeys,
    Name,
    Read,
    ReadMany,
    Redirect,
    Report,
    Reported,
    Size,
    Want,
    Wants,
    topic,
)
from .reading import Reading
from .routes import Routes
from .status import summary
from .validity import fault_of

PATIENCE_S = 2.0
"""A read of a client that no home answers for so long is refused; the client asks again."""

ROUNDS_MAX = 8
"""So often cacher and homes of one node may answer each other in one turn."""

EMBEDDED, EXTERNAL = 1, 2
"""Versions of the plugin, as group 0 records them: where the values are."""

_QUERIES = (Attend, Size, ListKeys, Read, ReadMany)

_ELSEWHERE = Failure(Code.MALFORMED, "read at group 0 of any node; write at the key's partition")


class MesiPlugin:
    """`lines`: of this node's cacher, and their `eviction`. `external`: the values are in a store
    outside."""

    name = "mesi"
    version: int
    messages: Sequence[type[Message]] = MESSAGES
    placement: Literal["control", "partitioned"] = "partitioned"

    def __init__(
        self, lines: int = 100, external: bool = False, eviction: Eviction = "lru"
    ) -> None:
        # A cluster keeps its values in one place: nodes of the other mind do not join it.
        self.version = EXTERNAL if external else EMBEDDED
        self._lines, self._eviction = lines, eviction
        self._external = external
        self.homes: dict[GroupId, Home] = {}
        self._replies = Replies()
        self._again = False
        self._cleared: list[CacheMachine] = []

    def start(self, port: Port) -> None:
        self.port = port
        # Each start is another cacher: what was said to an earlier one is not for this one.
        name = f"{port.node}.{port.random.getrandbits(48):012x}"
        self.cacher = Cacher(name, port.clock, self._group_of, PATIENCE_S)
        self.shelf = self.cacher.shelf("", self._lines, self._eviction)
        self._reading = Reading(self.cacher, self.shelf, self._replies)
        self._routes = Routes(port)

    def machine(self, group: GroupId) -> CacheMachine | None:
        return CacheMachine(self._cleared) if group != CONTROL else None

    def _group_of(self, name: Name) -> GroupId:
        partitions = self.port.partitions()
        return partition_of(f"{name[0]}/{name[1]}", partitions) if partitions else 0

    # Clients

    def on_request(self, request: Request) -> None:
        if request.group == CONTROL:
            self._on_reads(request)
            return
        home = self.homes.get(request.group)
        if home is None:
            failure = self._not_leader(request.group)
            self.port.reply(request, [failure] * len(request.operations))
            return
        for position, asked in enumerate(request.operations):
            self._on_asked(home, request, position, asked)

    def _on_reads(self, request: Request) -> None:
        """The hot path: of all hits in one frame one answer."""
        now, reading = self.port.now(), self._reading
        entries = len(request.operations)
        positions: list[int] = []
        results: list[Result] = []
        for position, asked in enumerate(request.operations):
            kind = type(asked)
            if kind is Read:
                result = reading.read(request, position, asked, now)  # type: ignore[arg-type]
            elif kind is ReadMany:
                result = reading.read_many(request, position, asked, now)  # type: ignore[arg-type]
                entries += len(asked.keys)  # type: ignore[union-attr]
            elif kind is Inspect:
                result = self._inspect(asked)
            elif kind is Report:
                result = Reported(self.port.node, msgspec.json.encode(self.status()))
            else:
                result = _ELSEWHERE
            if result is not None:
                positions.append(position)
                results.append(result)
        if entries * self.shelf.longest > ANSWERS_BYTES:  # to measure them all takes as long again
            results = answers(results, lambda result: result)
        if len(positions) == len(request.operations):
            self.port.reply(request, results)
        elif positions:
            self.port.reply(part(request, positions), results)

    def _on_asked(self, home: Home, request: Request, position: int, asked: Any) -> None:
        kind = type(asked)
        if kind is Inspect:
            self._replies.add(request, position, self._inspect(asked))
        elif (failure := fault_of(asked)) is not None:
            self._replies.add(request, position, failure)
        elif kind is Attend:
            client = request.client
            home.want(str(client), client, asked.wants, (request, position))
        elif kind is Size or kind is ListKeys:
            home.query(request, position)
        elif kind in _QUERIES:
            self._replies.add(request, position, _ELSEWHERE)
        else:
            home.write(request, position)

    def _not_leader(self, group: GroupId) -> Failure:
        leader, _ = self.port.leader(group)
        if leader is None or leader == self.port.node:
            return Failure(Code.NOT_LEADER, "no home is known here; ask again")
        return Failure(Code.NOT_LEADER, f"ask {leader}, the home", (leader,))

    def _inspect(self, asked: Any) -> Inspected:
        name = (asked.cache, asked.key)
        line = self.shelf.lines.get(name)
        version = line.version if line is not None else 0
        state = self.shelf.state(name)
        home = self.homes.get(self._group_of(name))
        if home is None:
            return Inspected(self.port.node, state, version)
        holders = home.directory.living(name, self.port.now())
        names = tuple(holder.name for holder in holders[:100])
        return Inspected(self.port.node, state, version, home.term, names, name in home.busy)

    # Other nodes

    def on_message(self, sender: NodeId, message: Message) -> None:
        kind, now = type(message), self.port.now()
        if isinstance(message, Invalidate):
            self.cacher.invalidated(message)
        elif isinstance(message, Want):
            home = self.homes.get(message.group)
            if home is not None:
                home.want(message.cacher, sender, message.wants)
            elif message.wants.fetches or message.wants.renew:
                leader, _ = self.port.leader(message.group)
                known = leader if leader not in (None, self.port.node) else ""
                number = message.wants.number
                redirect = Redirect(message.group, message.cacher, number, known or "")
                self.port.send(sender, redirect)
        elif isinstance(message, Give):
            if message.cacher == self.cacher.name:
                self._routes.answered(message.group, sender)
                self.cacher.granted(message.group, message.grants)
        elif kind is Redirect:
            assert isinstance(message, Redirect)
            own = message.cacher == self.cacher.name
            if own and self._routes.redirected(message.group, sender, message.home, now):
                self.cacher.led(message.group)

    # The log

    def on_applied(self, group: GroupId, token: Any, results: Sequence[Result]) -> None:
        if token.home.closed:
            return  # it has told all who waited to ask the next home
        if type(token) is Proposal:
            token.home.applied(token.writes, results)
        else:
            token.home.expired(None)
        if self._external:
            self._again = True  # what was applied in this turn is saved together
        else:
            self._settle(token.home)

    def on_read(self, group: GroupId, token: Any) -> None:
        home, asked, queries, since = token
        if home.closed:
            home.refused(asked, queries, self._not_leader(group))
        else:
            home.led(since)
            home.confirmed(asked, queries)
        self._settle(home)

    def on_failed(self, group: GroupId, token: Any, failure: Failure) -> None:
        if type(token) is tuple:
            home, asked, queries, _ = token
            home.refused(asked, queries, failure)
        elif token.home.closed:
            return
        elif type(token) is Expiring:
            home = token.home
            home.expired(failure)
        else:
            home = token.home
            home.applied(token.writes, [failure] * len(token.writes))
        self._settle(home)

    def on_stored(self, group: GroupId, token: Any, outcome: Any) -> None:
        token.home.stored(token, outcome)

    def on_leader(self, group: GroupId, leader: NodeId | None, term: int) -> None:
        if group == CONTROL:
            return
        home = self.homes.get(group)
        if home is not None and (leader != self.port.node or home.term != term):
            home.close()
            del self.homes[group]
        if leader == self.port.node and group not in self.homes:
            made = ExternalHome if self._external else Home
            home = made(self.port, group, term, self._replies, self._grant, self._announce)
            self.homes[group] = home
        if leader is not None:
            self.cacher.led(group)
        self._again = True

    # What homes send

    def _grant(self, group: GroupId, route: Route, cacher: str, grants: Grants) -> None:
        if cacher == self.cacher.name:
            self.cacher.granted(group, grants)
        elif isinstance(route, int):
            self.port.tell(route, Given(group, grants))
        else:
            self.port.send(route, Give(group, cacher, grants))

    def _announce(self, message: Invalidate) -> None:
        self.port.publish(topic(message.cache), message)
        self.cacher.invalidated(message)

    def _settle(self, home: Home) -> None:
        """After the turn's flush: what has become of it leaves at once."""
        home.settle()
        self._exchange()

    def _exchange(self) -> None:
        """The cacher speaks, and the homes of this node answer, until nobody has anything more to
        say; then all answers leave."""
        cacher, now = self.cacher, self.port.now()
        for _ in range(ROUNDS_MAX):
            wanted = cacher.flush(now)
            if not wanted:
                break
            spoken: dict[GroupId, Home] = {}
            for group, wants in wanted:
                home = self.homes.get(group)
                if home is not None:
                    home.want(cacher.name, self.port.node, wants)
                    spoken[group] = home
                else:
                    self._send_wants(group, wants)
            for home in spoken.values():
                home.flush()
        else:
            self._again = True
        self._reading.answer()
        self._replies.flush(self.port)

    def _send_wants(self, group: GroupId, wants: Wants) -> None:
        to = self._routes.home(group)
        if to is not None:
            self.port.send(to, Want(group, self.cacher.name, wants))

    # Time

    def deadline(self) -> float | None:
        if self._again or self._cleared:
            return self.port.now()
        found = self.cacher.deadline()
        for home in self.homes.values():
            due = home.deadline()
            if due is not None and (found is None or due < found):
                found = due
        return found

    def on_deadline(self) -> None:
        self._again = False
        now = self.port.now()
        self.cacher.on_deadline(now)
        for home in self.homes.values():
            due = home.deadline()
            if due is not None and due <= now:
                home.on_deadline()

    def flush(self) -> None:
        if self._cleared and self._cleared[-1].free():
            self._cleared.pop()
        for home in self.homes.values():
            home.flush()
        self._exchange()

    # For its people

    def check(self) -> None:
        self.cacher.check()
        for home in self.homes.values():
            home.check()

    def status(self) -> dict[str, Any]:
        return summary(self.cacher, list(self.homes.values()))
