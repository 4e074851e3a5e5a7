"""The session plugin: serves keepalives and leader discovery, and proposes expiries.

Only the leader checks deadlines, in log time. Its proposal names the deadline it saw, and the table
checks again when the entry is applied.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from ..allowances import Allowances
from ..checking import ValidatingPlugin
from ..common.term_stamp import stamped
from ..errors import Code
from ..limits import catalog
from ..limits.catalog import Use
from ..metrics import Metric, described
from ..placement.machine import PlacementTable
from ..plugin import (
    CONTROL,
    FOREVER,
    NO_DEDUP,
    ClientId,
    Failure,
    GroupId,
    Internal,
    Message,
    NodeId,
    Request,
    Result,
)
from ..versions import Versions
from .batching import KeepaliveBatch
from .machine import SESSIONS_MAX, TABLE_FULL, SessionTable
from .messages import (
    FAILED,
    GONE,
    GRANTED,
    MESSAGES,
    WAITING,
    CleanUpSession,
    ClientList,
    ConnectedClient,
    Describe,
    Described,
    KeepAliveRequest,
    KeepAliveResponse,
    LeaderNotification,
    ListClients,
    Locate,
    Located,
    OpenSession,
    RenewSession,
    ReserveRoom,
    RoomReserved,
    SessionRenewed,
    WatchLeaders,
)
from .reservations import Reservations
from .watchers import LeaderWatchers

EXPIRIES_MAX = 256
"""Expiries proposed in one entry."""

CLEANUPS_MAX = 8
"""Cleanup steps proposed in one entry; each releases up to 1,000 resources."""

WAITS_MAX = 1_000
"""Waits polled by one `KeepAliveRequest`."""

FAILURES_MAX = 16
"""Failures in one `KeepAliveResponse`. A deadlock's detail can be large."""

CLIENTS_MAX = 10_000
"""Connections in one `ClientList`, which must fit in a frame."""

NAME_BYTES_MAX = 255

_MANY_WATCHERS = Failure(Code.BUSY, "too many clients watch this node; poll it instead")


class SessionPlugin(ValidatingPlugin):
    """Serves the requests in `messages.py`."""

    name = "session"
    version = 1
    messages: Sequence[type[Message]] = MESSAGES
    refusals = ((TABLE_FULL, catalog.SESSIONS),)

    def __init__(self, allowances: Allowances | None = None) -> None:
        super().__init__()
        self.supported: Versions = ()
        self.disk_full: Callable[[], bool] = lambda: False
        self.connected: Callable[[], Sequence[ConnectedClient]] = tuple
        self.when_counted: Callable[[Callable[[], None]], None] = lambda respond: respond()
        """The server replaces it, to delay a status while it counts many queues."""
        self.reservations = Reservations(allowances or Allowances())
        self._led_at = -1.0
        self._led_here: tuple[tuple[int, int, int], ...] = ()
        self._keepalives = KeepaliveBatch()
        self._watchers = LeaderWatchers()
        self._past_leaders: list[str] = []
        """The client endpoints of the members that this node has seen lead a group."""

    def machine(self, group: GroupId) -> SessionTable | None:
        return SessionTable() if group == CONTROL else None

    def adds_state(self, request: Request, opening: OpenSession) -> bool:
        """Whether the session is a principal's. A client's own is always admitted, because it needs
        that to free memory, and it takes far less than the client's connection."""
        return bool(request.principals)

    def is_small_user(self, request: Request, opening: OpenSession) -> bool:
        return self._table().prefixes.has_few(opening.name)

    def on_request(self, request: Request) -> None:
        operations = request.operations
        if not operations:
            self.port.reply(request, [])
        elif request.group != CONTROL:
            self._refuse(request, Failure(Code.MALFORMED, "sessions live in group 0"))
        elif all(type(one) is Locate for one in operations):
            self.port.reply(request, [self._located()] * len(operations))
        elif type(operations[0]) is Describe and len(operations) == 1:
            self.when_counted(lambda: self._describe(request))
        elif type(operations[0]) is WatchLeaders and len(operations) == 1:
            added = self._watchers.add(request.client, self.port.now())
            self.port.reply(request, [self._located() if added else _MANY_WATCHERS])
        elif type(operations[0]) is ListClients and len(operations) == 1:
            self.port.reply(request, [self._client_list()])
        elif type(operations[0]) is ReserveRoom and len(operations) == 1:
            granted = self.reservations.reserve(request.client, operations[0], self.port.now())
            self.port.reply(request, [RoomReserved(operations[0].number, granted)])
        elif any(type(one) is KeepAliveRequest for one in operations):
            self._on_keepalive(request)
        else:
            for one in operations:
                if type(one) is OpenSession and not _is_valid_name(one.name):
                    text = f"a client's name has at most {NAME_BYTES_MAX} bytes of UTF-8"
                    self._refuse(request, Failure(Code.BAD_NAME, text))
                    return
            super().on_request(request)

    def on_applied(self, group: GroupId, token: Any, results: Sequence[Result]) -> None:
        if not isinstance(token, Request) or type(token.operations[0]) is not KeepAliveRequest:
            super().on_applied(group, token, results)
        elif type(results[0]) is SessionRenewed:
            self.port.reply(token, [self._keepalive_response(token, kept_alive=True)])
        elif _is_expired(results[0]):
            self.port.reply(token, [self._keepalive_response(token, kept_alive=False)])
        else:
            self.port.reply(token, results)

    def on_read(self, group: GroupId, token: Any) -> None:
        if type(token.operations[0]) is KeepAliveRequest:
            self.port.reply(token, [self._keepalive_response(token, kept_alive=False)])
            return
        table, moment = self._table(), self.port.moment(CONTROL)
        self.port.reply(
            token,
            [
                self._located() if type(query) is Locate else table.query(moment, query)
                for query in token.operations
            ],
        )

    def on_leader(self, group: GroupId, leader: NodeId | None, term: int) -> None:
        super().on_leader(group, leader, term)
        self._led_at = -1.0
        # The watchers may not know an added node, which then cannot notify them itself.
        before = self._past_leaders
        self._past_leaders = [
            member.client_endpoint
            for member in self.port.members()
            if member.node == leader or member.client_endpoint in before
        ]
        if leader == self.port.node or any(one not in before for one in self._past_leaders):
            self._watchers.notify_all(self.port.now())

    def request_polls(self, of: Callable[[ClientId], bool]) -> None:
        """Make the selected quiet clients send their keepalives now."""
        for client in filter(of, self._watchers):
            self._watchers.request_poll(client)

    def flush(self) -> None:
        now = self.port.now()
        if now >= self._keepalives.due_s:
            self._submit_keepalives()
        if watchers := self._watchers.take(now):
            located = self._located()
            for client, poll in watchers:
                self.port.notify(client, LeaderNotification(located, poll))
        for client, grant in self.reservations.advance(now):
            self.port.notify(client, grant)

    def deadline(self) -> float | None:
        times = (
            self._keepalives.due_s,
            self._watchers.deadline(),
            self.reservations.deadline(),
            self._expiry_deadline(),
        )
        return min((at for at in times if at is not None and at < FOREVER), default=None)

    def _expiry_deadline(self) -> float | None:
        if not self._may_propose():
            return None
        table = self._table()
        if table.ending:
            return max(self._retry_at(), self.port.now())
        deadline_us = table.next_deadline_us()
        if deadline_us is None:
            return None
        # Log time can lag the clock; an early wake-up just reschedules.
        left_us = deadline_us - self.port.log_time_us(CONTROL)
        return max(self._retry_at(), self.port.now() + max(0, left_us) / 1e6)

    def on_deadline(self) -> None:
        if not self._may_propose() or self.port.now() < self._retry_at():
            return
        table = self._table()
        proposals: list[Internal] = [
            CleanUpSession(session)
            for session, _ in zip(table.ending, range(CLEANUPS_MAX))  # noqa: B905
        ]
        for expiry in table.due(self.port.log_time_us(CONTROL), EXPIRIES_MAX):
            self._submit_keepalives()  # a renewal that was held back must come first
            # A client whose clock has stopped would not notice until its next keepalive.
            self._watchers.request_poll(table.sessions[expiry.session].client)
            proposals.append(expiry)
        self._propose(proposals)

    def check(self) -> None:
        super().check()
        self.reservations.check()

    def _describe(self, request: Request) -> None:
        self.port.reply(request, [Described(msgspec.json.encode(self.port.describe()))])

    def shared_limits(self) -> Iterator[Use]:
        table = self._table()
        used = len(table.sessions) + len(table.ending)
        yield catalog.SESSIONS.use(used, SESSIONS_MAX, table.commonest_client)

    def status(self) -> dict[str, Any]:
        table = self._table()
        return {
            "sessions": len(table.sessions),
            "ending": len(table.ending),
            "ended": table.ended,
            "expired": table.expirations,
        }

    def metrics_of(self, status: Mapping[str, Any]) -> Iterator[Metric]:
        texts = {
            "sessions": "Clients' sessions.",
            "ending": "Sessions that are being ended.",
            "ended": "Sessions that have ended. A restart counts those in the log again.",
            "expired": "Sessions that have expired. A restart counts those in the log again.",
        }
        return described(self.name, status, texts, counters=("ended", "expired"))

    def _on_keepalive(self, request: Request) -> None:
        keepalive = request.operations[0]
        if len(request.operations) != 1 or type(keepalive) is not KeepAliveRequest:
            self._refuse(request, Failure(Code.MALFORMED, "send a keepalive in a frame of its own"))
        elif len(keepalive.principals) not in (0, len(keepalive.waits)):
            text = "a keepalive must name a principal for each wait or for none"
            self._refuse(request, Failure(Code.MALFORMED, text))
        elif len(keepalive.waits) > WAITS_MAX:
            text = f"a keepalive may list at most {WAITS_MAX} waits; send several"
            self._refuse(request, Failure(Code.MALFORMED, text))
        else:
            self._keepalives.add(request, keepalive.linger_us, self.port.now())
            if self.port.now() >= self._keepalives.due_s or not self._leads():
                self._submit_keepalives()

    def _submit_keepalives(self) -> None:
        for request in self._keepalives.take(self.port.now()):
            keepalive: Any = request.operations[0]
            if keepalive.keep_alive and request.session:
                command = self.command(request)
                command.sequences, command.operations = [NO_DEDUP], [RenewSession()]
                self.port.propose(CONTROL, command, request)
            else:
                self.port.read(CONTROL, request)

    def _keepalive_response(self, request: Request, *, kept_alive: bool) -> Result:
        keepalive = request.operations[0]
        assert isinstance(keepalive, KeepAliveRequest)
        table = self._table()
        alive = table.alive(request.session, request.client)
        machines, moment = table.replica.machines, self.port.moment(CONTROL)
        wait_states: list[tuple[int, int]] = []
        failures: list[tuple[int, Failure]] = []
        tokens: list[tuple[int, tuple[int, ...]]] = []
        principals = keepalive.principals or (0,) * len(keepalive.waits)
        for place, (plugin, number) in enumerate(keepalive.waits):
            if plugin not in machines:
                if plugin in table.replica.hosting.names:  # Its removal must not cost the session.
                    wait_states.append((GONE, 0))
                    continue
                return Failure(Code.UNKNOWN_PLUGIN, f"no plugin {plugin!r} has waits here")
            principal = principals[place]
            session = table.by_client.get(principal, 0) if principal else request.session
            found = machines[plugin].wait_state(moment, session, number) if alive else None
            together: tuple[int, ...] | None = getattr(found, "tokens", None)
            if type(found) is Failure:
                if len(failures) < FAILURES_MAX:
                    failures.append((place, found))
                    wait_states.append((FAILED, 0))
                else:
                    wait_states.append((WAITING, 0))
                continue
            if together is not None:
                tokens.append((place, together))
            # Only a granted wait has a token.
            token = together[0] if together else getattr(found, "token", 0)
            wait_states.append((GONE if found is None else GRANTED if token else WAITING, token))
        leader, term = self.port.leader(CONTROL)
        dead = self._dead()
        return KeepAliveResponse(
            alive=alive,
            kept_alive=kept_alive and alive,
            leader=leader or "",
            term=term,
            log_time_us=self.port.log_time_us(CONTROL),
            wait_states=tuple(wait_states),
            members=tuple(member for member in self.port.members() if member.node not in dead),
            failures=tuple(failures),
            tokens=tuple(tokens),
            led=self._led(),
            partitions=self._partitions(),
            cluster_version=moment.cluster_version,
        )

    def _led(self) -> tuple[tuple[int, int, int], ...]:
        """The groups this node leads, with term and log time. Cached for the turn."""
        port = self.port
        if self._led_at != port.now():
            self._led_at = port.now()
            leaders = {group: port.leader(group) for group in port.groups()}
            self._led_here = tuple(
                (group, term, stamped(port.log_time_us(group), term))
                for group, (leader, term) in leaders.items()
                if leader == port.node
            )
        return self._led_here

    def _client_list(self) -> ClientList:
        rows = sorted(self.connected(), key=lambda row: -row.per_s)
        return ClientList(tuple(rows[:CLIENTS_MAX]), more=len(rows) > CLIENTS_MAX)

    def _partitions(self) -> int:
        machine = self._table().replica.machines.get("placement")
        return len(machine.groups) if isinstance(machine, PlacementTable) else 0

    def _dead(self) -> tuple[NodeId, ...]:
        """One that still holds a replica may only be cut off from group 0, and lead a partition."""
        table = self._table().replica.machines.get("placement")
        if not isinstance(table, PlacementTable) or not table.dead:
            return ()
        holders = {member[0] for row in table.groups.values() for member in row.members}
        return tuple(node for node in table.dead if node not in holders)

    def _located(self) -> Located:
        port = self.port
        leader, term = port.leader(CONTROL)
        cluster = port.cluster()
        return Located(
            cluster=cluster,
            node=port.node,
            leader=leader or "",
            term=term,
            log_time_us=port.log_time_us(CONTROL),
            members=tuple(port.members()),
            settled=cluster != 0,
            supported=self.supported,
            disk_full=self.disk_full(),
            led=self._led(),
            partitions=self._partitions(),
            dead=self._dead(),
            unreserved_bytes=self.reservations.unreserved_bytes,
        )

    def _table(self) -> SessionTable:
        table = self.port.machine(CONTROL)
        assert isinstance(table, SessionTable)
        return table


def _is_valid_name(name: str) -> bool:
    return len(name.encode("utf-8", "replace")) <= NAME_BYTES_MAX and name.isprintable()


def _is_expired(result: Result) -> bool:
    return isinstance(result, Failure) and result.code is Code.SESSION_EXPIRED
