"""The messages about body files.

On the wire they belong to the plugin "raft", as in earlier releases. So their tags continue those
of `raft/messages.py`.
"""

from __future__ import annotations

from ..plugin import Message
from ..replica.body_files import BodyFile


class FetchBlocks(Message, frozen=True, tag=20):
    """Requests the blocks from `first` up to `stop` of a body file (cluster version 3)."""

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
    """The sender's disk is full, and it has body files of `groups` (cluster version 4).

    Only the first release of that version uses `free` and `unwritten`, or sends `full=False`.
    """

    full: bool
    free: int = 0
    unwritten: bool = False
    groups: tuple[int, ...] = ()


class FilesInUse(Message, frozen=True, tag=23):
    """The response to a `DiskReport`: the committed state at operation `number` uses only `files`.

    Only the first release of cluster version 4 uses the other fields. With `purging`, it leaves out
    the files of a purge that has not committed, so such a response must be ignored.
    """

    group: int
    number: int
    files: tuple[int, ...]
    complete: bool = False
    origins: tuple[int, ...] = ()
    purging: bool = False


MESSAGES: tuple[type[Message], ...] = (FetchBlocks, BlocksFetched, DiskReport, FilesInUse)
