"""The replicated table of users, in group 0."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec
from msgspec.structs import replace

from ..common.scopes import FIRST_USER, LAST_USER
from ..coordination.table import CoordinationTable
from ..errors import Code
from ..limits.catalog import USERS, Use
from ..limits.names import Prefixes
from ..lock.table import LockTable
from ..migration import rules
from ..plugin import Failure, Moment, Result, SessionId, StateMachine
from ..replica.replica import SESSIONS, Replica
from ..session.machine import SessionTable
from .messages import (
    AddUser,
    ListUsers,
    RemoveUser,
    Revision,
    UpdateUser,
    User,
    UserList,
)
from .migration.operations import GrantRules
from .rules import LOCK, WRITE, Rights, parse_rule

USERS_MAX = 1_000
RULES_MAX = 100
PAGE = 25
"""Users per response and snapshot chunk. Each can take 30 KB."""

_CHANGED = Failure(Code.STALE_REQUEST, "the users changed meanwhile; try again")
TABLE_FULL = Failure(Code.NO_ROOM, f"the cluster has {USERS_MAX} users; remove some")
_TAKEN = Failure(Code.SETTINGS_DIFFER, "another user has this key or token")

_decode = msgspec.msgpack.Decoder(tuple[int, int, int, list[User]]).decode


class UserTable(StateMachine):
    def __init__(self) -> None:
        self.revision = 0
        self.removed_at = 0
        """The revision of the latest removal or update, which may have taken access away."""
        self.by_id: dict[int, Rights] = {}
        self.by_key: dict[str, Rights] = {}
        self.by_token: dict[bytes, Rights] = {}
        self._users: dict[str, User] = {}
        self._last_id = LAST_USER

    def attach(self, replica: Replica) -> None:
        self._replica = replica

    def apply(self, moment: Moment, operation: Any) -> Result:
        failure = None
        if type(operation) is AddUser:
            failure = self._add(moment, operation.user, operation.revision)
        elif type(operation) is GrantRules:
            failure = self._grant(operation)
        elif type(operation) is UpdateUser:
            failure = self._update(moment, operation.user, operation.revision)
        else:
            self._remove(moment, operation)
        return failure or Revision(self.revision)

    def _add(self, moment: Moment, user: User, seen: int) -> Failure | None:
        existing = self._users.get(user.name)
        if existing is not None:
            if existing == replace(user, id=existing.id):
                return None
            text = f"user {user.name!r} exists; remove it first, or use 'coterie user grant'"
            return Failure(Code.SETTINGS_DIFFER, text)
        if seen < self.removed_at:
            return _CHANGED
        if user.key in self.by_key or user.token_hash in self.by_token:
            return _TAKEN
        if len(self._users) >= USERS_MAX:
            prefixes, has_reserve = Prefixes(self._users), moment.supports(rules.RESERVES)
            if not prefixes.admits(user.name, len(self._users), USERS_MAX, has_reserve):
                return TABLE_FULL
        return self._change(replace(user, id=0))

    def _next_id(self) -> int:
        """Ids cycle, so one is reused only long after its stored responses have expired."""
        while True:
            self._last_id = self._last_id + 1 if self._last_id < LAST_USER else FIRST_USER
            if self._last_id not in self.by_id:
                return self._last_id

    def _grant(self, grant: GrantRules) -> Failure | None:
        user = self._users.get(grant.name)
        if user is None or user.id != grant.id:
            return Failure(Code.MALFORMED, "the user was removed meanwhile; add it again")
        rules = tuple(dict.fromkeys(user.rules + grant.rules))
        return self._change(replace(user, rules=rules))

    def _update(self, moment: Moment, user: User, seen: int) -> Failure | None:
        existing = self._users.get(user.name)
        if existing is None or existing.id != user.id:
            return _CHANGED
        if existing != user:
            if seen != self.revision:
                return _CHANGED
            owners = (self.by_key.get(user.key), self.by_token.get(user.token_hash))
            if any(owner and owner.user.id != user.id for owner in owners):
                return _TAKEN
            if failure := self._change(user):
                return failure
            self.removed_at = self.revision
        self._end_forbidden_sessions(moment, self.by_id[user.id])
        return None

    def _end_forbidden_sessions(self, moment: Moment, rights: Rights) -> None:
        """Without the rule, a session could not release its lock, and would keep it for ever."""
        machines = self._replica.machines.values()
        tables = [one for one in machines if isinstance(one, LockTable | CoordinationTable)]

        def is_forbidden(session: SessionId) -> bool:
            names = (name for table in tables for name in table.claimed_names(session))
            return not all(rights.allows(LOCK, WRITE, name) for name in names)

        sessions = self._sessions()
        if forbidden := list(filter(is_forbidden, sessions.of_user(rights.user.id))):
            sessions.detach(moment, forbidden)
            self.removed_at = self.revision = self.revision + 1  # so that the clients are told

    def _change(self, user: User) -> Failure | None:
        if len(user.rules) > RULES_MAX:
            return Failure(Code.TOO_LARGE, f"a user has at most {RULES_MAX} rules; use patterns")
        if not all(map(_is_canonical, user.rules)):
            return Failure(Code.MALFORMED, "a rule is KIND:PATTERN:read or KIND:PATTERN:write")
        self.revision += 1
        self._store(replace(user, id=user.id or self._next_id()))
        return None

    def _store(self, user: User) -> None:
        if previous := self._users.get(user.name):
            self._forget_credentials(previous)
        self._users[user.name] = user
        rights = self.by_id[user.id] = Rights(user)
        if user.key:
            self.by_key[user.key] = rights
        if user.token_hash:
            self.by_token[user.token_hash] = rights

    def _remove(self, moment: Moment, removal: RemoveUser) -> None:
        user = self._users.get(removal.name)
        if user is None or user.id != removal.id:
            return
        del self._users[user.name], self.by_id[user.id]
        self._forget_credentials(user)
        self.removed_at = self.revision = self.revision + 1
        self._sessions().expire_soon(moment, user.id)

    def _forget_credentials(self, user: User) -> None:
        self.by_key.pop(user.key, None)
        self.by_token.pop(user.token_hash, None)

    def _sessions(self) -> SessionTable:
        sessions = self._replica.machines[SESSIONS]
        assert isinstance(sessions, SessionTable)
        return sessions

    def query(self, moment: Moment, query: Any) -> Result:
        if type(query) is not ListUsers:
            return Revision(self.revision)
        names = sorted(name for name in self._users if name > query.after)[:PAGE]
        return UserList(tuple(self._users[name] for name in names), self.revision)

    def snapshot(self) -> Iterable[bytes]:
        """A table that has never changed has no chunk."""
        head, users = (self.revision, self.removed_at, self._last_id), list(self._users.values())
        starts = range(0, len(users) or 1, PAGE) if self.revision else ()
        return (msgspec.msgpack.encode((*head, users[n : n + PAGE])) for n in starts)

    def restore(self, chunk: bytes) -> None:
        self.revision, self.removed_at, self._last_id, users = _decode(chunk)
        for user in users:
            self._store(user)

    def use(self) -> Use:
        return USERS.use(len(self._users), USERS_MAX, lambda: Prefixes(self._users).largest())

    def size(self) -> int:
        return len(self._users)

    def check(self) -> None:
        assert [rights.user for rights in self.by_id.values()] == list(self._users.values())
        for rights in (*self.by_key.values(), *self.by_token.values()):
            assert self.by_id[rights.user.id] is rights


def _is_canonical(rule: str) -> bool:
    try:
        return str(parse_rule(rule)) == rule
    except ValueError:
        return False
