"""The messages about body files.

On the wire they belong to the plugin "raft", so their tags continue those of `raft/messages.py`.
"""

from __future__ import annotations

from ..plugin import Message
from ..replica.body_files import BodyFile


class FetchBlocks(Message, frozen=True, tag=20):
    """Requests the blocks from `first` up to `stop` of a body file."""

    group: int
    file: BodyFile
    first: int
    stop: int


class BlocksFetched(Message, frozen=True, tag=21):
    """`blocks` has None for a damaged block, and is empty if the sender lacks the file. With
    `behind`, the sender has yet to apply the entry that creates it."""

    group: int
    number: int
    first: int
    blocks: tuple[bytes | None, ...]
    behind: bool


class DiskReport(Message, frozen=True, tag=22):
    """The sender's disk is full, and it has body files of `groups`.

    The other fields are constant. They stay because fields are positional.
    """

    full: bool
    free: int = 0
    unwritten: bool = False
    groups: tuple[int, ...] = ()


class FilesInUse(Message, frozen=True, tag=23):
    """The response to a `DiskReport`: the committed state at operation `number` uses only `files`.

    The last three fields keep their defaults, and the receiver ignores them.
    """

    group: int
    number: int
    files: tuple[int, ...]
    complete: bool = False
    origins: tuple[int, ...] = ()
    purging: bool = False


MESSAGES: tuple[type[Message], ...] = (FetchBlocks, BlocksFetched, DiskReport, FilesInUse)
