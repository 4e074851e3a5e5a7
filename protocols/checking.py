"""Base class for plugins that validate requests and propose internal commands.

Validation does not depend on state, so every node rejects a duplicate in the same way. At most one
batch of internal commands is in flight per group.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Callable, Mapping, Sequence
from itertools import repeat
from typing import Any, ClassVar, TypeAlias

import msgspec

from .errors import Code
from .plugin import (
    CONTROL,
    Command,
    Failure,
    GroupId,
    Internal,
    NodeId,
    Query,
    Replicated,
    Request,
    Result,
    leader_command,
)

RETRY_S = 0.1
"""Delay before a rejected internal command is proposed again."""

NAME_BYTES_MAX = 255

Checks: TypeAlias = Mapping[type[Any], Callable[[Any], Failure | None]]

BAD_NAME = Failure(
    Code.BAD_NAME,
    f"a name has 1 to {NAME_BYTES_MAX} bytes of UTF-8, no control characters, and is not . or ..",
)


def is_valid_name(name: str) -> bool:
    """1 to 255 bytes of UTF-8, no control characters, and not "." or ".."."""
    if name.isascii():
        return 0 < len(name) <= NAME_BYTES_MAX and name.isprintable() and name not in (".", "..")
    try:
        size = len(name.encode())
    except UnicodeEncodeError:  # half of a surrogate pair
        return False
    return size <= NAME_BYTES_MAX and all(unicodedata.category(c) != "Cc" for c in name)


def refuse_name(operation: Any) -> Failure | None:
    """Validate the `name` field of a request."""
    return None if is_valid_name(operation.name) else BAD_NAME


def select(request: Request, positions: Sequence[int]) -> Request:
    """The part of a request at these positions."""
    return msgspec.structs.replace(
        request,
        sequences=[request.sequences[n] for n in positions],
        operations=[request.operations[n] for n in positions],
        principals=[request.principals[n] for n in positions] if request.principals else (),
    )


class _Checked(msgspec.Struct):
    """A request in flight, and the operations that validation removed from it."""

    request: Request
    refused: dict[int, Failure]

    def merge(self, results: Sequence[Result]) -> list[Result]:
        rest = iter(results)
        count = len(self.request.operations)
        return [self.refused[n] if n in self.refused else next(rest) for n in range(count)]


class ValidatingPlugin(Replicated):
    """A `Replicated` that can refuse an operation before it costs a commit.

    `checks` maps message types to functions. Each gets one operation or query, and returns a
    `Failure` to refuse it, or None. It must depend only on that message, because it also runs on
    followers, and for the retry of an operation that is already applied.
    """

    checks: ClassVar[Checks] = {}

    def __init__(self) -> None:
        self._batches: dict[GroupId, object] = {}
        """The token of each group's internal batch in flight."""
        self._retries: dict[GroupId, float] = {}

    def on_request(self, request: Request) -> None:
        operations = request.operations
        if not operations:
            self.port.reply(request, [])
            return
        misplaced = self.misplaced(request)
        if misplaced is not None:
            self._refuse(request, misplaced)
            return
        refused: dict[int, Failure] = {}
        for position, operation in enumerate(operations):
            failure = self._validate(request, operation)
            if failure is not None:
                refused[position] = failure
        if refused and len(refused) == len(operations):
            self.port.reply(request, list(refused.values()))
        elif refused and all(map(isinstance, operations, repeat(Query))):
            self.port.reply(select(request, list(refused)), list(refused.values()))
            valid = [n for n in range(len(operations)) if n not in refused]
            super().on_request(select(request, valid))
        elif any(map(isinstance, operations, repeat(Query))):
            super().on_request(request)
        elif refused:
            self._propose_rest(request, refused)
        else:
            self._submit(request, self.command(request), request)

    def _validate(self, request: Request, operation: Any) -> Failure | None:
        """Validate an operation before it is proposed."""
        check = self.checks.get(type(operation))
        return check(operation) if check is not None else None

    def _submit(self, request: Request, command: Command, token: Any) -> None:
        """Propose the valid part of a request."""
        self.port.propose(request.group, command, token)

    def on_applied(self, group: GroupId, token: Any, results: Sequence[Result]) -> None:
        if type(token) is Request:
            self.port.reply(token, results)
        elif type(token) is _Checked:
            self.port.reply(token.request, token.merge(results))
        elif self._is_batch(group, token):
            del self._batches[group]

    def on_failed(self, group: GroupId, token: Any, failure: Failure) -> None:
        if type(token) is Request:
            self._refuse(token, failure)
        elif type(token) is _Checked:
            count = len(token.request.operations) - len(token.refused)
            self.port.reply(token.request, token.merge([failure] * count))
        elif self._is_batch(group, token):
            del self._batches[group]
            self._retries[group] = self.port.now() + RETRY_S

    def on_leader(self, group: GroupId, leader: NodeId | None, term: int) -> None:
        # The log decides the fate of proposals from an earlier term.
        self._batches.pop(group, None)

    def is_idle(self) -> bool:
        """Returns True. Override it if `flush` can have work without an event or a `deadline`."""
        return True

    def _is_batch(self, group: GroupId, token: Any) -> bool:
        return token is not None and token is self._batches.get(group)

    def _leads(self, group: GroupId = CONTROL) -> bool:
        return self.port.leader(group)[0] == self.port.node

    def _may_propose(self, group: GroupId = CONTROL) -> bool:
        """True if this node leads the group and has no internal batch in flight."""
        return group not in self._batches and self._leads(group)

    def _retry_at(self, group: GroupId = CONTROL) -> float:
        """The earliest time for the next internal batch."""
        return self._retries.get(group, 0.0)

    def _propose(self, proposals: Sequence[Internal], group: GroupId = CONTROL) -> None:
        """Propose a batch of internal commands, unless it is empty."""
        if proposals:
            token = self._batches[group] = object()
            self.port.propose(group, leader_command(self.name, proposals), token)

    def _propose_rest(self, request: Request, refused: dict[int, Failure]) -> None:
        command = self.command(request)
        kept = [n for n in range(len(request.operations)) if n not in refused]
        command.sequences = [command.sequences[n] for n in kept]
        command.operations = [command.operations[n] for n in kept]
        if command.principals:
            command.principals = [command.principals[n] for n in kept]
        self._submit(request, command, _Checked(request, refused))

    def _refuse(self, request: Request, failure: Failure) -> None:
        self.port.reply(request, [failure] * len(request.operations))
