"""Logs admin actions and denials. Secret keys, tokens, client ids and payloads never appear."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, TypeAlias

from ...protocols.errors import Code
from ...protocols.labels import label_of
from ...protocols.placement.messages import ReadState
from ...protocols.plugin import Failure, Query, Result
from ...protocols.users.messages import AddUser

DENIALS_PER_S = 20
"""Lines per user and second. Further denials are only counted."""

Log: TypeAlias = Callable[[str, dict[str, Any]], None]

_FIELDS = ("name", "node", "rules", "admin")


class Audit:
    def __init__(self, log: Log) -> None:
        self._log = log
        self._denials: Counter[str] = Counter()
        self._reset_at = 0.0

    def denied(self, user: str, action: str, reason: str) -> None:
        self._denials[user] += 1
        if self._denials[user] <= DENIALS_PER_S:
            self._log("denied", {"user": user, "action": action, "reason": reason})

    def tick(self, now: float) -> None:
        if now >= self._reset_at:
            for user, count in self._denials.items():
                if count > DENIALS_PER_S:
                    self._log("denied", {"user": user, "not_logged": count - DENIALS_PER_S})
            self._denials.clear()
            self._reset_at = now + 1.0

    def admin_action(self, user: str, group: int, request: Any, result: Result) -> None:
        """Log a change or the start of a backup, unless it was only redirected."""
        if isinstance(request, Query) and (type(request) is not ReadState or request.piece):
            return
        code = result.code if isinstance(result, Failure) else None
        if code in (Code.NOT_LEADER, Code.UNKNOWN_GROUP):
            return
        subject = request.user if type(request) is AddUser else request
        fields = {"user": user, "action": label_of(type(request)), "group": group}
        for field in _FIELDS:
            if value := getattr(subject, field, None):
                label = "target" if isinstance(value, str) else field
                fields[label] = ",".join(value) if isinstance(value, tuple) else value
        self._log("admin", {**fields, "outcome": code.name.lower() if code else "ok"})
