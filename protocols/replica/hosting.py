"""All that a replica knows of third-party plugins. `plugin_hosting/` implements it.

No other state depends on such a plugin's: its operations take their numbers and their places in the
windows, whatever it does with them. Their operations and stored responses stay encoded here.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol

from ..errors import Code
from ..plugin import Command, Failure, Moment, Result, StateMachine
from ..records import Entry
from ..versions import Versions
from .snapshot import Header, Section


class Guest(StateMachine, Protocol):
    """Stands for a plugin among the replica's machines, and never raises the plugin's errors."""

    def apply_once(self, command: Command, moment: Moment, operation: Any) -> Result:
        """As `apply`, for an operation whose response the command's window stores."""

    def undo(self, command: Command, moment: Moment, stored: Result) -> Failure | None:
        """As `cancel`, for any stored response."""

    def storable(self, result: Result) -> Result:
        """What a window keeps of a result."""

    def read(self, stored: Result) -> Result:
        """The result that a stored response stands for."""

    def sections(self, to_compare: bool) -> list[Section]:
        """Capture the plugin's part of a snapshot."""

    def estimate_bytes(self) -> int:
        """The memory of the plugin's data here, also while that arrives or is loaded."""


class Hosting:
    """This base class hosts nothing."""

    guests: Mapping[str, Guest] = {}
    names: Sequence[str] = ()
    """Also those of the plugins that are only installed, or were removed."""
    logged_code: Mapping[str, bytes] = {}
    """For the snapshot's header."""

    def __init__(self, replica: Any) -> None:
        pass

    def set_versions(self, versions: Versions) -> None:
        """Add, convert and remove guests. The replica still has the earlier versions."""

    def apply(self, command: Command) -> list[Result]:
        """Apply a command that names no machine."""
        unknown = Failure(Code.UNKNOWN_PLUGIN, f"{command.plugin!r} has no state in this group")
        return [unknown] * len(command.operations)

    def set_commands(self, commands: Sequence[Command]) -> None:
        """Called before an entry's commands are applied, while there are guests."""

    def end_entry(self, entry: Entry, is_own: bool) -> None:
        """Called after each entry while there are guests."""

    def require_guests(self) -> None:
        """Refuse an entry whose effect depends on a missing plugin (`rules.REMOVABLE_PLUGINS`)."""

    def can_snapshot(self) -> bool:
        """False while a plugin can be neither saved nor stored as a journal."""
        return True

    def prepare_snapshot(self) -> bool:
        """Whether a possible snapshot may be taken now. If not, ask again in a later turn."""
        return True

    def has_unskippable_past(self) -> bool:
        """Whether an empty follower needs a snapshot, as it may not be able to apply entry 1 on."""
        return False

    def restore(self, section: str, chunk: bytes) -> bool:
        """Take a chunk of a snapshot. False if the section is no guest's."""
        return False

    def restored(self, header: Header) -> None:
        """The snapshot is complete. The guests load it later, in steps."""

    def load(self) -> None:
        """Finish loading at once."""

    def hash_parts(self, digests: dict[str, bytes]) -> Iterable[bytes]:
        """Capture the guests for a comparison. The steps yield no data, and fill in `digests`."""
        return ()

    def on_odd(self, part: str, index: int) -> None:
        """A majority of the voters has another digest for this part."""
