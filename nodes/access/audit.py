"""Logs admin actions, connections and denials.

Secret keys, tokens, client ids and payloads never appear.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, TypeAlias

from ...protocols.errors import Code
from ...protocols.placement.messages import ReadLog, ReadState, ReportBackup, TakeCut
from ...protocols.plugin import Failure, Query, Result
from ...protocols.traits import label_of
from ...protocols.users.messages import AddUser, UpdateUser

LINES_PER_S = 20
"""Denials, connections and lines of backups, each per user and second. The rest is counted."""

RECONNECT_S = 60.0
"""A user's connections from one address get one line in this time."""

Log: TypeAlias = Callable[[str, dict[str, Any]], None]

_FIELDS = ("name", "node", "rules", "admin", "key", "version")


class Audit:
    def __init__(self, log: Log) -> None:
        self._log = log
        self._counts: Counter[tuple[str, str]] = Counter()
        """By event and user, in this second."""
        self._reset_at = 0.0
        self._connected: set[tuple[str, str, str]] = set()
        """The connections that were logged, so `LINES_PER_S` bounds it."""
        self._log_readers: set[tuple[str, str]] = set()
        """Likewise, the users and addresses whose `ReadLog` was logged. A backup sends many."""
        self._forget_at = 0.0

    def denied(self, user: str, address: str, action: str, reason: str) -> None:
        if self._has_room("denied", user):
            fields = {"user": user, "action": action, "reason": reason, "address": address}
            self._log("denied", fields)

    def connected(self, user: str, address: str, credential: str) -> None:
        """`credential` is the kind of the credential: "key" or "token"."""
        connection = (user, address, credential)
        if connection not in self._connected and self._has_room("connected", user):
            self._connected.add(connection)
            self._log("connected", {"user": user, "address": address, "credential": credential})

    def _has_room(self, event: str, user: str) -> bool:
        self._counts[event, user] += 1
        return self._counts[event, user] <= LINES_PER_S

    def tick(self, now: float) -> None:
        if now >= self._reset_at:
            for (event, user), count in self._counts.items():
                if count > LINES_PER_S:
                    self._log(event, {"user": user, "not_logged": count - LINES_PER_S})
            self._counts.clear()
            self._reset_at = now + 1.0
        if now >= self._forget_at:
            self._connected.clear()
            self._log_readers.clear()
            self._forget_at = now + RECONNECT_S

    def admin_action(
        self, user: str, address: str, group: int, request: Any, result: Result
    ) -> None:
        """Log a change or a step of a backup, unless it was only redirected."""
        if isinstance(request, Query) and not self._begins_a_step(user, address, request):
            return
        code = result.code if isinstance(result, Failure) else None
        if code in (Code.NOT_LEADER, Code.UNKNOWN_GROUP):
            return
        if isinstance(request, Query | ReportBackup) and not self._has_room("admin", user):
            return
        if type(request) is ReadLog and code is None:
            self._log_readers.add((user, address))
        subject = request.user if isinstance(request, AddUser | UpdateUser) else request
        action = label_of(type(request))
        fields = {"user": user, "action": action, "group": group}
        for field in _FIELDS:
            if value := getattr(subject, field, None):
                label = "target" if field in ("name", "node") else field
                fields[label] = ",".join(map(str, value)) if isinstance(value, tuple) else value
        if token_hash := getattr(subject, "token_hash", b""):
            fields["token_id"] = token_hash[:4].hex()  # shows that a token was replaced
        outcome = code.name.lower() if code else "ok"
        self._log("admin", {**fields, "outcome": outcome, "address": address})

    def _begins_a_step(self, user: str, address: str, query: Query) -> bool:
        if type(query) is ReadLog:
            return (user, address) not in self._log_readers
        return type(query) is TakeCut or (type(query) is ReadState and not query.piece)

    def admin_route(self, user: str, address: str, route: str, target: str) -> None:
        """Log an admin's HTTP request. The action that it causes has the gateway's address."""
        self._log("admin", {"user": user, "action": route, "target": target, "address": address})
