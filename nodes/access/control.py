"""Checks every client request before its plugin sees it, and every response before it leaves.

Nothing is decided per connection, so a change to the users applies to the next request.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

from msgspec.structs import replace

from ...protocols.access import AccessPolicy, policy_of
from ...protocols.checking import select
from ...protocols.common import scopes
from ...protocols.errors import Code
from ...protocols.placement.messages import ReadLog, ReadState, TakeCut
from ...protocols.plugin import (
    CONTROL,
    Cancel,
    ClientId,
    Failure,
    Notification,
    Plugin,
    Query,
    Request,
    Result,
)
from ...protocols.plugin_hosting.faults import without_words
from ...protocols.raft.plugin import Raft
from ...protocols.replica.replica import SESSIONS
from ...protocols.session.messages import (
    Described,
    KeepAliveRequest,
    LeaderNotification,
    Locate,
    SessionList,
)
from ...protocols.session.plugin import SessionPlugin
from ...protocols.traits import ADMIN, ANY_USER, WRITE, Permission, label_of
from ...protocols.users.messages import PLUGIN, User
from ...protocols.users.permissions import permissions_of
from ...protocols.users.rules import (
    BACKUP,
    INITIAL_ADMIN,
    NODE,
    READ,
    Rights,
    Rule,
    governed_by,
)
from ...protocols.users.table import UserTable
from ..engine.engine import Effects, Engine
from .audit import Audit, Log
from .freshness import Freshness
from .redaction import REDACTIONS, redact_described

TICK_S = 0.05
CATCH_UP_S = 3.0

ADMINS_MAX = 1_000
"""Users whose admin actions can be attributed."""

UNKNOWN_USER = Failure(
    Code.PERMISSION_DENIED,
    "this user was removed or never added, or has a new key; see 'coterie user ls'",
)
OUT_OF_DATE = Failure(
    Code.NOT_LEADER, "this node cannot check permissions until it catches up with group 0; retry"
)

_UNREPLICATED = {rights.user.id: rights for rights in (NODE, INITIAL_ADMIN)}
_IN_KEY_FILES = tuple(_UNREPLICATED.values())
"""No log entry revokes these, so a node need not be current to accept them."""
_NO_POLICY = AccessPolicy()
_REMOVED = Rights(User("(removed)"))


class AccessControl:
    """`key_of` gives the authenticated public key of a route. `trusted` recognizes the keys that
    the node's key file lists. `address_of` gives the IP address of a route. `is_leaving` tells
    whether this node's own key has lost its role."""

    def __init__(
        self,
        engine: Engine,
        plugins: Sequence[Plugin],
        key_of: Callable[[Any], str],
        trusted: Callable[[str], Rights | None],
        log: Log,
        address_of: Callable[[Any], str] = lambda route: "",
        is_leaving: Callable[[], bool] = lambda: False,
    ) -> None:
        assert isinstance(engine.log, Raft)
        self.audit = Audit(log)
        self.is_leaving = is_leaving
        self._engine = engine
        self._raft = engine.log
        self._key_of = key_of
        self._trusted = trusted
        self._address_of = address_of
        self._admins: dict[tuple[int, str], str] = {}
        """Names by id and key. An action is logged with its outcome, when its user may be gone."""
        self._sessions = cast(SessionPlugin, engine.called(SessionPlugin.name))
        self._policies = {plugin.name: policy_of(plugin) for plugin in plugins}
        self._owners = {kind: plugin.name for plugin in plugins for kind in plugin.messages}
        self._permissions: dict[type[Any], Permission] = {Cancel: ANY_USER}
        for plugin in plugins:
            self._permissions |= permissions_of(plugin)
        for policy in self._policies.values():
            if policy.kind == BACKUP:  # The rules for that plugin must not open all data.
                self._permissions |= dict.fromkeys((ReadState, ReadLog, TakeCut), ADMIN)
            if policy.on_enforced is not None:
                policy.on_enforced()
        self._audited = {kind for kind, needed in self._permissions.items() if needed is ADMIN}
        self._audited |= {ReadState, ReadLog, TakeCut}
        self._redactions = dict(REDACTIONS)
        self._redactions[Described] = partial(redact_described, plugins)
        self._redactions[SessionList] = self._own_sessions
        self._freshness = Freshness(engine.identity.node)
        self._tick_at = 0.0
        self._removed_at = 0
        self._refused: list[tuple[Request, Sequence[Result]]] = []

    # For the sockets and the gateway

    @property
    def users(self) -> UserTable:
        return self._engine.replicas[CONTROL].machines[PLUGIN]  # type: ignore[return-value]

    def is_current(self) -> bool:
        return self._engine.clock() < self._freshness.until

    def is_catching_up(self) -> bool:
        """Whether this node fell behind only just now, as in a transfer or a short pause."""
        return 0 <= self._engine.clock() - self._freshness.until < CATCH_UP_S

    def is_cut_off(self) -> bool:
        """Whether this node has been behind for longer than a failover of group 0 explains."""
        return self._engine.now >= self._freshness.until + CATCH_UP_S

    def is_user(self, key: str) -> bool | None:
        """None if this node cannot tell yet."""
        return key in self.users.by_key or (False if self.is_current() else None)

    def rights_of(self, user: int) -> Rights | None:
        return self.users.by_id.get(user) or _UNREPLICATED.get(user)

    def identify(self, route: bytes, client: ClientId) -> tuple[ClientId, User | None]:
        """The id under which a client's requests run, and its user unless that was removed."""
        rights = self._rights_of_sender(self._key_of(route), client)
        return (scopes.scoped(rights.user.id, client), rights.user) if rights else (client, None)

    def on_connection(self, route: bytes) -> None:
        if rights := self._rights_of_key(self._key_of(route)):
            self.audit.connected(rights.user.name, self._address_of(route), "key")

    def has_new_token(self, caller: Rights) -> bool:
        """Whether the token of an HTTP request in progress has been replaced."""
        present = self.users.by_id.get(caller.user.id)
        return present is not None and present.user.token_hash != caller.user.token_hash

    # Requests

    def _rights_of_key(self, key: str) -> Rights | None:
        return self.users.by_key.get(key) or self._trusted(key)

    def _rights_of_sender(self, key: str, client: ClientId) -> Rights | None:
        rights = self._rights_of_key(key)
        if rights is None or rights.user.id != scopes.NODE or client < scopes.DELEGATED:
            return rights
        # A leaving node's gateway still serves users, but must not lend it the admin role.
        caller = self.users.by_id.get(scopes.delegator(client))
        return rights if caller and caller.user.admin and not rights.user.admin else caller

    def admit(self, request: Request) -> Request | None:
        """Return the permitted part of a request, scoped to its user, and refuse the rest."""
        key = self._key_of(request.route)
        rights = self._rights_of_sender(key, request.client)
        current = self._engine.now < self._freshness.until
        if rights is None:
            return self._admit_unknown(request, key, current)
        user = rights.user
        if not current and rights not in _IN_KEY_FILES and not self._is_harmless(request):
            self.refuse(request, OUT_OF_DATE)
            return None
        if not user.admin:
            request = self._permitted(rights, request)
        if not self._audited.isdisjoint(map(type, request.operations)):
            self._remember_admin(user, key)
        if request.plugin == SESSIONS:
            request.operations = [_scope(user, o) for o in request.operations]
        request.client = scopes.scoped(user.id, request.client)
        if request.principals:
            request.principals = [scopes.scoped(user.id, one) for one in request.principals]
        if request.keys:
            request.keys = {
                n: (scopes.scoped_digest(user.id, digest), step)
                for n, (digest, step) in request.keys.items()
            }
        if request.group != CONTROL:
            request.session = 0  # only group 0 can verify it
        return request

    def _remember_admin(self, user: User, key: str) -> None:
        self._admins[user.id, key] = self._admins.pop((user.id, key), user.name)
        if len(self._admins) > ADMINS_MAX:
            del self._admins[next(iter(self._admins))]

    def refuse(self, request: Request, failure: Failure) -> None:
        """Respond to a request that was not admitted. Its client id names no user, so the response
        must bypass the filter in `finish`."""
        self._refused.append((request, [failure] * len(request.operations)))

    def _is_harmless(self, request: Request) -> bool:
        """Discovery and `coterie status` must work without a quorum."""
        return all(self._permissions.get(type(one)) is ANY_USER for one in request.operations)

    def _admit_unknown(self, request: Request, key: str, current: bool) -> Request | None:
        if _is_discovery(request):
            # A removed user's client must find a leader to be refused by, or it would time out.
            return replace(request, client=1)
        if current:
            reason = "the HTTP user was removed" if self._trusted(key) else f"no user has key {key}"
            action = label_of(type(request.operations[0]))
            self.audit.denied("", self._address_of(request.route), action, reason)
        self.refuse(request, UNKNOWN_USER if current else OUT_OF_DATE)
        return None

    def _permitted(self, rights: Rights, request: Request) -> Request:
        denied: dict[int, Failure] = {}
        policy = self._policies.get(request.plugin, _NO_POLICY)
        request.readable = partial(rights.allows, policy.kind, READ)
        restrict = policy.restrict
        operations = request.operations = list(request.operations)
        for position, operation in enumerate(operations):
            message = type(operation)
            needed = self._permissions.get(message, ADMIN)
            try:
                if needed.writes_if is not None and needed.writes_if(operation):
                    needed = needed._replace(mode=WRITE)
                if names := _denied_names(rights, needed, operation):
                    denied[position] = self._deny(rights, request.route, needed, message, names[0])
                elif message in restrict:
                    operations[position] = restrict[message](operation)
            except BaseException as error:
                denied[position] = self._failed(request.plugin, error)
        if not denied:
            return request
        self._refused.append((select(request, list(denied)), list(denied.values())))
        return select(request, [n for n in range(len(request.operations)) if n not in denied])

    def _failed(self, plugin: str, error: BaseException) -> Failure:
        """A bug in a plugin's permissions allows nothing, and stops nothing else."""
        return without_words(self._engine.hosted.faults.report(plugin, "a permission check", error))

    def _deny(
        self, rights: Rights, route: Any, needed: Permission, request: type[Any], name: str
    ) -> Failure:
        user, kind, mode, name = rights.user.name, needed.kind or "", needed.mode, name[:255]
        rule = Rule(*governed_by(kind, name), mode)
        needs = f"the rule {str(rule)!r}" if kind else "the admin role"
        self.audit.denied(user, self._address_of(route), label_of(request), f"needs {needs}")
        advice = "see 'coterie user grant'" if kind else "use an admin's key"
        if rights.user.id == scopes.NODE:
            advice = "that node is being removed, so use another key"
        return Failure(Code.PERMISSION_DENIED, f"user {user!r} needs {needs}; {advice}", (name,))

    # Responses

    def notification(
        self, client: ClientId, route: Any, notification: Notification
    ) -> Notification | None:
        """What a client may see of a notification."""
        if type(notification) is LeaderNotification:
            return notification  # like `Located`, which a removed user gets too
        user = scopes.user_of(client)
        rights = self._rights_of_receiver(user, route)
        if rights is None:
            return None
        needed = self._permissions.get(type(notification))
        if needed is None:
            shown: Notification = self._redact(rights, notification)
            return shown
        if user >= scopes.FIRST_USER and self._engine.now >= self._freshness.until:
            return None  # A subscription lasts longer than a removal may take.
        if rights.allows_all(needed.kind or "", needed.mode):
            return notification
        plugin = self._owners[type(notification)]
        try:
            if not (names := _denied_names(rights, needed, notification)):
                return notification
            if trim := self._policies[plugin].trim:
                deny = partial(self._deny, rights, route, needed)
                rest = trim(client, notification, dict.fromkeys(names), deny)
                if rest is not None and type(rest) is not type(notification):
                    raise TypeError(f"trim returned a {type(rest).__name__}")
                return rest
        except BaseException as error:
            self._failed(plugin, error)
        return None

    def _rights_of_receiver(self, user: int, route: Any) -> Rights | None:
        """None if the user was removed, or the route has a key that was replaced."""
        if user == scopes.NODE:
            return self._rights_of_key(self._key_of(route))
        may_be_replaced = user >= scopes.FIRST_USER and self.users.removed_at
        if may_be_replaced and self._rights_of_key(self._key_of(route)) is None:
            return None
        return self.rights_of(user)

    def finish(self, effects: Effects) -> None:
        """Filter a turn's responses and add its refusals."""
        if effects.responses:
            effects.responses = [
                (r, self._response(r, results)) for r, results in effects.responses
            ]
        if self._refused:
            effects.responses += self._refused
            self._refused = []
        now, removed_at = self._engine.now, self.users.removed_at
        if now >= self._tick_at or now >= self._freshness.until:
            self._tick_at = now + TICK_S
            self._freshness.update(self._raft.groups[CONTROL], now)
            self.audit.tick(now)
        if removed_at != self._removed_at:
            self._removed_at = removed_at
            self._report_revocation()
            self._sessions.request_polls(self._has_lost_session)
            self._engine.called(self._sessions.name)

    def _report_revocation(self) -> None:
        for plugin, policy in self._policies.items():
            if policy.on_revoked is not None:
                self._engine.called(plugin)
                try:
                    policy.on_revoked(partial(self._allows, policy.kind))
                except BaseException as error:
                    self._failed(plugin, error)

    def _allows(self, kind: str, client: ClientId, mode: str, name: str) -> bool:
        rights = self.rights_of(scopes.user_of(client))
        return rights is not None and rights.allows(kind, mode, name)

    def _has_lost_session(self, client: ClientId) -> bool:
        sessions: Any = self._engine.replicas[CONTROL].machines[self._sessions.name]
        return client not in sessions.by_client or not self.rights_of(scopes.user_of(client))

    def _response(self, request: Request, results: Sequence[Result]) -> Sequence[Result]:
        user = scopes.user_of(request.client)
        if not self._audited.isdisjoint(map(type, request.operations)):
            self._audit_actions(user, request, results)
        rights = self._rights_of_receiver(user, request.route)
        if rights is None:
            # Removed while the request waited. A write has happened, so it gets its response.
            if user and isinstance(request.operations[0], Query):
                return [UNKNOWN_USER] * len(results)
            rights = _REMOVED
        if rights.user.admin or self._redactions.keys().isdisjoint(map(type, results)):
            return results
        return [self._redact(rights, one) for one in results]

    def _audit_actions(self, user: int, request: Request, results: Sequence[Result]) -> None:
        name = self._admins.get((user, self._key_of(request.route)), _REMOVED.user.name)
        address = self._address_of(request.route)
        for operation, result in zip(request.operations, results, strict=True):
            if type(operation) in self._audited:
                self.audit.admin_action(name, address, request.group, operation, result)

    def _redact(self, rights: Rights, message: Any) -> Any:
        redact = self._redactions.get(type(message))
        return message if redact is None else redact(rights, message)

    def _own_sessions(self, rights: Rights, found: SessionList) -> SessionList:
        windows = self._engine.replicas[CONTROL].windows
        own = {n for n, one in windows.items() if scopes.user_of(one.client) == rights.user.id}
        return SessionList(tuple(row for row in found.sessions if row[0] in own))


def _is_discovery(request: Request) -> bool:
    return all(type(operation) is Locate for operation in request.operations)


def _denied_names(rights: Rights, needed: Permission, message: Any) -> Sequence[str]:
    kind, mode, names_of, _, _ = needed
    names, kind = names_of(message), kind or ""
    if isinstance(names, str):
        return () if rights.allows(kind, mode, names) else (names,)
    if names is None:
        return () if rights.allows_all(kind, mode) else ("*",)
    return [name for name in dict.fromkeys(names) if not rights.allows(kind, mode, name)]


def _scope(user: User, operation: Any) -> Any:
    """A keepalive refers to clients other than through the frame's header."""
    if type(operation) is KeepAliveRequest and operation.principals:
        principals = tuple(scopes.scoped(user.id, one) for one in operation.principals)
        return replace(operation, principals=principals)
    return operation
