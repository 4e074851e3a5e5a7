"""The users plugin: validates changes before they are proposed. `nodes/access` enforces them."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any

from ..checking import ValidatingPlugin
from ..errors import Code
from ..limits import catalog
from ..limits.catalog import Use
from ..plugin import CONTROL, Cancel, Failure, GroupId, Message, Request
from .messages import MESSAGES, PLUGIN, AddUser, AppliedRevision, UpdateUser, User
from .rules import BACKUP, INITIAL_ADMIN, METRICS, NODE
from .table import TABLE_FULL, UserTable

_NAME = re.compile(r"\w[\w.@-]{0,63}")


class UsersPlugin(ValidatingPlugin):
    name = PLUGIN
    version = 1
    follows_cluster_version = True
    messages: Sequence[type[Message]] = MESSAGES
    refusals = ((TABLE_FULL, catalog.USERS),)

    def __init__(self) -> None:
        super().__init__()
        self.kinds: tuple[str, ...] = (BACKUP, METRICS)
        """What a rule may name. The node adds the kinds of its plugins."""

    def machine(self, group: GroupId) -> UserTable | None:
        return UserTable() if group == CONTROL else None

    def shared_limits(self) -> Iterator[Use]:
        table: Any = self.port.machine(CONTROL)
        yield table.use()

    def on_request(self, request: Request) -> None:
        if all(type(operation) is AppliedRevision for operation in request.operations):
            self.on_read(CONTROL, request)
        else:
            super().on_request(request)

    def _validate(self, request: Request, operation: Any) -> Failure | None:
        if type(operation) is Cancel:
            return Failure(Code.MALFORMED, "changes to users cannot be cancelled")
        if isinstance(operation, AddUser | UpdateUser):
            # A user may keep the rules of a plugin that has been uninstalled.
            table: Any = self.port.machine(CONTROL)
            old = table.by_id.get(operation.user.id)
            added = [rule for rule in operation.user.rules if not old or rule not in old.user.rules]
            return _check_user(operation.user) or self._check_kinds(added)
        return None

    def _check_kinds(self, rules: Sequence[str]) -> Failure | None:
        for rule in rules:
            if (kind := rule.partition(":")[0]) not in self.kinds:
                text = f"a rule cannot begin with {kind[:40]!r}; use {', '.join(self.kinds)}"
                return Failure(Code.MALFORMED, text)
        return None


def _check_user(user: User) -> Failure | None:
    if not _NAME.fullmatch(user.name):
        text = "a user name has 1 to 64 letters, digits and _ . @ -, and cannot begin with . @ -"
        return Failure(Code.BAD_NAME, text)
    if user.name in (NODE.user.name, INITIAL_ADMIN.user.name):
        return Failure(Code.BAD_NAME, f"the name {user.name!r} is reserved; choose another")
    if len(user.key) > 40 or len(user.token_hash) not in (0, 32):
        return Failure(Code.MALFORMED, "give a Z85 public key and a SHA-256 token hash")
    return None
