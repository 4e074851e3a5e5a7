"""A leader's proposals, from their arrival until they are applied or lost."""

from __future__ import annotations

from typing import Any

from ....plugin import Command

Token = tuple[str, Any]
"""(plugin, token) of a proposal."""

Batch = tuple[list[Command], list[Token]]


class Proposals:
    def __init__(self) -> None:
        self.commands: list[Command] = []
        """Those that are not in the log yet."""
        self.appended: dict[int, Batch] = {}
        """By index. They are kept so that the leader need not decode them."""
        self._tokens: list[Token] = []
        self._postponed = False

    def add(self, command: Command, token: Token) -> None:
        self.commands.append(command)
        self._tokens.append(token)

    def postpone(self, is_turn_long: bool) -> bool:
        """Return whether the commands wait for the next turn. They never do so twice in a row."""
        self._postponed = is_turn_long and not self._postponed
        return self._postponed

    def take_waiting(self) -> Batch:
        batch = (self.commands, self._tokens)
        self.commands = []
        self._tokens = []
        return batch

    def on_appended(self, index: int, batch: Batch) -> None:
        self.appended[index] = batch

    def in_log(self) -> list[Command]:
        """The commands that are appended and not yet applied."""
        return [command for commands, _ in self.appended.values() for command in commands]

    def take_applied(self, index: int) -> Batch | None:
        return self.appended.pop(index, None)

    def take_after(self, index: int) -> list[Token]:
        """Remove the appended proposals beyond `index`, and return their tokens."""
        lost = [later for later in self.appended if later > index]
        return [token for later in lost for token in self.appended.pop(later)[1]]
